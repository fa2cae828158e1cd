//! The latency of a steady load without a scrub, and while all nodes scrub without a pause.

use std::path::Path;

use anyhow::{Context, Result, anyhow};
use borough::local_cluster::LocalCluster;
use borough_benches::options::Options;

use crate::transactions::{measure, median};
use crate::{READY_WITHIN, SLICE, large, on};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[arg(long, default_value_t = 500_000)]
    documents: u64,
    /// Requests per second, half GET and half PUT.
    #[arg(long, default_value_t = 1000.0)]
    rate: f64,
    /// Duration of each load.
    #[arg(long, default_value_t = 30)]
    seconds: u32,
}

pub async fn run(cluster: &mut LocalCluster, binary: &Path, args: &Args) -> Result<()> {
    let mix = "get=50,put=50".parse().map_err(|error| anyhow!("the mix: {error}"))?;
    let (keys, rate) = (args.documents, Some(args.rate));
    let load = Options { seconds: SLICE, warm_up: 0.0, keys, rate, mix, ..Options::default() };
    large::import(cluster, binary, &load).await?;
    let without = p99_ms(cluster, &load, args.seconds, "0s").await?;
    let with = p99_ms(cluster, &load, args.seconds, "1ms").await?;
    println!("the scrub changes p99 by {:+.0} %", (with / without - 1.0) * 100.0);
    Ok(())
}

/// Restarts the nodes with this scrub period, and returns the p99 of the median second.
async fn p99_ms(cluster: &mut LocalCluster, load: &Options, seconds: u32, period: &str) -> Result<f64> {
    for number in 1..=cluster.nodes.len() {
        let node = cluster.nodes.get_mut(&number).context("no such node")?;
        node.args.retain(|arg| !arg.starts_with("--set=scrub-period="));
        node.args.push(format!("--set=scrub-period={period}"));
        node.shut_down().await;
        node.start().await?;
        cluster.wait_ready(READY_WITHIN).await?;
    }
    large::even_leaders(cluster).await?;
    let (before, mut p99) = (scrubbed_bytes(cluster).await?, Vec::new());
    for _ in 0..seconds {
        let slice = on(cluster, &Options { seed: rand::random(), ..load.clone() })?;
        p99.push(measure(slice).await?.p99_us as f64 / 1e3);
    }
    let (median, megabytes) = (median(p99.into_iter()), (scrubbed_bytes(cluster).await? - before) / 1e6);
    println!("scrub-period {period}: p99 {median:.2} ms in the median second, {megabytes:.0} MB scrubbed");
    Ok(median)
}

async fn scrubbed_bytes(cluster: &LocalCluster) -> Result<f64> {
    let mut bytes = 0.0;
    for node in cluster.nodes.values() {
        let (_, page) = large::page(node, "metrics").await?;
        let value = page.lines().find_map(|line| line.strip_prefix("borough_scrub_bytes_total "));
        bytes += value.context("a node reports no scrub")?.parse::<f64>()?;
    }
    Ok(bytes)
}
