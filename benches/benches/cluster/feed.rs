//! The change feed: the CPU cost of recording, the catch-up rate, and the time from a write to its event.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use borough::local_cluster::LocalCluster;
use borough_benches::options::Options;
use hdrhistogram::Histogram;
use serde_json::json;

use crate::Usage;
use crate::transactions::{load, measure, median, put};

/// Every document contains this once, and nothing else in a stream does.
const MARK: u8 = b'@';

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Duration of each CPU measurement, in seconds.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    #[arg(long, default_value_t = 64)]
    connections: usize,
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
    /// Writes whose events are timed, one at a time.
    #[arg(long, default_value_t = 1000)]
    samples: u64,
}

pub async fn run(cluster: &LocalCluster, args: &Args) -> Result<()> {
    let client = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(120)).build()?;
    let (base, options) = (cluster.router_url(), json!({"changes": {"images": "after"}}));
    client
        .put(format!("{base}/admin/v1/collections/recorded"))
        .json(&options)
        .send()
        .await?
        .error_for_status()?;
    let written = cost(cluster, args).await?;

    let watch = |query: &str| {
        client.get(format!("{base}/v1/recorded:watch?{query}")).header("accept", "text/event-stream").send()
    };
    let started = Instant::now();
    receive(&mut watch("from=oldest&pageSize=1000").await?.error_for_status()?, written).await?;
    println!(
        "catch-up: {:.0} events/s over {written} events",
        written as f64 / started.elapsed().as_secs_f64()
    );

    let mut stream = watch("from=now").await?.error_for_status()?;
    let (mut from_send, mut from_response) = (Histogram::<u64>::new(3)?, Histogram::<u64>::new(3)?);
    let document = json!({"email": "a@example.com", "text": "x".repeat(260)});
    for id in 0..args.samples {
        let sent = Instant::now();
        let write = async {
            client
                .put(format!("{base}/v1/recorded/{id}"))
                .json(&document)
                .send()
                .await?
                .error_for_status()?;
            Ok(Instant::now())
        };
        let (answered, received) = tokio::try_join!(write, receive(&mut stream, 1))?;
        from_send.record((received - sent).as_micros() as u64)?;
        from_response.record(received.saturating_duration_since(answered).as_micros() as u64)?;
    }
    for (name, micros) in [("sent", from_send), ("acknowledged", from_response)] {
        let [p50, p99] = [0.5, 0.99].map(|quantile| micros.value_at_quantile(quantile) as f64 / 1e3);
        println!("write {name} to event: p50 {p50:.2} ms, p99 {p99:.2} ms");
    }
    Ok(())
}

/// Alternates between a plain and a recorded collection. Returns the number of recorded writes.
async fn cost(cluster: &LocalCluster, args: &Args) -> Result<u64> {
    let Args { seconds, rounds, connections, keys, .. } = *args;
    let options = Options { seconds, connections, keys, warm_up: 0.0, ..Options::default() };
    let puts =
        |name: &str| load(cluster, &put(&format!("/v1/{name}/{{key}}"), "{key}@example.com"), &options);
    let round = async |name: &str| {
        let before = Usage::of(cluster)?;
        let requests = measure(puts(name)?).await?.requests;
        let spent = Usage::of(cluster)?.since(&before);
        anyhow::Ok(((spent.nodes() + spent.router()) * 1e6 / requests as f64, requests))
    };
    puts("users")?.preload().await?;
    puts("recorded")?.preload().await?;
    let (mut pairs, mut written) = (Vec::new(), keys);
    for _ in 0..rounds {
        let ((plain, _), (recorded, requests)) = (round("users").await?, round("recorded").await?);
        pairs.push((plain, recorded));
        written += requests;
    }
    println!(
        "CPU per PUT, medians of {rounds} rounds: {:.1} µs plain, {:.1} µs recorded ({:+.0}%)",
        median(pairs.iter().map(|pair| pair.0)),
        median(pairs.iter().map(|pair| pair.1)),
        median(pairs.iter().map(|pair| (pair.1 / pair.0 - 1.0) * 100.0)),
    );
    Ok(written)
}

/// Returns when the last of `events` arrived.
async fn receive(stream: &mut reqwest::Response, mut events: u64) -> Result<Instant> {
    while events > 0 {
        let chunk = stream.chunk().await?.context("the stream ended")?;
        events = events.saturating_sub(chunk.iter().filter(|&&byte| byte == MARK).count() as u64);
    }
    Ok(Instant::now())
}
