//! `borough dev` with real nodes, when something changes between its starts or gets in their way.

use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use borough_launch::local_cluster::{node_dir, read_runtime};
use jepsen_tests::cluster::binary;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(50);

fn dev_args(dir: &Path, shards: &str) -> Vec<String> {
    ["dev", "--port", "0", "--shards", shards, "--data-dir", &dir.to_string_lossy()]
        .map(str::to_owned)
        .to_vec()
}

/// Listens on `addr` and never responds.
async fn occupy(addr: &str) -> anyhow::Result<TcpListener> {
    until(LIMIT, "the port to be free", || async { Ok(TcpListener::bind(addr)?) }).await
}

#[tokio::test]
async fn dev_keeps_its_data_when_one_or_all_of_its_ports_are_taken() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut addrs: Vec<String> = Vec::new();
    for (round, taken) in [0, 1, 7].into_iter().enumerate() {
        let _listeners =
            futures::future::try_join_all(addrs.iter().take(taken).map(|addr| occupy(addr))).await?;
        let mut dev = Process::start("dev", dir.path(), &dev_args(dir.path(), "2"), &[])?;
        let url = dev.line("ready: ", LIMIT).await?;
        ensure!(dev.line("  export BOROUGH_ROUTER=", LIMIT).await? == url, "{}", dev.stdout());
        ensure!(dev.stderr().matches("is in use; using").count() >= taken, "{}", dev.stderr());
        let http = Http::new(&url)?;
        http.put(&format!("/v1/users/{round}"), &json!({})).expect(201).await?;
        for earlier in 0..round {
            http.get(&format!("/v1/users/{earlier}")).expect(200).await?;
        }
        addrs.clear();
        for number in 1..=3 {
            let runtime = read_runtime(&node_dir(dir.path(), number)).context("runtime.json is missing")?;
            addrs.extend([runtime.addr, runtime.admin]);
        }
        addrs.push(url.replace("http://", ""));
        dev.signal(Signal::SIGINT)?;
        let status = dev.wait_end(LIMIT).await?;
        ensure!(
            status.success() && dev.stderr().contains("stopping (press Ctrl-C"),
            "{status}: {}",
            dev.stderr()
        );
    }
    Ok(())
}

#[tokio::test]
async fn dev_has_a_router_in_each_slow_zone_and_starts_again_without_them() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let zoned = ["--zones", "3", "--delay", "20ms"].map(str::to_owned).to_vec();
    for (flags, zones, status) in [(zoned, ["a", "b", "c"], 201), (Vec::new(), [""; 3], 200)] {
        let args = [dev_args(dir.path(), "2"), flags.clone()].concat();
        let mut dev = Process::start("dev", dir.path(), &args, &[])?;
        let http = Http::new(&dev.line("ready: ", LIMIT).await?)?;
        until(LIMIT, "the nodes to be in their zones", || async {
            let nodes = jepsen_tests::cluster::status(&http).await?.nodes;
            ensure!(nodes.iter().map(|node| node.zone.as_str()).eq(zones), "{nodes:?}");
            Ok(())
        })
        .await?;
        let started = Instant::now();
        http.put("/v1/users/1", &json!({})).expect(status).await?;
        ensure!(flags.is_empty() || started.elapsed() >= Duration::from_millis(40), "a write left no zone");
        let described: Value = serde_json::from_slice(&std::fs::read(dir.path().join("dev.json"))?)?;
        let third = described.pointer("/zones/2/router").and_then(Value::as_str);
        ensure!(third.is_some() != flags.is_empty(), "{described}");
        if let Some(url) = third {
            Http::new(url)?.get("/v1/users/1").expect(200).await?;
        }
        dev.signal(Signal::SIGINT)?;
        ensure!(dev.wait_end(LIMIT).await?.success(), "{}", dev.stderr());
    }
    Ok(())
}

#[tokio::test]
async fn dev_serves_with_a_delay_that_the_default_timeouts_do_not_allow() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = ["--zones", "3", "--delay", "200ms"].map(str::to_owned).to_vec();
    let mut dev = Process::start("dev", dir.path(), &[dev_args(dir.path(), "1"), flags].concat(), &[])?;
    Http::new(&dev.line("ready: ", LIMIT).await?)?.put("/v1/users/1", &json!({})).expect(201).await?;
    ensure!(dev.stderr().contains("raft.election-timeout-max=1600ms"), "{}", dev.stderr());
    dev.signal(Signal::SIGINT)?;
    ensure!(dev.wait_end(LIMIT).await?.success(), "{}", dev.stderr());
    Ok(())
}

#[tokio::test]
async fn dev_says_why_a_child_cannot_start() -> anyhow::Result<()> {
    for (setup, cause) in
        [("export BOROUGH_CACHE_BYTES=plenty", "plenty"), ("ulimit -n 32", "Too many open files")]
    {
        let dir = tempfile::tempdir()?;
        let script = format!("{setup}; exec \"$0\" \"$@\"");
        let mut args = vec!["-c".to_owned(), script, binary::path()?.display().to_string()];
        // Each shard has a file open, so these cannot fit the limit.
        args.extend(dev_args(dir.path(), "32"));
        let mut dev = Process::start_as(Some(Path::new("/bin/sh")), "dev", dir.path(), &args, &[])?;
        let status = dev.wait_end(LIMIT).await.with_context(|| dev.log_tail(20))?;
        let stderr = dev.stderr();
        ensure!(
            status.code() == Some(1) && stderr.contains("node-") && stderr.contains(cause),
            "{status}: {stderr}"
        );
    }
    Ok(())
}
