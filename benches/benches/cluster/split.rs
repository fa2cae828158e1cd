//! Repeated splits and merges of one shard under a steady write load.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use borough::local_cluster::LocalCluster;
use borough_benches::mix::{Kind, Mix};
use borough_benches::options::Options;
use borough_benches::report::Report;
use borough_client::{Admin, Client};

use crate::transactions::median;
use crate::{SLICE, SLICES_BEFORE, large, on};

const SWITCH: &str = "borough_reshard_switch_duration_seconds";
const POLL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Bytes of documents in the shard.
    #[arg(long, default_value_t = 64 << 20)]
    bytes: u64,
    /// PUT requests per second.
    #[arg(long, default_value_t = 500.0)]
    rate: f64,
    /// Each round is a split and a merge.
    #[arg(long, default_value_t = 5)]
    rounds: u32,
}

pub async fn run(cluster: &LocalCluster, binary: &Path, args: &Args) -> Result<()> {
    let (rate, mix) = (Some(args.rate), Mix::only(Kind::Put));
    let mut load = Options { seconds: SLICE, warm_up: 0.0, rate, mix, ..Options::default() };
    load.keys = args.bytes.div_ceil(load.value_bytes as u64);
    large::import(cluster, binary, &load).await?;
    let admin = Client::builder().router(cluster.router_url()).build()?.admin();
    let idle = async {
        tokio::time::sleep(Duration::from_secs_f64(SLICE * SLICES_BEFORE as f64)).await;
        Ok(())
    };
    beside(cluster, &load, "before", idle).await?;
    let rounds = async {
        let mut shard = admin.status().await?.shards.first().context("the cluster has no shard")?.id;
        for _ in 0..args.rounds {
            shard = finish(&admin, &admin.force_split(shard).await?.id).await?;
            shard = finish(&admin, &admin.merge(shard).await?.id).await?;
        }
        Ok(())
    };
    beside(cluster, &load, "during", Box::pin(rounds)).await?;
    let buckets = large::histogram(cluster, SWITCH).await?;
    println!("{SWITCH}, cumulative:");
    for (micros, count) in buckets.into_iter().filter(|(_, count)| *count > 0) {
        let bound = if micros == u64::MAX { f64::INFINITY } else { micros as f64 / 1e3 };
        println!("  ≤ {bound} ms: {count}");
    }
    Ok(())
}

/// Waits for a split or merge, prints how long it took, and returns one of its new shards.
async fn finish(admin: &Admin, id: &str) -> Result<u32> {
    loop {
        let operation = admin.operation(id).await?;
        if let Some(ended) = operation.ended_ms {
            ensure!(operation.state == "done", "the {} did not succeed: {operation:?}", operation.kind);
            let seconds = ended.saturating_sub(operation.started_ms) as f64 / 1e3;
            let megabytes = operation.bytes_total as f64 / 1e6;
            println!("{}: {megabytes:.1} MB copied and switched in {seconds:.2} s", operation.kind);
            return operation.moves.iter().flatten().find_map(|new| new.shard).context("no new shard");
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Runs the load until `work` is done and prints its latency. The last slice runs to its end, because it has the last switch.
async fn beside(
    cluster: &LocalCluster,
    load: &Options,
    title: &str,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let (done, mut slices) = (Cell::new(false), Vec::new());
    let measure = async {
        while !done.get() {
            slices.push(on(cluster, &Options { seed: rand::random(), ..load.clone() })?.measure().await?);
        }
        Ok(())
    };
    tokio::try_join!(measure, async { work.await.map(|()| done.set(true)) })?;
    let p99 = || slices.iter().map(|slice| slice.all.p99_us as f64 / 1e3);
    println!(
        "{title}: {} requests answered, {} failed; p99 {:.2} ms in the median second, {:.2} ms in the worst; max {:.2} ms",
        slices.iter().map(|slice| slice.all.requests).sum::<u64>(),
        slices.iter().map(Report::failed).sum::<u64>(),
        median(p99()),
        p99().fold(0.0, f64::max),
        slices.iter().map(|slice| slice.all.max_us).max().unwrap_or_default() as f64 / 1e3,
    );
    Ok(())
}
