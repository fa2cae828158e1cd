//! Import rate, read rate and memory as the data grows, and recovery after all nodes are killed.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use borough::local_cluster::{CACHE_BYTES, LocalCluster, Server};
use borough_benches::options::Options;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::{READY_WITHIN, cold, import, memory_bytes, on};

/// Documents read after the restart: enough to reach every shard of a small cluster.
const PROBES: u64 = 1000;
const PROBES_AT_ONCE: usize = 32;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[arg(long, default_value_t = 10)]
    steps: u64,
    /// Documents imported in each step.
    #[arg(long, default_value_t = 500_000)]
    documents: u64,
    #[arg(long, default_value_t = 300)]
    value_bytes: usize,
    /// Duration of the reads after each step, in seconds.
    #[arg(long, default_value_t = 10.0)]
    seconds: f64,
    /// Fail if a node exceeds the documented memory budget for caches of 256 MiB each.
    #[arg(long)]
    check_memory: bool,
    /// Keep the cluster's files out of the operating system's cache during the reads (Linux).
    #[arg(long)]
    cold: bool,
}

/// The formula in `docs/operate/sizing.md`, for a node that holds `documents`.
fn memory_budget(engine: &str, documents: u64) -> u64 {
    let engine_bytes = match engine {
        "sled" => CACHE_BYTES + documents * 64,
        _ => (CACHE_BYTES + (160 << 20)) / 4 * 5,
    };
    CACHE_BYTES + engine_bytes + (320 << 20)
}

pub async fn run(cluster: &mut LocalCluster, binary: &Path, engine: &str, args: &Args) -> Result<()> {
    let (nodes, mut over_budget) = (cluster.nodes.len() as u64, false);
    for step in 1..=args.steps {
        let keys = step * args.documents;
        let (seconds, value_bytes) = (args.seconds, args.value_bytes);
        let load = Options { keys, seconds, value_bytes, seed: step, preloaded: true, ..Options::default() };
        println!("step {step}: {keys} documents");
        import::run(cluster, binary, &load, keys - args.documents).await?;
        let report = if args.cold {
            cold::measure(cluster, load).await?
        } else {
            on(cluster, &load)?.measure().await?
        };
        ensure!(report.failed() == 0, "requests failed:\n{report}");
        println!("uniform GET: {:.0}/s, p99 {:.2} ms", report.per_second, report.all.p99_us as f64 / 1e3);
        let (mut peaks, budget) = (Vec::new(), memory_budget(engine, keys * nodes.min(3) / nodes));
        for node in cluster.nodes.values() {
            let bytes = memory_bytes(node.pid().context("a node has exited")?, "VmHWM:")?;
            peaks.push(format!("{} {}", node.name(), bytes >> 20));
            over_budget |= bytes > budget;
        }
        println!("peak memory, MiB: {}; budget {}", peaks.join(", "), budget >> 20);
    }
    for node in cluster.nodes.values_mut() {
        node.process.take().context("the node is not running")?.kill()?;
    }
    let start = Instant::now();
    futures::future::try_join_all(cluster.nodes.values_mut().map(Server::start)).await?;
    let probes = probe(cluster, PROBES.min(args.steps * args.documents));
    tokio::time::timeout(READY_WITHIN, probes).await.context("the cluster does not serve again")??;
    println!("serving {:.1} s after kill -9 of all nodes", start.elapsed().as_secs_f64());
    ensure!(!(args.check_memory && over_budget), "a node exceeded its memory budget");
    Ok(())
}

/// Reads the first `keys` documents, retrying each until it is served.
async fn probe(cluster: &LocalCluster, keys: u64) -> Result<()> {
    let client = reqwest::Client::new();
    let read = async |key| {
        let url = format!("{}/v1/users/load-{key}", cluster.router_url());
        loop {
            let status = client.get(&url).send().await?.status();
            if !status.is_server_error() {
                ensure!(status.is_success(), "{url} answered {status}");
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    futures::stream::iter(0..keys).map(&read).buffer_unordered(PROBES_AT_ONCE).try_collect().await
}
