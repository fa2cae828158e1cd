//! The cluster at a multiple of its peak load, and with a paused node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use borough::local_cluster::LocalCluster;
use borough_benches::load::Load;
use borough_benches::mix::Mix;
use borough_benches::options::Options;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;

use super::{Usage, on};

const RECOVERY_SLICE: f64 = 0.5;
/// Enough to fill Raft's batches, and below `limits.queue-length-min`, so that nothing is refused.
const PEAK_CONNECTIONS: usize = 512;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Duration of the overload, in seconds. Finding the peak takes as long.
    #[arg(long, default_value_t = 60.0)]
    seconds: f64,
    #[command(flatten)]
    flood: Flood,
}

/// The load that overloads the cluster.
#[derive(Debug, clap::Args)]
pub struct Flood {
    /// The offered rate as a multiple of the peak.
    #[arg(long, default_value_t = 3.0)]
    factor: f64,
    /// Connections during the overload; must be well above `limits.queue-length-min`.
    #[arg(long, default_value_t = 6000)]
    connections: usize,
    #[arg(long, default_value = "put=1")]
    mix: Mix,
    #[arg(long, default_value_t = 300)]
    value_bytes: usize,
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
}

impl Flood {
    /// The options that all loads of a run share.
    pub fn base(&self, seconds: f64) -> Options {
        let Self { value_bytes, keys, .. } = *self;
        Options { seconds, value_bytes, keys, mix: self.mix.clone(), ..Options::default() }
    }

    /// Loads the documents and measures the peak rate. Returns it with the options that offer a multiple of it.
    pub async fn prepare(
        &self,
        seconds: f64,
        load: impl Fn(Options) -> Result<Load>,
    ) -> Result<(f64, Options)> {
        let (_, files) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, files, files)?;
        let saturating = load(Options { connections: PEAK_CONNECTIONS, ..self.base(seconds) })?;
        saturating.preload().await?;
        let peak = saturating.measure().await?.per_second;
        println!("peak: {peak:.0} requests/s on {PEAK_CONNECTIONS} connections");
        let rate = Some((peak * self.factor).round());
        Ok((peak, Options { rate, connections: self.connections, ..self.base(seconds) }))
    }
}

/// Finds the peak rate, offers a multiple of it in an open loop, and then watches latency recover.
pub async fn run(cluster: &LocalCluster, args: &Args) -> Result<()> {
    let seconds = args.seconds;
    let (peak, flood) = args.flood.prepare(seconds, |options| on(cluster, &options)).await?;
    Usage::of(cluster)?.print_memory("at the peak");
    let light = Options { rate: Some(peak / 4.0), warm_up: 0.0, ..args.flood.base(RECOVERY_SLICE) };
    let probe = async |when: String| {
        let report = on(cluster, &light)?.measure().await?;
        let [p50, p99] = [report.all.p50_us, report.all.p99_us].map(|micros| micros as f64 / 1e3);
        println!(
            "a quarter of the peak, {when}: p50 {p50:.1} ms, p99 {p99:.1} ms, {} failed",
            report.failed()
        );
        anyhow::Ok(())
    };
    probe("before".to_owned()).await?;
    let flood = on(cluster, &flood)?;
    let halfway = async {
        tokio::time::sleep(Duration::from_secs_f64(seconds / 2.0)).await;
        Usage::of(cluster)
    };
    let (report, halfway) = tokio::try_join!(flood.measure(), halfway)?;
    let ended = Instant::now();
    print!("{report}");
    let [p50, p99] = [report.refusals.p50_us, report.refusals.p99_us].map(|micros| micros as f64 / 1e3);
    println!("503, from being due: p50 {p50:.1} ms, p99 {p99:.1} ms");
    let timely = report.all.within_a_second as f64 / seconds;
    println!(
        "served within 1 s of being due: {timely:.0} requests/s, {:.0} % of the peak",
        timely / peak * 100.0
    );
    halfway.print_memory("halfway");
    Usage::of(cluster)?.print_memory("at the end");
    for _ in 0..6 {
        probe(format!("{:.1} s after", ended.elapsed().as_secs_f64())).await?;
    }
    Ok(())
}

/// Latency of stale and linearizable reads, 500 per second each, in the first seconds after a node is paused.
pub async fn pause(cluster: &LocalCluster) -> Result<()> {
    const READS: u32 = 1500;
    on(cluster, &Options { keys: READS.into(), ..Options::default() })?.preload().await?;
    let http = reqwest::Client::new();
    let measure = async |freshness: &str| {
        let start = tokio::time::Instant::now();
        let read = async |n: u32| {
            let due = start + Duration::from_millis(2) * n;
            tokio::time::sleep_until(due).await;
            let get = http.get(format!("{}/v1/users/load-{n}", cluster.router_url()));
            get.header("cache-control", freshness).send().await?.error_for_status()?.bytes().await?;
            anyhow::Ok(due.elapsed())
        };
        let mut latencies = futures::future::try_join_all((0..READS).map(read)).await?;
        latencies.sort_unstable();
        let at = |percent: usize| {
            latencies.get((latencies.len() - 1) * percent / 100).copied().unwrap_or_default()
        };
        println!("  {freshness}: p50 {:.1?}, p99 {:.1?}, max {:.1?}", at(50), at(99), at(100));
        anyhow::Ok(())
    };
    let node = cluster.nodes.values().next().context("no node")?;
    for (title, signal) in [("all nodes running", Signal::SIGCONT), ("one node paused", Signal::SIGSTOP)] {
        println!("{title}:");
        node.signal(signal)?;
        tokio::try_join!(measure("max-stale=60"), measure("no-cache"))?;
    }
    node.signal(Signal::SIGCONT)
}
