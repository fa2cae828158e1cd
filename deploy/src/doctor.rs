//! `borough doctor`: finds problems in a cluster and on a node's machine, and says how to fix them.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, ensure};
use borough_client::Admin;
use borough_proto::diagnostics::Diagnostics;
use borough_proto::http_api::{ClusterStatus, Whoami};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cli::{DoctorArgs, Target};
use crate::documents::client;
use crate::exit::print;
use crate::hints::explain;
use crate::plain_http::Http;
use crate::terminal;

mod cluster;
mod machine;
#[cfg(test)]
mod tests;

const QUICK_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    Ok,
    Warning,
    Error,
}

#[derive(Debug, Serialize)]
struct Finding {
    check: &'static str,
    level: Level,
    /// What is wrong and why it matters.
    #[serde(skip_serializing_if = "String::is_empty")]
    problem: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    fix: String,
}

/// The findings so far, with one of level `Ok` for each check that passed.
#[derive(Default)]
struct Report(Vec<Finding>);

impl Report {
    /// Starts a check. The findings that follow belong to it.
    fn check(&mut self, check: &'static str) {
        self.0.push(Finding { check, level: Level::Ok, problem: String::new(), fix: String::new() });
    }

    fn add(&mut self, level: Level, problem: impl Into<String>, fix: impl Into<String>) {
        let check = self.0.last().map_or("", |last| last.check);
        self.0.pop_if(|last| last.level == Level::Ok);
        self.0.push(Finding { check, level, problem: problem.into(), fix: fix.into() });
    }

    fn text(&self) -> String {
        let of = |level| self.0.iter().filter(move |finding| finding.level == level);
        let passed: Vec<_> = of(Level::Ok).map(|finding| finding.check).collect();
        let mut text = if passed.is_empty() { String::new() } else { format!("ok: {}\n", passed.join(", ")) };
        for (level, name) in [(Level::Warning, "warning"), (Level::Error, "error")] {
            text.extend(of(level).map(|found| format!("{name}: {}\n  fix: {}\n", found.problem, found.fix)));
        }
        terminal::size().map(|size| terminal::wrap(&text, size.columns)).unwrap_or(text)
    }
}

/// Runs the checks and prints their findings.
///
/// # Errors
/// If a finding is an error. Warnings do not fail the command.
pub async fn run(args: DoctorArgs) -> Result<()> {
    let mut report = Report::default();
    if args.quick {
        report.check("ready");
        let mut result = ready(&args.target).await;
        if let (Err(first), Some(router)) = (&result, args.fallback.clone()) {
            let second = ready(&Target { router, ..args.target.clone() }).await;
            result = second.map_err(|second| anyhow::anyhow!("{first:#}; {second:#}"));
        }
        if let Err(error) = result {
            report.add(Level::Error, format!("{error:#}"), "check --router and the log of that process");
        }
    } else {
        let on_node = args.data_dir.is_some() || args.config.is_some();
        let status = check_cluster(&mut report, &client(&args.target)?.admin(), on_node).await;
        if on_node {
            machine::check(&mut report, &args, status.as_ref());
        }
    }
    let errors = report.0.iter().filter(|finding| finding.level == Level::Error).count();
    if args.json {
        print(&format!("{}\n", serde_json::json!({"ok": errors == 0, "findings": report.0})))?;
    } else {
        print(&report.text())?;
    }
    ensure!(errors == 0, "found {errors} {}", if errors == 1 { "error" } else { "errors" });
    Ok(())
}

async fn ready(target: &Target) -> Result<()> {
    let scheme = if target.router.contains("://") { "" } else { "http://" };
    let url = format!("{scheme}{}/readyz", target.router.trim_end_matches('/'));
    let ca = target.ca.as_ref().filter(|path| !path.is_empty()).map(Path::new);
    if url.starts_with("https:") {
        Http::with_tls(ca)?.get(&url, QUICK_TIMEOUT).await.map(drop)
    } else {
        Http::new().get(&url, QUICK_TIMEOUT).await.map(drop)
    }
}

async fn fetch<T: DeserializeOwned>(admin: &Admin, path: &str) -> Result<T> {
    Ok(serde_json::from_slice(&Box::pin(admin.get(path)).await?)?)
}

/// A node's machine need not reach a router, so there the cluster checks are `optional`.
async fn check_cluster(report: &mut Report, admin: &Admin, optional: bool) -> Option<ClusterStatus> {
    let (status, diagnostics, tokens, caller) = tokio::join!(
        fetch::<ClusterStatus>(admin, "cluster"),
        fetch::<Diagnostics>(admin, "diagnostics"),
        fetch::<serde_json::Value>(admin, "tokens"),
        fetch::<Whoami>(admin, "whoami"),
    );
    let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    report.check("status");
    match (&status, &diagnostics) {
        (Err(error), Err(_)) => report.add(
            if optional { Level::Warning } else { Level::Error },
            format!("cannot check the cluster: {}", explain(error)),
            "pass the URL of a ready router with --router, and an admin token if the cluster requires one",
        ),
        (Err(error), Ok(found)) if found.nodes.is_empty() => report.add(
            Level::Error,
            format!("the router reaches no node: {error:#}"),
            "check that the nodes run, the network, and the router's cluster-tls settings",
        ),
        (Err(error), Ok(_)) => report.add(
            Level::Error,
            format!("no meta leader responds, so the cluster cannot repair itself: {error:#}"),
            "start the stopped nodes; the meta group needs a majority of its members",
        ),
        (Ok(_), Err(error)) => report.add(
            Level::Warning,
            format!("cannot check clocks, disks and certificates: {error:#}"),
            "upgrade the router if it runs an older version",
        ),
        (Ok(_), Ok(_)) => {}
    }
    let status = status.ok();
    if let Some(status) = &status {
        cluster::check_status(report, status, now_ms);
    }
    if let Ok(diagnostics) = &diagnostics {
        cluster::check_diagnostics(
            report,
            diagnostics,
            status.as_ref().map_or(&[], |status| &status.nodes),
            now_ms,
        );
    }
    if let (Ok(tokens), Ok(caller)) = (&tokens, &caller) {
        cluster::check_tokens(report, tokens, caller.tokens_required, now_ms);
    }
    status
}
