//! `borough dev` with real nodes, when something gets in the way of its start.

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use borough::local_cluster::{node_dir, read_runtime};
use jepsen_tests::binary;
use jepsen_tests::http::Http;
use jepsen_tests::process::Process;
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use serde_json::json;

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
