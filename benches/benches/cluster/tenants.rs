//! A light tenant beside one that overloads the cluster. Each has a token of its own.

use std::time::Duration;

use anyhow::{Result, anyhow};
use borough::local_cluster::LocalCluster;
use borough_benches::load::Load;
use borough_benches::options::Options;
use borough_benches::report::Report;
use borough_benches::service::Service;
use borough_client::Client;
use borough_proto::http_api::TokenRequest;

use super::overload::Flood;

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

/// Finds the peak rate, and then measures the light tenant without and with the heavy one.
pub async fn run(cluster: &LocalCluster, args: &Args) -> Result<()> {
    let (heavy, light) = (tenant(cluster, "heavy").await?, tenant(cluster, "light").await?);
    let (peak, flood) = args.flood.prepare(args.seconds, |options| Load::new(heavy.clone(), options)).await?;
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
    print("heavy", &flood.await??);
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
