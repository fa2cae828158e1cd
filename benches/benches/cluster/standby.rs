//! A standby's first load, its lag under steady writes, and its promotion.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use borough_benches::options::Options;
use borough_launch::local_cluster::{self, LocalCluster};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use crate::{READY_WITHIN, import, on};

const SAMPLE_EVERY: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub struct Args {
    #[arg(long, default_value_t = 1_000_000)]
    documents: u64,
    /// PUTs per second.
    #[arg(long, default_value_t = 1000.0)]
    rate: f64,
    #[arg(long, default_value_t = 60.0)]
    seconds: f64,
}

pub async fn run(primary: &mut LocalCluster, binary: &Path, args: &Args) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let command = |router: &str, line: &str| {
        let mut command = Command::new(binary);
        command.args(line.split(' ')).args(["--router", router]).current_dir(dir.path()).kill_on_drop(true);
        command
    };
    let borough = async |router: &str, line: &str| {
        let (start, output) = (Instant::now(), command(router, line).output().await?);
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(start.elapsed().as_secs_f64())
    };
    let mix = "put=1".parse().map_err(|error| anyhow!("the mix: {error}"))?;
    let (keys, rate, seconds) = (args.documents, Some(args.rate), args.seconds);
    let load = Options { seconds, warm_up: 0.0, keys, rate, mix, preloaded: true, ..Options::default() };
    let from = &primary.router_url();
    import::run(primary, binary, &load).await?;
    let built = borough(from, "index create users byNumber --field n:number --unique --wait").await?;
    println!("index build on the primary: {built:.1} s");
    borough(from, "backup run --to backup").await?;

    let options = local_cluster::Options::new(binary.to_owned(), &dir.path().join("standby"));
    let mut standby = Box::pin(LocalCluster::start(options)).await?;
    standby.wait_ready(READY_WITHIN).await?;
    let (to, start) = (&standby.router_url(), Instant::now());
    let mut backup = command(from, "backup run --to backup --every 1s").stdout(Stdio::null()).spawn()?;
    let mut follow = command(to, "standby run --from backup --metrics-listen 127.0.0.1:0");
    let mut follow = follow.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut notices = BufReader::new(follow.stderr.take().context("no output")?).lines();
    let line = notices.next_line().await?.unwrap_or_default();
    let url = line.strip_prefix("metrics: ").with_context(|| format!("standby run: {line}"))?;
    let client = crate::http().build()?;
    let lag = async || {
        tokio::time::sleep(SAMPLE_EVERY).await;
        let page = client.get(url).send().await?.text().await?;
        let value = page.lines().find_map(|line| line.strip_prefix("borough_standby_lag_seconds "));
        anyhow::Ok(value.context("no lag metric")?.parse::<f64>()?)
    };
    while lag().await? > 2.0 {}
    println!("first load: {:.1} s", start.elapsed().as_secs_f64());

    let (writer, mut lags) = (on(primary, &load)?, Vec::new());
    let mut writes = Box::pin(writer.measure());
    let report = loop {
        tokio::select! {
            report = &mut writes => break report?,
            lag = lag() => lags.push(lag?),
        }
    };
    lags.sort_by(f64::total_cmp);
    let [p50, p99] =
        [50, 99].map(|percent| lags.get(lags.len() * percent / 100).copied().unwrap_or(f64::NAN));
    println!(
        "lag at {:.0} writes/s ({} failed): p50 {p50:.1} s, p99 {p99:.1} s",
        report.per_second,
        report.failed()
    );

    backup.kill().await?;
    primary.stop().await;
    println!("promotion: {:.1} s", borough(to, "standby promote --from backup").await?);
    println!("index check: {:.1} s", borough(to, "cluster check --indexes").await?);
    standby.stop().await;
    Ok(())
}
