//! What transactions and indexes cost, relative to a plain PUT or GET.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use borough::local_cluster::LocalCluster;
use borough_benches::load::Load;
use borough_benches::mix::{Kind, Mix};
use borough_benches::options::Options;
use borough_benches::report::Latency;
use borough_benches::service::Service;
use serde_json::{Value, json};

use crate::{SLICE, SLICES_BEFORE, Usage, large, on};

const BUILD_LIMIT: Duration = Duration::from_secs(600);

#[derive(Debug, clap::Args)]
pub struct CostArgs {
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    #[arg(long, default_value_t = 64)]
    connections: usize,
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
    /// Reads and transfers per second when both run together.
    #[arg(long, default_value_t = 1000.0)]
    rate: f64,
}

#[derive(Debug, clap::Args)]
pub struct BuildArgs {
    #[arg(long, default_value_t = 1_000_000)]
    documents: u64,
    /// Build a unique index.
    #[arg(long)]
    unique: bool,
    /// Requests per second of the steady load, half GET and half PUT.
    #[arg(long, default_value_t = 500.0)]
    rate: f64,
}

pub fn request(method: &str, path: &str, body: &Value) -> Value {
    json!({"method": method, "path": path, "headers": {"Content-Type": "application/json"}, "body": body})
}

/// Writes a document of about 300 bytes.
pub fn put(path: &str, email: &str) -> Value {
    request("PUT", path, &json!({"email": email, "visit": "{random}", "text": "x".repeat(240)}))
}

fn get(path: &str) -> Value {
    json!({"method": "GET", "path": path, "expect": "\"text\""})
}

fn transfer(from: &str, to: &str) -> Value {
    let add = |id: &str, amount: i32| json!({"collection": "users", "id": id, "add": {"balance": amount}});
    request("POST", "/v1:transact", &json!({"ops": [add(from, -1), add(to, 1)]}))
}

/// A load of one request template.
pub fn load(cluster: &LocalCluster, request: &Value, options: &Options) -> Result<Load> {
    let service = Service::described(&[cluster.router_url()], &json!({"put": request}).to_string());
    // A repeated seed would overwrite the documents that a load is meant to create.
    let options = Options { mix: Mix::only(Kind::Put), seed: rand::random(), ..options.clone() };
    Load::new(service.map_err(|error| anyhow!(error))?, options)
}

pub async fn measure(load: Load) -> Result<Latency> {
    let report = load.measure().await?;
    ensure!(report.failed() == 0, "requests failed:\n{report}");
    Ok(report.all)
}

pub fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Creates an index and returns how long it took to become ready.
pub async fn create_index(
    cluster: &LocalCluster,
    collection: &str,
    fields: &[Value],
    unique: bool,
) -> Result<Duration> {
    let url = format!("{}/admin/v1/collections/{collection}/indexes/bench", cluster.router_url());
    let (client, started) = (reqwest::Client::new(), Instant::now());
    client.put(&url).json(&json!({"fields": fields, "unique": unique})).send().await?.error_for_status()?;
    loop {
        let index: Value = client.get(&url).send().await?.json().await?;
        if index.get("state") == Some(&json!("ready")) {
            return Ok(started.elapsed());
        }
        ensure!(started.elapsed() < BUILD_LIMIT, "the index is still not ready: {index}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn prepare(cluster: &LocalCluster, options: &Options) -> Result<()> {
    for (collection, unique) in [("plain", false), ("unique", true)] {
        let url = format!("{}/admin/v1/collections/{collection}", cluster.router_url());
        reqwest::Client::new().put(url).json(&json!({})).send().await?.error_for_status()?;
        create_index(cluster, collection, &[json!({"field": "email"})], unique).await?;
    }
    for prefix in ["users/", "users/from-", "users/to-", "plain/", "unique/"] {
        load(cluster, &put(&format!("/v1/{prefix}{{key}}"), "{key}"), options)?.preload().await?;
    }
    load(cluster, &put("/v1/plain/changing-{key}", "{random}"), options)?.preload().await.map(drop)
}

/// Measures each kind of request, then a hot document, then reads beside transfers.
pub async fn run(cluster: &LocalCluster, args: &CostArgs) -> Result<()> {
    let CostArgs { seconds, rounds, connections, keys, rate } = *args;
    let options = &Options { seconds, connections, keys, warm_up: 0.0, ..Options::default() };
    prepare(cluster, options).await?;
    let (read, transfers) = (get("/v1/users/{key}"), transfer("from-{key}", "to-{key}"));
    println!("medians of {rounds} rounds: p50 with 1 connection, CPU and rate with {connections}");
    let writes = [
        ("PUT", put("/v1/users/{key}", "{key}")),
        ("two-shard transfer", transfers.clone()),
        ("create, unique index", put("/v1/unique/{key}-{random}", "{key}-{random}")),
        ("PUT, unique value kept", put("/v1/unique/{key}", "{key}")),
        ("PUT, indexed value changed", put("/v1/plain/changing-{key}", "{random}")),
    ];
    compare(cluster, &writes, options, rounds).await?;
    let reads = [
        ("GET", read.clone()),
        ("lookup, unique index", get("/v1/unique?email={key}")),
        ("lookup, plain index", get("/v1/plain?email={key}")),
    ];
    compare(cluster, &reads, options, rounds).await?;

    let longer = Options { seconds: options.seconds * 5.0, ..options.clone() };
    let hot = "from-load-0";
    for (position, request) in [("first", transfer(hot, "to-{key}")), ("second", transfer("to-{key}", hot))] {
        let Latency { per_second, max_us, .. } = measure(load(cluster, &request, &longer)?).await?;
        println!(
            "hot document {position}: {per_second:.0} transactions/s, longest wait {} ms",
            max_us / 1000
        );
    }

    let paced = Options { rate: Some(rate), ..options.clone() };
    let mut p99 = Vec::new();
    for _ in 0..rounds {
        let reads = || load(cluster, &read, &paced).map(measure);
        let alone = reads()?.await?;
        let (beside, _) = tokio::try_join!(reads()?, measure(load(cluster, &transfers, &paced)?))?;
        p99.push((alone.p99_us as f64, beside.p99_us as f64));
    }
    let (alone, beside) = (median(p99.iter().map(|p99| p99.0)), median(p99.iter().map(|p99| p99.1)));
    println!("GET p99: {alone:.0} µs alone, {beside:.0} µs beside {rate} transfers/s on other documents");
    Ok(())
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

/// Imports and indexes documents, and compares slices of a steady load before and during the build.
pub async fn build_index(cluster: &LocalCluster, binary: &Path, args: &BuildArgs) -> Result<()> {
    let BuildArgs { documents: keys, unique, rate } = *args;
    let mix = "get=50,put=50".parse().map_err(|error| anyhow!("the mix: {error}"))?;
    let options = Options { seconds: SLICE, warm_up: 0.0, keys, rate: Some(rate), mix, ..Options::default() };
    large::import(cluster, binary, &options).await?;
    let slice = || on(cluster, &Options { seed: rand::random(), ..options.clone() }).map(measure);
    let (mut before, mut during) = (Vec::new(), Vec::new());
    for _ in 0..SLICES_BEFORE {
        before.push(slice()?.await?.p99_us as f64 / 1e3);
    }
    let fields = [json!({"field": "n", "type": "number"})];
    let mut build = Box::pin(create_index(cluster, "users", &fields, unique));
    let took = loop {
        tokio::select! {
            took = &mut build => break took?,
            latency = slice()? => during.push(latency?.p99_us as f64 / 1e3),
        }
    };
    println!("indexed {} documents in {took:.1?} (unique: {unique})", options.keys);
    for (when, p99) in [("before", before), ("during", during)] {
        let worst = p99.iter().copied().fold(f64::NAN, f64::max);
        println!(
            "{when}: p99 {:.2} ms in the median second, {worst:.2} ms in the worst",
            median(p99.into_iter())
        );
    }
    Ok(())
}
