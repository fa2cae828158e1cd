//! Loads made from request templates, and their comparison.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use borough_benches::load::Load;
use borough_benches::mix::{Kind, Mix};
use borough_benches::options::Options;
use borough_benches::report::Latency;
use borough_benches::service::Service;
use borough_launch::local_cluster::LocalCluster;
use serde_json::{Value, json};

use crate::Usage;

const BUILD_LIMIT: Duration = Duration::from_secs(600);

pub fn request(method: &str, path: &str, body: &Value) -> Value {
    json!({"method": method, "path": path, "headers": {"Content-Type": "application/json"}, "body": body})
}

/// Writes a document of about 300 bytes.
pub fn put(path: &str, email: &str) -> Value {
    request("PUT", path, &json!({"email": email, "visit": "{random}", "text": "x".repeat(240)}))
}

/// A load of one request template.
pub fn load(cluster: &LocalCluster, request: &Value, options: &Options) -> Result<Load> {
    let service = Service::described(&[cluster.router_url()], &json!({"put": request}).to_string());
    // A repeated seed would overwrite the documents that a load is meant to create.
    let options = Options { mix: Mix::only(Kind::Put), seed: rand::random(), ..options.clone() };
    Load::new(service.map_err(|error| anyhow!(error))?, options)
}

async fn measure(load: Load) -> Result<Latency> {
    let report = load.measure().await?;
    ensure!(report.failed() == 0, "requests failed:\n{report}");
    Ok(report.all)
}

pub fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Creates an index and waits until it is ready.
pub async fn create_index(
    cluster: &LocalCluster,
    collection: &str,
    fields: &[Value],
    unique: bool,
) -> Result<()> {
    let url = format!("{}/admin/v1/collections/{collection}/indexes/bench", cluster.router_url());
    let (client, started) = (crate::http().build()?, Instant::now());
    client.put(&url).json(&json!({"fields": fields, "unique": unique})).send().await?.error_for_status()?;
    loop {
        let index: Value = client.get(&url).send().await?.json().await?;
        if index.get("state") == Some(&json!("ready")) {
            return Ok(());
        }
        ensure!(started.elapsed() < BUILD_LIMIT, "the index is still not ready: {index}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Runs the requests in turn and prints their cost relative to the first.
pub async fn compare(
    cluster: &LocalCluster,
    requests: &[(&str, Value)],
    options: &Options,
    rounds: usize,
) -> Result<()> {
    let mut samples = vec![Vec::new(); requests.len()];
    for _ in 0..rounds {
        for ((_, request), samples) in requests.iter().zip(&mut samples) {
            let single = Options { connections: 1, warm_up: 0.2, ..options.clone() };
            let p50_us = measure(load(cluster, request, &single)?).await?.p50_us as f64;
            let before = Usage::of(cluster)?;
            let busy = measure(load(cluster, request, options)?).await?;
            let spent = Usage::of(cluster)?.since(&before);
            let cpu_us = (spent.nodes() + spent.router()) * 1e6 / busy.requests as f64;
            samples.push((p50_us, cpu_us, busy.per_second));
        }
    }
    let mut baseline = None;
    for ((name, _), samples) in requests.iter().zip(samples) {
        let p50 = median(samples.iter().map(|sample| sample.0));
        let cpu = median(samples.iter().map(|sample| sample.1));
        let rate = median(samples.iter().map(|sample| sample.2));
        let (base_p50, base_cpu) = *baseline.get_or_insert((p50, cpu));
        let (p50_ratio, cpu_ratio) = (p50 / base_p50, cpu / base_cpu);
        println!(
            "{name:27} p50 {p50:6.0} µs {p50_ratio:5.2} ×   CPU {cpu:7.1} µs {cpu_ratio:5.2} ×   {rate:6.0}/s"
        );
    }
    Ok(())
}
