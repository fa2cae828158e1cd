//! `borough doctor`: finds problems in a cluster and on a node's machine, and says how to fix them.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use borough_client::{Admin, Error};
use borough_launch::plain_http::Http;
use borough_net::http_client::BadCertificate;
use borough_proto::cluster::token::now_ms;
use borough_proto::health::doctor::{Evidence, Level, Report};
use borough_proto::rest::http_api::{ClusterStatus, TokenList, Whoami};
use borough_proto::text::escape;
use futures::future::try_join_all;
use serde::de::DeserializeOwned;

use crate::cli::{DoctorArgs, Target};
use crate::commands::client;
use crate::exit::{print, print_data};
use crate::hints::explain;
use crate::terminal;

mod machine;

const QUICK_TIMEOUT: Duration = Duration::from_secs(4);

/// What a reader sees first must be the verdict, so errors come before the checks that passed.
fn text(report: &Report) -> String {
    let of = |level| report.findings.iter().filter(move |finding| finding.level == level);
    let problems = |level, name| -> String {
        of(level)
            .map(|found| format!("{name}: {}\n  fix: {}\n", escape::line(&found.problem), found.fix))
            .collect()
    };
    let passed: Vec<_> = of(Level::Ok).map(|finding| finding.check.as_str()).collect();
    let passed = if passed.is_empty() { String::new() } else { format!("ok: {}\n", passed.join(", ")) };
    let measured = report.findings.iter().filter(|found| !found.detail.is_empty());
    let details = measured.map(|found| format!("{}: {}\n", found.check, found.detail)).collect();
    let text =
        [problems(Level::Error, "error"), passed, details, problems(Level::Warning, "warning")].concat();
    terminal::size().map(|size| terminal::wrap(&text, size.columns)).unwrap_or(text)
}

/// Runs the checks and prints their findings.
///
/// # Errors
/// If a finding is an error. Warnings do not fail the command.
pub async fn run(args: DoctorArgs) -> Result<()> {
    let mut report = Report::default();
    if args.quick {
        report.check("ready");
        // A health check is about particular processes, so no other router may answer for them.
        let all = args.target.router.iter().map(|router| Box::pin(ready(router, &args.target)));
        let mut result = try_join_all(all).await.map(drop);
        if let (Err(first), Some(router)) = (&result, &args.fallback) {
            let second = ready(router, &args.target).await;
            result = second.map_err(|second| anyhow::anyhow!("{first:#}; {second:#}"));
        }
        if let Err(error) = result {
            report.add(Level::Error, format!("{error:#}"), "check --router and the log of that process");
        }
    } else {
        let on_node = args.data_dir.is_some() || args.config.is_some();
        let status;
        (report, status) = Box::pin(check_cluster(&client(&args.target)?.admin(), on_node)).await;
        if on_node {
            machine::check(&mut report, &args, status.as_ref());
        }
    }
    let errors = report.findings.iter().filter(|finding| finding.level == Level::Error).count();
    if args.json {
        print_data(&format!("{}\n", serde_json::to_string(&report)?))?;
    } else {
        print(&text(&report))?;
    }
    ensure!(errors == 0, "found {errors} {}", if errors == 1 { "error" } else { "errors" });
    Ok(())
}

async fn ready(router: &str, target: &Target) -> Result<()> {
    let scheme = if router.contains("://") { "" } else { "http://" };
    let url = format!("{scheme}{}/readyz", router.trim().trim_end_matches('/'));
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

/// The tokens and whether they are required. Asking without `admin` would put a refusal into the audit log.
async fn tokens(admin: &Admin) -> Option<(TokenList, bool)> {
    let caller: Whoami = fetch(admin, "whoami").await.ok()?;
    if !caller.rights.iter().any(|right| right == "admin") {
        return None;
    }
    Some((fetch(admin, "tokens").await.ok()?, caller.tokens_required))
}

fn certificate_expired(error: &Error) -> Option<bool> {
    match error {
        Error::DeadlineExceeded { last, .. } => certificate_expired(last.as_deref()?),
        other => other.problem()?.certificate_expired,
    }
}

fn router_certificate_expired(error: &Error) -> bool {
    match error {
        Error::DeadlineExceeded { last, .. } => last.as_deref().is_some_and(router_certificate_expired),
        other => BadCertificate::find(other) == Some(BadCertificate::Expired),
    }
}

/// A node's machine need not reach a router, so there the cluster checks are `optional`.
async fn check_cluster(admin: &Admin, optional: bool) -> (Report, Option<ClusterStatus>) {
    // The checks run here and not in the router, which may be unreachable or of the previous release.
    let (status, diagnostics, view, tokens) = tokio::join!(
        fetch(admin, "cluster"),
        fetch(admin, "diagnostics"),
        fetch(admin, "cluster?source=router"),
        tokens(admin),
    );
    let unreachable = status.is_err() && diagnostics.is_err();
    let errors = [status.as_ref().err(), diagnostics.as_ref().err()].into_iter().flatten();
    let expired = errors.filter_map(|error| certificate_expired(error.downcast_ref::<Error>()?)).max();
    let refused = status.as_ref().err().and_then(|error| error.downcast_ref::<Error>());
    let evidence = Evidence {
        router_certificate_expired: refused.is_some_and(router_certificate_expired),
        certificate_expired: expired,
        status: status.map_err(|error| if unreachable { explain(&error) } else { format!("{error:#}") }),
        diagnostics: diagnostics.map_err(|error| format!("{error:#}")),
        router_view: view.ok(),
        tokens,
    };
    let mut report = Report::of_cluster(&evidence, now_ms());
    if optional && unreachable {
        report.ok = true;
        for finding in &mut report.findings {
            finding.level = finding.level.min(Level::Warning);
        }
    }
    (report, evidence.status.ok().map(|status| status.base))
}
