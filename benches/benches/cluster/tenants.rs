//! A light tenant beside one that overloads the cluster. Each has a token of its own.
//!
//! The load generator's core must have idle time, or the result measures the generator. Pin the nodes to
//! another core with `--node-arg=--set=cpu-affinity=0`, and slow them there with busy loops.

use std::time::Duration;

use anyhow::{Result, anyhow};
use borough_benches::load::Load;
use borough_benches::mix::Mix;
use borough_benches::options::Options;
use borough_benches::report::Report;
use borough_benches::service::Service;
use borough_client::Client;
use borough_launch::local_cluster::LocalCluster;
use borough_proto::rest::http_api::TokenRequest;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Enough to fill Raft's batches, and below `limits.queue-length-min`, so that nothing is refused.
const PEAK_CONNECTIONS: usize = 512;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Duration of each phase, in seconds: the peak, the light tenant alone, and both tenants.
    #[arg(long, default_value_t = 30.0)]
    seconds: f64,
    /// The light tenant's rate as a fraction of the peak.
    #[arg(long, default_value_t = 0.02)]
    light: f64,
    #[command(flatten)]
    flood: Flood,
}

/// The load that overloads the cluster.
#[derive(Debug, clap::Args)]
struct Flood {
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
    fn base(&self, seconds: f64) -> Options {
        let Self { value_bytes, keys, .. } = *self;
        Options { seconds, value_bytes, keys, mix: self.mix.clone(), ..Options::default() }
    }

    /// Loads the documents and measures the peak rate. Returns it with the options that offer a multiple of it.
    async fn prepare(&self, seconds: f64, service: &Service) -> Result<(f64, Options)> {
        let (_, files) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, files, files)?;
        let saturating =
            Load::new(service.clone(), Options { connections: PEAK_CONNECTIONS, ..self.base(seconds) })?;
        saturating.preload().await?;
        let peak = saturating.measure().await?.per_second;
        println!("peak: {peak:.0} requests/s on {PEAK_CONNECTIONS} connections");
        let rate = Some((peak * self.factor).round());
        Ok((peak, Options { rate, connections: self.connections, ..self.base(seconds) }))
    }
}

/// Finds the peak rate, and then measures the light tenant without and with the heavy one.
pub async fn run(cluster: &LocalCluster, args: &Args) -> Result<()> {
    let (heavy, light) = (tenant(cluster, "heavy").await?, tenant(cluster, "light").await?);
    let (peak, flood) = args.flood.prepare(args.seconds, &heavy).await?;
    let light = Load::new(
        light,
        Options { rate: Some((peak * args.light).ceil()), ..args.flood.base(args.seconds) },
    )?;
    let alone = light.measure().await?;
    print("light, alone", &alone);
    let heavy = Load::new(heavy, flood)?;
    // On a thread of its own, so that the light tenant's requests do not wait for the generator.
    let flood = tokio::task::spawn_blocking(move || {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(heavy.measure())
    });
    let beside = light.measure().await?;
    print("light, beside the heavy tenant", &beside);
    let heavy = flood.await??;
    print("heavy", &heavy);
    println!("both together were served at {:.2} of the peak", (heavy.per_second + beside.per_second) / peak);
    println!(
        "the light tenant's p99 grew by a factor of {:.2}",
        beside.all.p99_us as f64 / alone.all.p99_us as f64
    );
    Ok(())
}

async fn tenant(cluster: &LocalCluster, name: &str) -> Result<Service> {
    let admin =
        Client::builder().router(cluster.router_url()).deadline(Duration::from_secs(30)).build()?.admin();
    let created = admin.create_token(&TokenRequest::new(name, ["read", "write"])).await?;
    let service = Service::borough(&[cluster.router_url()], "users");
    service.and_then(|service| service.with_token(created.token.reveal())).map_err(|fault| anyhow!(fault))
}

fn print(who: &str, report: &Report) {
    let [p50, p99] = [report.all.p50_us, report.all.p99_us].map(|micros| micros as f64 / 1e3);
    println!(
        "{who}: {:.0} requests/s, p50 {p50:.1} ms, p99 {p99:.1} ms, {} refused, {} failed in all",
        report.per_second,
        report.refusals.requests,
        report.failed()
    );
}
