//! Real processes under low open-file limits and a stepping wall clock.

use std::path::Path;

use anyhow::{Context as _, ensure};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{BIND_LIMIT, Cluster, HEAL_LIMIT, Options, Preload, binary};
use jepsen_tests::fault::preload;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::json;
use tokio::net::TcpStream;

const HOUR_NS: u64 = 3_600_000_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_limits_and_clock_steps() -> anyhow::Result<()> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let cluster =
        Cluster::start(Options { nodes: 1, replicas: 1, shards: 1, preload, ..Options::default() }).await?;
    let mut cases = Cases::new();
    cases.run("a low soft limit is raised", soft_limit(&cluster)).await;
    cases.run("a low hard limit gives a warning and 503s", hard_limit(&cluster)).await;
    cases.run("failed accepts are logged and retried", failed_accepts(&cluster)).await;
    cases.run("only a lasting clock step expires documents", clock_steps(&cluster)).await;
    if cases.failed() {
        println!("{}", cluster.logs(25));
    }
    cases.finish()
}

/// Starts a router after the shell command `setup`, and opens `count` idle connections to it.
async fn busy_router(
    cluster: &Cluster,
    setup: &str,
    count: usize,
) -> anyhow::Result<(Process, Http, Vec<TcpStream>)> {
    let node = &cluster.nodes.first().context("no node")?.addr;
    let script = format!("{setup}; exec \"$0\" router --listen 127.0.0.1:0 --nodes {node}");
    let args = ["-c".to_owned(), script, binary::path()?.display().to_string()];
    let mut router = Process::start_as(Some(Path::new("bash")), "limited", cluster.dir(), &args, &[])?;
    let base = router.line("listening: ", BIND_LIMIT).await?;
    let mut idle = Vec::new();
    for _ in 0..count {
        idle.push(TcpStream::connect(base.trim_start_matches("http://")).await?);
    }
    Ok((router, Http::new(&base)?, idle))
}

async fn serves(http: &Http, path: &str, status: u16) -> anyhow::Result<()> {
    until(HEAL_LIMIT, path, || http.get(path).expect(status)).await.map(drop)
}

async fn soft_limit(cluster: &Cluster) -> anyhow::Result<()> {
    let (_router, http, _idle) = busy_router(cluster, "ulimit -Sn 64", 100).await?;
    serves(&http, "/v1/users", 200).await
}

async fn hard_limit(cluster: &Cluster) -> anyhow::Result<()> {
    let (router, http, idle) = busy_router(cluster, "ulimit -n 128", 130).await?;
    serves(&http, "/readyz", 200).await?;
    let problem = http.get("/v1/users").refused(ProblemType::Overloaded).await?;
    ensure!(problem.detail.contains("open-file limit of 128"), "{problem:?}");
    let log = router.stderr();
    ensure!(log.contains("raise the hard limit") && log.contains("new connections get 503"), "{log}");
    drop(idle);
    serves(&http, "/v1/users", 200).await
}

async fn failed_accepts(cluster: &Cluster) -> anyhow::Result<()> {
    // Inherited descriptors use up what the router expects to have for clients.
    let setup = "ulimit -n 128; for _ in {1..90}; do exec {fd}</dev/null; done";
    let (router, http, idle) = busy_router(cluster, setup, 50).await?;
    until(HEAL_LIMIT, "the warning", || async {
        let log = router.stderr();
        ensure!(log.contains("failed to accept") && log.contains("Too many open files"), "{log}");
        Ok(())
    })
    .await?;
    drop(idle);
    serves(&http, "/v1/users", 200).await
}

async fn clock_steps(cluster: &Cluster) -> anyhow::Result<()> {
    let (http, node) = (cluster.http(), cluster.nodes.first().context("no node")?);
    let admin = Http::new(&format!("http://{}", node.admin))?;
    let offset_hours = async |hours: f64| {
        let page = String::from_utf8(admin.get("/metrics").expect(200).await?.body)?;
        let offset = page.lines().find_map(|line| line.strip_prefix("borough_clock_offset_seconds "));
        check_eq!((offset.context("no gauge")?.parse::<f64>()? / 3600.0).round(), hours);
        Ok(())
    };
    http.put("/v1/users/hour?ttl=3600s", &json!({})).expect(201).await?;
    http.put("/v1/users/day?ttl=86400s", &json!({})).expect(201).await?;

    node.shim()?.set(Word::WallOffsetNs, 1000 * HOUR_NS)?;
    until(HEAL_LIMIT, "the jump to be reported", || offset_hours(1000.0)).await?;
    http.put("/v1/users/during-jump", &json!({})).expect(201).await?;
    http.get("/v1/users/hour").expect(200).await?;

    node.shim()?.set(Word::WallOffsetNs, 8 * HOUR_NS)?;
    serves(&http, "/v1/users/hour", 404).await?;
    http.get("/v1/users/day").expect(200).await?;
    until(HEAL_LIMIT, "the offset to disappear", || offset_hours(0.0)).await
}
