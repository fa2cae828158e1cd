//! More documents than the cache holds.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::num::NonZeroUsize;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use borough::local_cluster::{LocalCluster, Server};
use borough_benches::mix::{Kind, Mix};
use borough_benches::options::Options;
use borough_benches::report::Report;
use borough_benches::zipf::Zipf;
use lru::LruCache;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::{READY_WITHIN, Usage, on};

/// The hit ratio of caches that hold everything; what they have not yet is little.
const ALL_CACHED: f64 = 0.99;
/// Documents in a request that asks for all of them in turn, and how many ask.
const BATCH: u64 = 100;
const READERS: u64 = 16;

/// Imports the documents, reads them with all in the cache and with a part, writes, and kills each node.
///
/// # Errors
/// When a step fails.
pub async fn run(cluster: &mut LocalCluster, binary: &Path, load: Options, cache_bytes: u64) -> Result<()> {
    let (bytes, _) = import(cluster, binary, &load).await?;
    Usage::of(cluster)?.print_memory("after the import");
    disk(cluster, bytes)?;
    read_each(cluster, load.keys).await?;
    Usage::of(cluster)?.print_memory("after each document was read");
    let all = read(cluster, &load, 1, "fully cached").await?;
    ensure!(
        all.hit_ratio > ALL_CACHED,
        "the documents do not fit in the caches: use fewer documents or larger caches"
    );
    Usage::of(cluster)?.print_memory("after reads");
    for number in 1..=cluster.nodes.len() {
        let node = cluster.nodes.get_mut(&number).context("no such node")?;
        node.args.push(format!("--set=cache-bytes={cache_bytes}"));
        node.shut_down().await;
        node.start().await?;
        cluster.wait_ready(READY_WITHIN).await?;
    }
    even_leaders(cluster).await?;
    let part = read(cluster, &load, 2, "partly cached").await?;
    println!(
        "p99 is {:.2} times the fully cached p99",
        part.report.all.p99_us as f64 / all.report.all.p99_us.max(1) as f64
    );
    Usage::of(cluster)?.print_memory("after reads with a small cache");
    disk(cluster, bytes)?;
    // So that there is something to recover: the engines lack what the log has.
    let writes = Options { mix: Mix::only(Kind::Put), zipf: 0.0, warm_up: 0.0, ..load };
    let report = on(cluster, &writes)?.measure().await?;
    ensure!(report.failed() == 0, "requests failed:\n{report}");
    println!("{} documents rewritten, {:.0}/s", report.all.requests, report.all.per_second);
    for number in 1..=cluster.nodes.len() {
        let node = cluster.nodes.get_mut(&number).context("no such node")?;
        node.process.take().context("the node is not running")?.kill()?;
        let begin = Instant::now();
        node.start().await?;
        ready(node).await?;
        println!(
            "{} was ready {:.2} s after restarting from kill -9",
            node.name(),
            begin.elapsed().as_secs_f64()
        );
        cluster.wait_ready(READY_WITHIN).await?;
    }
    Ok(())
}

/// Runs `borough import`. Returns the bytes of the documents and the seconds it took.
pub async fn import(cluster: &LocalCluster, binary: &Path, load: &Options) -> Result<(u64, f64)> {
    import_from(cluster, binary, load, 0).await
}

/// Like [`import`], without the documents before number `first`.
pub async fn import_from(
    cluster: &LocalCluster,
    binary: &Path,
    load: &Options,
    first: u64,
) -> Result<(u64, f64)> {
    let count = load.keys - first;
    let path = cluster.data_dir().join("documents.ndjson");
    let mut file = BufWriter::new(File::create(&path).context("make the file to import")?);
    let mut bytes = 0;
    for number in first..load.keys {
        let head = format!(r#"{{"id":"load-{number}","n":{number},"text":""#);
        let rest = load.value_bytes.saturating_sub(head.len() + 2);
        // Hardly two are alike, so nothing is won by compressing them.
        let mut text = String::with_capacity(rest);
        let mut state = number;
        while text.len() < rest {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            text.push_str(&format!("{:016x}", state ^ (state >> 29)));
        }
        text.truncate(rest);
        let line = format!("{head}{text}\"}}\n");
        bytes += line.len() as u64 - 1;
        file.write_all(line.as_bytes())?;
    }
    file.into_inner().context("write the file to import")?;
    let before = Usage::of(cluster)?;
    let begin = Instant::now();
    let status = tokio::process::Command::new(binary)
        .args(["import", "users"])
        .arg(&path)
        .args(["--id", "id", "--router", &cluster.router_url()])
        .stdout(std::process::Stdio::null())
        .status();
    ensure!(status.await.context("run borough import")?.success(), "the import failed");
    let seconds = begin.elapsed().as_secs_f64();
    let spent = Usage::of(cluster)?.since(&before);
    println!(
        "import: {count} documents of {} bytes in {seconds:.1} s, {:.0}/s; {:.1} µs of processor time in all servers for each",
        load.value_bytes,
        count as f64 / seconds,
        (spent.nodes() + spent.router()) * 1e6 / count as f64,
    );
    std::fs::remove_file(&path).context("remove the file that was imported")?;
    Ok((bytes, seconds))
}

/// Asks for each document once, so that the nodes that answer keep it.
async fn read_each(cluster: &LocalCluster, keys: u64) -> Result<()> {
    let url = format!("{}/v1/users:batchGet", cluster.router_url());
    let client = reqwest::Client::new();
    let mut readers = JoinSet::new();
    for reader in 0..READERS {
        let (url, client) = (url.clone(), client.clone());
        readers.spawn(async move {
            for first in (reader * BATCH..keys).step_by((READERS * BATCH) as usize) {
                let ids: Vec<String> =
                    (first..keys.min(first + BATCH)).map(|key| format!("load-{key}")).collect();
                let answer = client.post(&url).json(&serde_json::json!({ "ids": ids })).send().await?;
                answer.error_for_status()?.bytes().await?;
            }
            Ok::<_, anyhow::Error>(())
        });
    }
    while let Some(done) = readers.join_next().await {
        done.context("a reader's task")??;
    }
    Ok(())
}

/// What was measured of reads.
struct Reads {
    report: Report,
    hit_ratio: f64,
}

/// Fills the caches, then measures a load; its keys are drawn apart from those before, from `seed`.
async fn read(cluster: &LocalCluster, load: &Options, seed: u64, what: &str) -> Result<Reads> {
    let asked = warm(cluster, load, seed).await?;
    let before = Cached::of(cluster).await?;
    let report = on(cluster, &Options { warm_up: 0.0, seed, ..load.clone() })?.measure().await?;
    let after = Cached::of(cluster).await?;
    ensure!(report.failed() == 0, "requests failed:\n{report}");
    let (hits, misses) = (after.hits - before.hits, after.misses - before.misses);
    println!(
        "{what}: {:.0} reads/s, p50 {:.2} ms, p99 {:.2} ms",
        report.all.per_second,
        report.all.p50_us as f64 / 1e3,
        report.all.p99_us as f64 / 1e3
    );
    let hit_ratio = hits / (hits + misses).max(1.0);
    println!(
        "  hit ratio {hit_ratio:.4}, {} entries and {:.1} MB in the caches of all nodes; an LRU of as many entries: {:.4}",
        after.entries,
        after.bytes / 1e6,
        lru(load, after.entries as usize, asked, report.all.requests)?,
    );
    Ok(Reads { report, hit_ratio })
}

/// Asks for as many documents as there are, drawn like those of `load`: a cache's hit ratio depends on how many it was asked for,
/// and in a given time a slow machine asks for few. Returns how many it were.
async fn warm(cluster: &LocalCluster, load: &Options, seed: u64) -> Result<u64> {
    const SLICE_SECONDS: f64 = 1.0;
    let batches = Options {
        mix: Mix::only(Kind::BatchGet),
        batch: BATCH as usize,
        seconds: SLICE_SECONDS,
        warm_up: 0.0,
        ..load.clone()
    };
    let mut asked = 0;
    for slice in 1.. {
        // Above those of all measurements, so that no slice asks for what another one does.
        let slice = Options { seed: (seed << 32) + slice, ..batches.clone() };
        let report = on(cluster, &slice)?.measure().await?;
        ensure!(report.failed() == 0 && report.all.requests > 0, "the caches cannot be filled:\n{report}");
        asked += report.all.requests * BATCH;
        if asked >= load.keys {
            break;
        }
    }
    Ok(asked)
}

/// The hit ratio of one LRU of so many entries, for as many reads after as many that do not count.
fn lru(load: &Options, entries: usize, before: u64, counted: u64) -> Result<f64> {
    let keys = Zipf::new(load.keys, load.zipf).map_err(anyhow::Error::msg)?;
    let mut cache = LruCache::new(NonZeroUsize::new(entries).context("the caches are empty")?);
    let mut random = StdRng::seed_from_u64(1);
    let mut hits = 0_u64;
    for access in 0..before + counted {
        let key = keys.sample(&mut random);
        let hit = cache.get(&key).is_some();
        if !hit {
            cache.put(key, ());
        }
        hits += u64::from(hit && access >= before);
    }
    Ok(hits as f64 / counted.max(1) as f64)
}

/// What the nodes' metrics say of their caches, together.
#[derive(Debug, Default)]
struct Cached {
    hits: f64,
    misses: f64,
    entries: f64,
    bytes: f64,
}

impl Cached {
    async fn of(cluster: &LocalCluster) -> Result<Self> {
        let mut all = Self::default();
        for node in cluster.nodes.values() {
            let page = page(node, "metrics").await?.1;
            let value = |name: &str| {
                let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
                line.and_then(|value| value.trim().parse::<f64>().ok()).with_context(|| format!("no {name}"))
            };
            all.hits += value("borough_cache_hits_total")?;
            all.misses += value("borough_cache_misses_total")?;
            all.entries += value("borough_cache_entries")?;
            all.bytes += value("borough_cache_bytes")?;
        }
        Ok(all)
    }
}

/// A histogram summed over all nodes: cumulative counts by upper bound in microseconds.
pub async fn histogram(cluster: &LocalCluster, name: &str) -> Result<BTreeMap<u64, u64>> {
    let (prefix, mut counts) = (format!("{name}_bucket{{le=\""), BTreeMap::new());
    for node in cluster.nodes.values() {
        let (_, page) = page(node, "metrics").await?;
        for (bound, count) in page.lines().filter_map(|line| line.strip_prefix(&prefix)?.split_once("\"} ")) {
            *counts.entry((bound.parse::<f64>()? * 1e6) as u64).or_default() += count.parse::<u64>()?;
        }
    }
    Ok(counts)
}

pub async fn page(node: &Server, path: &str) -> Result<(bool, String)> {
    let answer = reqwest::get(format!("http://{}/{path}", node.admin)).await?;
    Ok((answer.status().is_success(), answer.text().await?))
}

/// Waits until leaderships are spread again after restarts: a node's cache serves the shards that it leads.
pub async fn even_leaders(cluster: &LocalCluster) -> Result<()> {
    let begin = Instant::now();
    loop {
        let leaders: Vec<_> = cluster.status().await?.nodes.iter().map(|node| node.leaders).collect();
        if leaders.iter().max().zip(leaders.iter().min()).is_some_and(|(most, least)| most - least <= 1) {
            return Ok(());
        }
        ensure!(begin.elapsed() < READY_WITHIN, "leaders stay uneven: {leaders:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn ready(node: &Server) -> Result<()> {
    let begin = Instant::now();
    while !page(node, "readyz").await.is_ok_and(|(ready, _)| ready) {
        ensure!(begin.elapsed() < READY_WITHIN, "{} is not ready", node.name());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

fn disk(cluster: &LocalCluster, documents: u64) -> Result<()> {
    for node in cluster.nodes.values() {
        let bytes = taken(&node.data_dir)?;
        println!(
            "{} takes {:.0} MB on disk, {:.2} times the documents",
            node.name(),
            bytes as f64 / 1e6,
            bytes as f64 / documents as f64
        );
    }
    Ok(())
}

/// Bytes that all files under `dir` take.
fn taken(dir: &Path) -> Result<u64> {
    use std::os::unix::fs::MetadataExt as _;
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir).with_context(|| format!("read {}", dir.display()))? {
        let entry = entry?;
        // A running node renames and removes files.
        let Ok(meta) = entry.metadata() else { continue };
        bytes += if meta.is_dir() { taken(&entry.path())? } else { meta.blocks() * 512 };
    }
    Ok(bytes)
}
