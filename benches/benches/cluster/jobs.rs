//! Delayed jobs: the time from when a job is due until a waiting worker has it, while many others wait.

use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use borough_launch::local_cluster::LocalCluster;
use borough_proto::cluster::token::now_ms;
use borough_proto::rest::http_api::{format_time, parse_time};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hdrhistogram::Histogram;
use reqwest::RequestBuilder;
use serde_json::{Value, json};

const BATCH: u64 = 100;
const CONNECTIONS: usize = 16;
/// A timed job is written this long before it is due.
const AHEAD_MS: u64 = 2000;
const DAY_MS: u64 = 86_400_000;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Jobs that are due tomorrow, and wait throughout.
    #[arg(long, default_value_t = 1_000_000)]
    waiting: u64,
    /// Jobs whose delivery is timed.
    #[arg(long, default_value_t = 3000)]
    samples: u64,
    /// Timed jobs per second.
    #[arg(long, default_value_t = 100.0)]
    rate: f64,
}

struct Api {
    client: reqwest::Client,
    base: String,
}

impl Api {
    async fn put(&self, path: &str, body: Value) -> Result<Value> {
        send(self.client.put(format!("{}{path}", self.base)).json(&body)).await
    }

    async fn post(&self, method: &str, body: Value) -> Result<Vec<Value>> {
        let answer = send(self.client.post(format!("{}/v1/jobs:{method}", self.base)).json(&body)).await?;
        answer.get("items").and_then(Value::as_array).cloned().context("a response has no items")
    }

    /// Defines the subscription, and returns how many of its jobs wait.
    async fn subscribe(&self) -> Result<u64> {
        let shown = self
            .put("/admin/v1/subscriptions/jobs", json!({"collection": "jobs", "notBefore": "runAt"}))
            .await?;
        shown.pointer("/backlog/waiting").and_then(Value::as_u64).context("the backlog has no waiting jobs")
    }
}

async fn send(request: RequestBuilder) -> Result<Value> {
    let response = request.send().await?;
    let (status, text) = (response.status(), response.text().await?);
    ensure!(status.is_success(), "{status}: {text}");
    Ok(serde_json::from_str(&text).unwrap_or_default())
}

pub async fn run(cluster: &LocalCluster, args: &Args) -> Result<()> {
    let client = crate::http().timeout(Duration::from_secs(120)).build()?;
    let api = &Api { client, base: cluster.router_url() };
    api.put("/admin/v1/collections/jobs", json!({})).await?;
    api.subscribe().await?;
    let started = Instant::now();
    let batches = stream::iter(0..args.waiting.div_ceil(BATCH)).map(|batch| fill(api, batch, args.waiting));
    batches.buffer_unordered(CONNECTIONS).try_collect::<()>().await?;
    let waiting = api.subscribe().await?;
    ensure!(waiting == args.waiting, "{waiting} of {} jobs are waiting", args.waiting);
    println!("{waiting} jobs wait, scheduled at {:.0}/s", waiting as f64 / started.elapsed().as_secs_f64());

    let (_, micros) = tokio::try_join!(Box::pin(schedule(api, args)), Box::pin(work(api, args.samples)))?;
    let [p50, p99, max] = [0.5, 0.99, 1.0].map(|quantile| micros.value_at_quantile(quantile) as f64 / 1e3);
    println!("due to delivered, {} jobs: p50 {p50:.1} ms, p99 {p99:.1} ms, max {max:.1} ms", micros.len());
    Ok(())
}

async fn fill(api: &Api, batch: u64, total: u64) -> Result<()> {
    let put = |n: u64| {
        // Not in the order of their writes.
        let due = format_time(now_ms() + DAY_MS + n * 7919 % DAY_MS);
        json!({"put": {"id": format!("waiting-{n}"), "document": {"runAt": due}}})
    };
    let writes: Vec<_> = (batch * BATCH..total.min((batch + 1) * BATCH)).map(put).collect();
    let is_stored =
        |item: &Value| item.get("status").and_then(Value::as_u64).is_some_and(|status| status < 300);
    let mut failure = None;
    for _ in 0..20 {
        match api.post("batchWrite", json!({"writes": writes})).await {
            Ok(items) if items.iter().all(is_stored) => return Ok(()),
            other => failure = Some(other),
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    anyhow::bail!("a batch of jobs keeps failing: {failure:?}")
}

async fn schedule(api: &Api, args: &Args) -> Result<()> {
    let mut ticks = tokio::time::interval(Duration::try_from_secs_f64(1.0 / args.rate).context("--rate")?);
    for n in 0..args.samples {
        ticks.tick().await;
        api.put(&format!("/v1/jobs/timed-{n}"), json!({"runAt": format_time(now_ms() + AHEAD_MS)})).await?;
    }
    Ok(())
}

/// One worker, which acknowledges while it waits for more. Returns how late the jobs were, in microseconds.
async fn work(api: &Api, samples: u64) -> Result<Histogram<u64>> {
    let (mut micros, mut done) = (Histogram::<u64>::new(3)?, Vec::<Value>::new());
    while micros.len() < samples {
        let pull = async {
            let items = api.post("pull", json!({"subscription": "jobs", "max": 100, "wait": "30s"})).await?;
            anyhow::Ok((items, SystemTime::now()))
        };
        let acknowledge = api.post("acknowledge", json!({"subscription": "jobs", "ackIds": done}));
        let ((items, received), _) = tokio::try_join!(pull, acknowledge)?;
        ensure!(!items.is_empty(), "only {} of {samples} jobs arrived", micros.len());
        for item in &items {
            let due_ms =
                item.pointer("/event/data/document/runAt").and_then(Value::as_str).and_then(parse_time);
            let due = SystemTime::UNIX_EPOCH + Duration::from_millis(due_ms.context("a job has no time")?);
            micros.record(received.duration_since(due).context("a job was early")?.as_micros() as u64)?;
        }
        done = items.iter().filter_map(|item| item.get("ackId")).cloned().collect();
    }
    Ok(micros)
}
