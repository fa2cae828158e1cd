//! What a real cluster reports: metrics, logs, `borough doctor` and traces.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use borough_net::metrics::{ALL, Process};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::run_plain;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

mod alerts;
mod traces;

pub fn env(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Restarts the first router with more environment variables.
pub async fn restart_router(cluster: &mut Cluster, variables: &[(&str, &str)]) -> Result<()> {
    cluster.router.kill()?;
    cluster.router.launch.env.extend(env(variables));
    cluster.router.launch().await?;
    cluster.wait_whole(HEAL_LIMIT).await.map(drop)
}

async fn scrape(addr: &str) -> Result<String> {
    Ok(jepsen_tests::http::raw_get(format!("http://{addr}/metrics")).await?.text().await?)
}

/// The value of `series`, a metric's name with all its labels.
pub async fn metric(addr: &str, series: &str) -> Result<f64> {
    let page = scrape(addr).await?;
    let value = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("no series {series}"))?.parse()?)
}

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file)
}

fn read(file: &str) -> Result<String> {
    std::fs::read_to_string(path(file)).context(file.to_owned())
}

fn metric_names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let names = words.filter(|word| word.starts_with("borough_") || word.starts_with("process_"));
    names.map(|name| name.trim_end_matches("_bucket")).filter(|name| *name != "borough_docs").collect()
}

#[test]
fn the_dashboard_and_the_alerts_match_the_metrics_table_and_the_runbooks() -> Result<()> {
    let runbooks = read("docs/operate/incidents.md")?.to_lowercase();
    let (dashboard, rules) =
        (read("deploy/monitoring/borough.json")?, read("deploy/monitoring/alerts.yaml")?);
    let (table, shown) = (ALL.iter().map(|metric| metric.name).collect(), metric_names(&dashboard));
    check_eq!(shown.symmetric_difference(&table).next(), None, "only in the dashboard or only in the table");
    check_eq!(metric_names(&rules).difference(&table).next(), None, "unknown metric in an alert");
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().unwrap_or_default();
        let anchor = rule.split_once("incidents.md#").context("no runbook")?.1.trim().trim_end_matches('\'');
        ensure!(runbooks.contains(&format!("# {}\n", anchor.replace('-', " "))), "{name} has no runbook");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_reports_its_health_and_its_faults() -> Result<()> {
    let mut cluster = Cluster::start(Options { shards: 4, ..Options::failover() }).await?;
    cluster.http().put("/v1/users/1", &json!({})).expect(201).await?;
    let mut cases = Cases::new();
    cases.run("metrics match the table", until(HEAL_LIMIT, "all metrics", || metrics(&cluster))).await;
    cases.run("doctor passes a healthy cluster and finds local faults", machine(&cluster)).await;
    cases.run("a dead node is named", dead_node(&mut cluster)).await;
    cases.run("failed requests are logged without their ids", lost_quorum(&mut cluster)).await;
    cases.finish()
}

async fn metrics(cluster: &Cluster) -> Result<()> {
    let node = cluster.nodes.first().context("no node")?;
    for (process, addr) in [(Process::Node, &node.admin), (Process::Router, &cluster.router.addr)] {
        let page = scrape(addr).await?;
        let own = || ALL.iter().filter(|metric| [process, Process::Both].contains(&metric.process));
        for name in page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
            let for_tests = name == "borough_overtaken_messages_total";
            ensure!(
                for_tests || own().any(|metric| metric.name == name),
                "{name} is not in the table for {process:?}"
            );
        }
        // The others exist only with certificates or JWT issuers.
        for metric in own().filter(|metric| !metric.name.contains("_tls_") && !metric.name.contains("_jwks_"))
        {
            let (name, kind) = (metric.name, format!("{:?}", metric.kind).to_lowercase());
            let head = format!("# HELP {name} {}\n# TYPE {name} {kind}\n", metric.help);
            let series = page.split_once(&head).and_then(|(_, rest)| rest.lines().next()).context(head)?;
            ensure!(metric.labels.iter().all(|label| series.contains(&format!("{label}=\""))), "{series}");
        }
        let series = page.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).count();
        ensure!(series < 700, "{process:?} has {series} series");
    }
    check_eq!(sum(cluster, "borough_documents").await?, 1.0);
    check_eq!(sum(cluster, "borough_cluster_shards{state=\"healthy\"}").await?, 4.0);
    ensure!(sum(cluster, "borough_requests_total{kind=\"write\",result=\"ok\"}").await? >= 1.0);
    Ok(())
}

async fn sum(cluster: &Cluster, series: &str) -> Result<f64> {
    let values = cluster.nodes.iter().filter(|node| node.running()).map(|node| metric(&node.admin, series));
    Ok(futures::future::try_join_all(values).await?.iter().sum())
}

/// Waits until `borough doctor` reports errors in exactly these checks.
async fn doctor(router: &str, args: &[&str], errors: &[&str]) -> Result<()> {
    until(HEAL_LIMIT, "the doctor's findings", || async {
        let output = run_plain(&[&["doctor", "--json", "--router", router], args].concat()).await?;
        let report: Value = serde_json::from_slice(&output.stdout)?;
        let findings = report.get("findings").and_then(Value::as_array).context("no findings")?;
        let failed = findings.iter().filter(|found| found.get("level") == Some(&json!("error")));
        let checks: Vec<_> = failed.filter_map(|found| found.get("check")?.as_str()).collect();
        check_eq!(checks, errors, "{report}");
        check_eq!(output.status.code(), Some(i32::from(!errors.is_empty())));
        Ok(())
    })
    .await
}

async fn machine(cluster: &Cluster) -> Result<()> {
    let (router, node) = (cluster.router.http.base(), cluster.nodes.first().context("no node")?);
    let dir = node.data_dir.to_string_lossy();
    doctor(router, &["--data-dir", &dir], &[]).await?;
    doctor(router, &["--quick"], &[]).await?;
    doctor(&format!("http://{}", node.admin), &["--quick"], &[]).await?;
    let copy = tempfile::tempdir()?;
    for file in ["LOCK", "identity.json"] {
        std::fs::copy(node.data_dir.join(file), copy.path().join(file))?;
    }
    doctor(router, &["--data-dir", &copy.path().to_string_lossy()], &["data directory"]).await?;
    check_eq!(std::fs::read_dir(&copy)?.count(), 2, "files after the check");
    let config = copy.path().join("node.toml");
    for (text, check) in [
        ("limits.disk-free-bytes-min = 900000000000000000", "free space"),
        ("zome = 1", "settings"),
        ("cluster-tls = { ca = 'absent', cert = 'absent', key = 'absent' }", "settings"),
    ] {
        std::fs::write(&config, text)?;
        doctor(router, &["--data-dir", &dir, "--config", &config.to_string_lossy()], &[check]).await?;
    }
    Ok(())
}

async fn dead_node(cluster: &mut Cluster) -> Result<()> {
    let dead = cluster.node_mut(3)?;
    dead.kill()?;
    let (named, admin) =
        (format!("node 3 ({}) has been silent for", dead.addr), format!("http://{}", dead.admin));
    doctor(&admin, &["--quick"], &["ready"]).await?;
    doctor(cluster.router.http.base(), &[], &["nodes", "shards"]).await?;
    until(HEAL_LIMIT, "logs and metrics to name the node", || async {
        let logs = cluster.logs(200);
        ensure!(
            logs.lines().any(|line| line.contains(&named) && line.contains("4 shards have 2 of 3")),
            "{logs}"
        );
        ensure!(sum(cluster, "borough_peer_silence_seconds{peer=\"3\"}").await? > 1.0);
        check_eq!(sum(cluster, "borough_cluster_shards{state=\"under_replicated\"}").await?, 4.0);
        Ok(())
    })
    .await
}

async fn lost_quorum(cluster: &mut Cluster) -> Result<()> {
    let leader = until(HEAL_LIMIT, "a meta leader", || cluster.meta_leader()).await?;
    cluster.node_mut(leader)?.kill()?;
    let http = cluster.http();
    doctor(http.base(), &[], &["status"]).await?;
    let trace_id = "ab".repeat(16);
    let read = http.get("/v1/users/ada@example.com").header("borough-timeout-ms", "100");
    let answer =
        read.header("traceparent", &format!("00-{trace_id}-00000000000000cd-00")).expect(503).await?;
    let (log, id) = (cluster.router.process()?.stderr(), answer.need("x-request-id")?);
    let line = log.lines().find(|line| line.contains(id)).with_context(|| log.clone())?;
    for part in ["WARN", "request failed", "route=\"get\"", "status=503", "not-applied", &trace_id] {
        ensure!(line.contains(part), "{part} is missing: {line}");
    }
    ensure!(!log.contains("ada@"), "{log}");
    Ok(())
}
