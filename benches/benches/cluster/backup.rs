//! A full backup and frequent cuts beside a steady load, and a restore compared with an import.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use borough::local_cluster::LocalCluster;
use borough_benches::options::Options;

use crate::transactions::{measure, median};
use crate::{SLICE, SLICES_BEFORE, large, on};

#[derive(Debug, clap::Args)]
pub struct Args {
    #[arg(long, default_value_t = 1_000_000)]
    documents: u64,
    /// Requests per second, half GET and half PUT.
    #[arg(long, default_value_t = 1000.0)]
    rate: f64,
    /// Incremental backups, one second apart.
    #[arg(long, default_value_t = 20)]
    cuts: u32,
}

pub async fn run(cluster: &LocalCluster, binary: &Path, args: &Args) -> Result<()> {
    let mix = "get=50,put=50".parse().map_err(|error| anyhow!("the mix: {error}"))?;
    let (keys, rate) = (args.documents, Some(args.rate));
    let load = Options { seconds: SLICE, warm_up: 0.0, keys, rate, mix, ..Options::default() };
    let (_, import_seconds) = large::import(cluster, binary, &load).await?;
    let borough = async |line: &str| {
        let mut command = tokio::process::Command::new(binary);
        command.args(line.split(' ')).arg(cluster.data_dir().join("backup")).kill_on_drop(true);
        let output = command.args(["--router", &cluster.router_url()]).output().await?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    };
    let idle = tokio::time::sleep(Duration::from_secs_f64(SLICE * SLICES_BEFORE as f64));
    beside(cluster, &load, "before", idle).await?;
    print!("{}", beside(cluster, &load, "full backup", borough("backup run --to")).await??);
    let increments = async {
        for _ in 0..args.cuts {
            tokio::time::sleep(Duration::from_secs(1)).await;
            borough("backup run --to").await?;
        }
        anyhow::Ok(())
    };
    beside(cluster, &load, "incremental backups", increments).await??;
    print_hold_times(cluster).await?;
    let start = Instant::now();
    borough("restore --cut 1 --collection users --as restored --from").await?;
    let seconds = start.elapsed().as_secs_f64();
    println!("restore: {seconds:.1} s, {:.2} times the import", seconds / import_seconds);
    Ok(())
}

/// Runs the load until `work` is done, and prints the duration and the latency.
async fn beside<T>(
    cluster: &LocalCluster,
    load: &Options,
    title: &str,
    work: impl Future<Output = T>,
) -> Result<T> {
    let (start, mut work, mut p99) = (Instant::now(), Box::pin(work), Vec::new());
    let result = loop {
        let slice = on(cluster, &Options { seed: rand::random(), ..load.clone() })?;
        tokio::select! {
            result = &mut work => break result,
            latency = measure(slice) => p99.push(latency?.p99_us as f64 / 1e3),
        }
    };
    let (worst, median) = (p99.iter().copied().fold(f64::NAN, f64::max), median(p99.into_iter()));
    println!(
        "{title}: {:.1?}; p99 {median:.2} ms in the median second, {worst:.2} ms in the worst",
        start.elapsed()
    );
    Ok(result)
}

async fn print_hold_times(cluster: &LocalCluster) -> Result<()> {
    let counts = large::histogram(cluster, "borough_cut_hold_duration_seconds").await?;
    let total = counts.values().copied().max().unwrap_or_default();
    ensure!(total > 0, "no node reports a cut");
    let [p50, p99, max] = [50, 99, 100].map(|percent| {
        let bucket = counts.iter().find(|(_, count)| **count * 100 >= total * percent);
        bucket.map_or(f64::NAN, |(&micros, _)| micros as f64 / 1e3)
    });
    println!("cuts held a shard's writes {total} times: p50 ≤ {p50} ms, p99 ≤ {p99} ms, max ≤ {max} ms");
    Ok(())
}
