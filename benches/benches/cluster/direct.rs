//! The client crate through the router and without idempotency keys, beside the same crate straight to the nodes or
//! with keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use borough::local_cluster::LocalCluster;
use borough_client::{Client, Collection};
use hdrhistogram::Histogram;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::Usage;

/// What is put on the cluster by each of the two.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    pub time: Duration,
    pub rounds: usize,
    pub callers: usize,
    pub keys: u64,
    pub value_bytes: usize,
}

#[derive(Debug, Serialize, Deserialize)]
struct Document {
    text: String,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Get,
    Put,
}

/// Both ways in turns, and a line for each.
///
/// # Errors
/// When a call fails.
pub async fn run(cluster: &LocalCluster, load: Load, keyed: bool) -> Result<()> {
    let router = Client::builder().router(cluster.router_url()).idempotency_keys(false).build()?;
    let nodes = cluster.nodes.values().map(|node| node.addr.clone());
    let (other, client, kinds) = if keyed {
        ("keyed", Client::builder().router(cluster.router_url()), &[Kind::Put][..])
    } else {
        ("direct", Client::builder().direct(nodes), &[Kind::Get, Kind::Put][..])
    };
    let ways = [("router", router), (other, client.build()?)];
    for (_, client) in &ways {
        put_all(client, load).await?;
    }
    for &kind in kinds {
        let mut rates = [Vec::new(), Vec::new()];
        for round in 1..=load.rounds {
            for ((way, client), rates) in ways.iter().zip(&mut rates) {
                let before = Usage::of(cluster)?;
                let (calls, elapsed, latency) = measure(client, load, kind).await?;
                let spent = Usage::of(cluster)?.since(&before);
                let rate = calls as f64 / elapsed.as_secs_f64();
                rates.push(rate);
                println!(
                    "{kind:?} {way} {round}: {rate:.0}/s, p50 {:.2} ms, p99 {:.2} ms, processor time: nodes {:.1} µs, router {:.1} µs",
                    latency.value_at_quantile(0.5) as f64 / 1e3,
                    latency.value_at_quantile(0.99) as f64 / 1e3,
                    spent.nodes() * 1e6 / calls.max(1) as f64,
                    spent.router() * 1e6 / calls.max(1) as f64,
                );
            }
        }
        let [router, direct] = rates.map(median);
        println!(
            "{kind:?}: medians {router:.0} and {direct:.0}/s, {other} is {:.2} times the router",
            direct / router
        );
    }
    Ok(())
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let of = |index: usize| values.get(index).copied().unwrap_or_default();
    f64::midpoint(of(values.len().saturating_sub(1) / 2), of(values.len() / 2))
}

fn document(load: Load) -> Document {
    Document { text: "x".repeat(load.value_bytes.saturating_sub(r#"{"text":""}"#.len())) }
}

fn id(number: u64) -> String {
    format!("direct-{number}")
}

async fn put_all(client: &Client, load: Load) -> Result<()> {
    let next = Arc::new(AtomicU64::new(0));
    let mut callers = JoinSet::new();
    for _ in 0..load.callers {
        let (users, next) = (client.collection::<Document>("users"), Arc::clone(&next));
        callers.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= load.keys {
                    return anyhow::Ok(());
                }
                users.put(id(number), &document(load)).await?;
            }
        });
    }
    callers.join_all().await.into_iter().collect()
}

/// Calls, how long they took together, and each of them in µs.
async fn measure(client: &Client, load: Load, kind: Kind) -> Result<(u64, Duration, Histogram<u64>)> {
    let (over, begin) = (Arc::new(AtomicBool::new(false)), Instant::now());
    let mut callers = JoinSet::new();
    for caller in 0..load.callers as u64 {
        let users = client.collection::<Document>("users");
        callers.spawn(call(users, load, kind, caller, Arc::clone(&over)));
    }
    tokio::time::sleep(load.time).await;
    over.store(true, Ordering::Relaxed);
    let mut latency = Histogram::new(3).context("make a histogram")?;
    for each in callers.join_all().await {
        latency.add(each?).context("add a histogram")?;
    }
    Ok((latency.len(), begin.elapsed(), latency))
}

async fn call(
    users: Collection<Document>,
    load: Load,
    kind: Kind,
    caller: u64,
    over: Arc<AtomicBool>,
) -> Result<Histogram<u64>> {
    let mut latency = Histogram::new(3).context("make a histogram")?;
    let document = document(load);
    let mut random = StdRng::seed_from_u64(caller);
    while !over.load(Ordering::Relaxed) {
        let number = random.random_range(0..load.keys.max(1));
        let sent = Instant::now();
        match kind {
            Kind::Get => {
                users.get(id(number)).await?.context("a document is missing")?;
            }
            Kind::Put => {
                users.put(id(number), &document).await?;
            }
        }
        let micros = u64::try_from(sent.elapsed().as_micros()).unwrap_or(u64::MAX);
        latency.record(micros).context("record a latency")?;
    }
    Ok(latency)
}
