//! Flipped bits in logs and engines: replicas are rebuilt where that is safe, and kept where it is not (I17).

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use borough_backup::{Point, Storage, read_documents};
use borough_proto::cluster::key::hash_id;
use borough_proto::health::conditions::Kind;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::replicas::compare;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Node, Options};
use jepsen_tests::wait::until;
use rand::distr::{Alphanumeric, SampleString as _};
use serde_json::json;

use crate::slow::remedies::{Operator, shown_everywhere};

mod long;
pub mod lost_files;

const DAMAGED: &str = "borough_replicas_damaged";
const FOUND: &str = "borough_damage_found_total";

/// A document with a value that no engine compresses.
pub struct Marked {
    path: String,
    value: String,
}

impl Marked {
    /// Writes it to all replicas, and another document after it, so that it is not in a log's tail.
    async fn write(cluster: &Cluster) -> Result<Self> {
        let text = |length| Alphanumeric.sample_string(&mut rand::rng(), length);
        let marked = Self { path: format!("/v1/users/{}", text(8)), value: text(64) };
        for (path, value) in [(marked.path.as_str(), marked.value.as_str()), ("/v1/users/later", "")] {
            let answer = cluster.http().put(path, &json!({"v": value})).send().await?;
            ensure!(answer.status < 300, "{path}: {}", answer.status);
            equal(cluster).await?;
        }
        Ok(marked)
    }

    async fn is_read(&self, cluster: &Cluster) -> Result<()> {
        let http = cluster.http();
        let found =
            until(HEAL_LIMIT, "the document", || async { http.get(&self.path).expect(200).await?.json() });
        check_eq!(found.await?.get("v"), Some(&json!(self.value)));
        Ok(())
    }

    /// Puts more before it than the node's next cache holds. Otherwise warming would find its damage first.
    async fn keep_cold(&self, cluster: &mut Cluster, node: u64) -> Result<()> {
        let hash = hash_id(self.path.trim_start_matches("/v1/users/"));
        let ids = (0_u64..).map(|number| format!("before-{hash}-{number}"));
        for id in ids.filter(|id| hash_id(id) < hash).take(24) {
            let large = json!({"v": "x".repeat(60_000)});
            cluster.http().put(&format!("/v1/users/{id}"), &large).expect(201).await?;
        }
        cluster.node_mut(node)?.args.push("--set=cache-bytes=1048576".to_owned());
        equal(cluster).await
    }

    /// Flips a bit of every stored copy in a part of the node's directory.
    fn flip(&self, node: &Node, part: &str) -> Result<()> {
        ensure!(flip(&node.data_dir.join(part), self.value.as_bytes())? > 0, "the {part} lacks the document");
        Ok(())
    }
}

/// Flips a bit of each place below `path` that holds `bytes`. Returns their number.
fn flip(path: &Path, bytes: &[u8]) -> Result<usize> {
    if path.is_dir() {
        return std::fs::read_dir(path)?.map(|entry| flip(&entry?.path(), bytes)).sum();
    }
    let Ok(content) = std::fs::read(path) else { return Ok(0) };
    let mut flips = 0;
    for at in places(&content, bytes) {
        let byte = content.get(at).context("no such byte")?;
        std::fs::File::options().write(true).open(path)?.write_all_at(&[byte ^ 1], at as u64)?;
        flips += 1;
    }
    Ok(flips)
}

fn places(content: &[u8], bytes: &[u8]) -> impl Iterator<Item = usize> {
    content.windows(bytes.len()).enumerate().filter(move |(_, window)| *window == bytes).map(|(at, _)| at)
}

fn options(engine: &str, nodes: usize) -> Options {
    let env = [("BOROUGH_ENGINE", engine), ("BOROUGH_LOG__SEGMENT_BYTES", "1048576")];
    let env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    Options { nodes, shards: 1, env, ..Options::default() }
}

async fn equal(cluster: &Cluster) -> Result<()> {
    let report = compare(cluster).await?;
    ensure!(report.is_valid() || cluster.nodes.len() == 1, "{report}");
    Ok(())
}

async fn reports(node: &Node, series: &str, wanted: impl Fn(f64) -> bool) -> Result<()> {
    until(HEAL_LIMIT, series, || async {
        let value = node.metric(series).await?;
        ensure!(value.is_some_and(&wanted), "{value:?} on {}", node.name());
        Ok(())
    })
    .await
}

/// Waits until the nodes have found damage, and until all replicas are whole and equal again.
async fn heals(cluster: &mut Cluster, nodes: &[u64]) -> Result<()> {
    for &id in nodes {
        let node = cluster.node_mut(id)?;
        reports(node, FOUND, |found| found > 0.0).await?;
        reports(node, DAMAGED, |damaged| damaged < 1.0).await?;
    }
    cluster.wait_whole(HEAL_LIMIT).await?;
    equal(cluster).await?;
    cluster.ends_are_explained()
}

async fn restart(node: &mut Node, scrub_period: &str) -> Result<()> {
    node.terminate().await?;
    node.args.retain(|arg| !arg.starts_with("--set=scrub-period="));
    node.args.push(format!("--set=scrub-period={scrub_period}"));
    node.launch().await
}

/// Restarts a node until the document is in the files that its engine does not read at a start.
async fn age(node: &mut Node, marked: &Marked, scrub_period: &str) -> Result<()> {
    restart(node, scrub_period).await?;
    let engine = node.data_dir.join("engine");
    until(HEAL_LIMIT, "the engine to store the document", || async { holds(&engine, &marked.value) }).await
}

fn holds(path: &Path, value: &str) -> Result<()> {
    let found = if path.is_dir() {
        std::fs::read_dir(path)?.flatten().any(|entry| holds(&entry.path(), value).is_ok())
    } else {
        path.extension().is_none_or(|extension| extension == "seg")
            && places(&std::fs::read(path)?, value.as_bytes()).next().is_some()
    };
    ensure!(found, "not in {}", path.display());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_heals_on_sled() -> Result<()> {
    let mut cluster = Cluster::start(options("sled", 3)).await?;
    let mut cases = Cases::new();
    cases.run("the scrub finds damage behind the caches", scrubbed(&mut cluster, "engine")).await;
    cases.run("the scrub finds a damaged log record", scrubbed(&mut cluster, "log")).await;
    cases.run("requests for a damaged document are answered", read(&mut cluster)).await;
    cases.run("two logs are damaged in different records", two_logs(&mut cluster)).await;
    cases.run("a log that cannot be opened is replaced", log_header(&mut cluster)).await;
    cases.run("a replica that the quorum needs keeps voting", needed(&mut cluster)).await;
    if cases.failed() {
        println!("{}", cluster.logs(60));
    }
    cases.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_heals_on_fjall() -> Result<()> {
    let mut cluster = Cluster::start(options("fjall", 3)).await?;
    let mut cases = Cases::new();
    cases.run("the scrub finds damage behind the caches", scrubbed(&mut cluster, "engine")).await;
    cases.run("a compaction meets damage", compacted(&mut cluster)).await;
    cases.run("without a quorum every copy is kept", two_log_headers(&mut cluster)).await;
    if cases.failed() {
        println!("{}", cluster.logs(60));
    }
    cases.finish()
}

async fn scrubbed(cluster: &mut Cluster, part: &str) -> Result<()> {
    let marked = Marked::write(cluster).await?;
    age(cluster.node_mut(1)?, &marked, "200ms").await?;
    // This reads the document into the caches.
    equal(cluster).await?;
    marked.flip(cluster.node_mut(1)?, part)?;
    heals(cluster, &[1]).await?;
    restart(cluster.node_mut(1)?, "0s").await?;
    cluster.wait_whole(HEAL_LIMIT).await?;
    marked.is_read(cluster).await
}

async fn compacted(cluster: &mut Cluster) -> Result<()> {
    let marked = Marked::write(cluster).await?;
    marked.keep_cold(cluster, 2).await?;
    age(cluster.node_mut(2)?, &marked, "0s").await?;
    let node = cluster.node_mut(2)?;
    node.terminate().await?;
    marked.flip(node, "engine")?;
    // Each purge of the log flushes a table, and eight of those are compacted.
    node.args.push("--set=log.purge-after-bytes=65536".to_owned());
    node.launch().await?;
    cluster.node_mut(2)?.args.pop();
    let (http, large) = (cluster.http(), json!({"v": "x".repeat(70_000)}));
    let node = &*cluster.node_mut(2)?;
    until(HEAL_LIMIT, "a compaction", || async {
        http.put("/v1/users/later", &large).expect(200).await?;
        ensure!(node.metric(FOUND).await? > Some(0.0), "no damage was found");
        Ok(())
    })
    .await?;
    heals(cluster, &[2]).await?;
    marked.is_read(cluster).await
}

async fn read(cluster: &mut Cluster) -> Result<()> {
    let marked = Marked::write(cluster).await?;
    marked.keep_cold(cluster, 2).await?;
    // A start reads the first and the last page.
    for number in 0..40 {
        for id in [format!("0-{number}"), format!("~-{number}")] {
            cluster.http().put(&format!("/v1/users/{id}"), &json!({})).expect(201).await?;
        }
    }
    age(cluster.node_mut(2)?, &marked, "0s").await?;
    // Stopped, so that no cache hides the damage.
    let node = cluster.node_mut(2)?;
    node.terminate().await?;
    marked.flip(node, "engine")?;
    node.launch().await?;
    cluster.wait_whole(HEAL_LIMIT).await?;
    let http = cluster.http();
    for _ in 0..30 {
        let answer = http.get(&marked.path).header("Cache-Control", "max-stale").expect(200).await?;
        check_eq!(answer.json()?.get("v"), Some(&json!(marked.value)));
    }
    // If no read has reached that replica, applying this meets the damage.
    http.patch(&marked.path, &json!({"patched": true})).expect(200).await?;
    heals(cluster, &[2]).await
}

async fn two_logs(cluster: &mut Cluster) -> Result<()> {
    let marked = [Marked::write(cluster).await?, Marked::write(cluster).await?];
    for (id, marked) in (2..).zip(&marked) {
        let node = cluster.node_mut(id)?;
        node.kill()?;
        marked.flip(node, "log")?;
    }
    for id in [2, 3] {
        let node = cluster.node_mut(id)?;
        node.launch().await?;
        let log = node.process()?.stderr();
        ensure!(log.contains("a replica is damaged") && log.contains(" at offset "), "{log}");
    }
    heals(cluster, &[2, 3]).await?;
    for marked in &marked {
        marked.is_read(cluster).await?;
    }
    Ok(())
}

/// Stops the node and damages a batch header in its log.
pub async fn break_log(node: &mut Node) -> Result<()> {
    node.terminate().await?;
    let mut segments: Vec<_> =
        std::fs::read_dir(node.data_dir.join("log"))?.flatten().map(|file| file.path()).collect();
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "seg"));
    // The first batch follows the segment's header.
    let file = std::fs::File::options().write(true).open(segments.iter().max().context("no segment")?)?;
    Ok(file.write_all_at(b"X", 64)?)
}

async fn log_header(cluster: &mut Cluster) -> Result<()> {
    let marked = Marked::write(cluster).await?;
    let node = cluster.node_mut(3)?;
    break_log(node).await?;
    node.launch().await?;
    let moved = node.data_dir.join("damaged-log-1");
    ensure!(moved.exists(), "the damaged log was not kept");
    heals(cluster, &[3]).await?;
    until(HEAL_LIMIT, "the damaged log to be deleted", || async {
        ensure!(!moved.exists(), "it is still there");
        Ok(())
    })
    .await?;
    marked.is_read(cluster).await
}

/// Kills a node that holds a document, and damages that document in the log of another. Returns the document and the
/// killed node.
pub async fn block_repair(cluster: &mut Cluster) -> Result<(Marked, u64)> {
    let marked = Marked::write(cluster).await?;
    let holders =
        cluster.nodes.iter().filter(|node| holds(&node.data_dir.join("log"), &marked.value).is_ok());
    let holders = holders.map(|node| Ok(node.identity()?.node)).collect::<Result<Vec<_>>>()?;
    let &[_, damaged, dead] = holders.as_slice() else { anyhow::bail!("it is on {holders:?}") };
    cluster.node_mut(dead)?.kill()?;
    let node = cluster.node_mut(damaged)?;
    node.kill()?;
    marked.flip(node, "log")?;
    node.launch().await?;
    // The record of the damage and the vote both survive a restart.
    restart(node, "0s").await?;
    reports(node, DAMAGED, |damaged| damaged > 0.0).await?;
    Ok((marked, dead))
}

async fn needed(cluster: &mut Cluster) -> Result<()> {
    let (marked, dead) = block_repair(cluster).await?;
    cluster.node_mut(dead)?.retired = true;
    marked.is_read(cluster).await?;
    let http = cluster.http();
    until(HEAL_LIMIT, "a write", || async { http.put("/v1/users/later", &json!({})).expect(200).await })
        .await?;
    let operator = Operator::at(http.base());
    let finding = operator.finds("needs that replica's vote").await?;
    shown_everywhere(cluster, Kind::REPAIR_BLOCKED).await?;
    cluster.add_node().await?;
    until(HEAL_LIMIT, "the removal", || operator.follow(&finding.fix, "cluster remove", &[])).await?;
    operator.passes("integrity").await?;
    cluster.wait_whole(HEAL_LIMIT).await?;
    equal(cluster).await?;
    marked.is_read(cluster).await
}

/// Stops all nodes, runs the `borough recover` in `advice`, and finds the document in its backup.
async fn recovers(cluster: &mut Cluster, advice: &str, marked: &Marked) -> Result<()> {
    let mut dirs = Vec::new();
    for node in &mut cluster.nodes {
        node.terminate().await?;
        dirs.push(node.data_dir.display().to_string());
    }
    let backup = cluster.dir().join("recovered");
    let (dirs, to) = (dirs.join(" "), backup.display().to_string());
    let operator = Operator::at(cluster.router.http.base());
    operator.follow(advice, "recover", &[("BACKUP", to.as_str()), ("DIR...", dirs.as_str())]).await?;
    let documents = read_documents(&Storage::directory(&backup)?, Point::Latest).await?;
    let has_value = |body: &[u8]| places(body, marked.value.as_bytes()).next().is_some();
    ensure!(
        documents.into_iter().any(|(_, record)| has_value(&record.body)),
        "the backup lacks the document"
    );
    Ok(())
}

async fn two_log_headers(cluster: &mut Cluster) -> Result<()> {
    let marked = Marked::write(cluster).await?;
    for id in [2, 3] {
        break_log(cluster.node_mut(id)?).await?;
    }
    let mut advice = String::new();
    for id in [2, 3] {
        let node = cluster.node_mut(id)?;
        node.launch().await?;
        reports(node, DAMAGED, |damaged| damaged > 1.0).await?;
        ensure!(node.data_dir.join("damaged-log-1").exists(), "the damaged log was not kept");
        advice = node.process()?.stderr();
    }
    recovers(cluster, &advice, &marked).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_copy_is_kept() -> Result<()> {
    let mut cluster = Cluster::start(options("sled", 1)).await?;
    let marked = Marked::write(&cluster).await?;
    let node = cluster.node_mut(1)?;
    age(node, &marked, "200ms").await?;
    marked.flip(node, "log")?;
    let operator = Operator::at(cluster.router.http.base());
    let finding = operator.finds("it has no intact replica").await?;
    marked.is_read(&cluster).await?;
    let saved = cluster.dir().join("saved").display().to_string();
    operator.follow(&finding.fix, "backup run", &[("LOCATION", &saved)]).await?;
    ensure!(
        operator.follow(&finding.fix, "export", &[("COLLECTION", "users")]).await?.contains(&marked.value)
    );
    recovers(&mut cluster, &finding.fix, &marked).await?;
    let node = cluster.node_mut(1)?;
    node.launch().await?;
    break_log(node).await?;
    let refusal = format!("{:#}", node.launch().await.err().context("it started without its log")?);
    ensure!(refusal.contains("borough recover") && !refusal.contains("empty"), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_copy_is_saved_after_its_log_was_purged() -> Result<()> {
    let mut options = options("sled", 1);
    let env = [("BOROUGH_LOG__PURGE_AFTER_BYTES", "65536"), ("BOROUGH_SCRUB_PERIOD", "200ms")];
    options.env.extend(env.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let mut cluster = Cluster::start(options).await?;
    let (http, engine) = (cluster.http(), cluster.node_mut(1)?.data_dir.join("engine"));
    let mut written = Vec::new();
    for _ in 0..3 {
        let marked = Marked::write(&cluster).await?;
        // Only a purge flushes the engine.
        until(HEAL_LIMIT, "a purge", || async {
            for _ in 0..10 {
                http.put("/v1/users/later", &json!({"v": "x".repeat(4000)})).expect(200).await?;
            }
            holds(&engine, &marked.value)
        })
        .await?;
        written.push(marked);
    }
    let [early, _, late] = written.as_slice() else { anyhow::bail!("not three documents") };
    late.flip(cluster.node_mut(1)?, "engine")?;
    let operator = Operator::at(http.base());
    let finding = operator.finds("it has no intact replica").await?;
    let saved = cluster.dir().join("saved");
    operator.follow(&finding.fix, "backup run", &[("LOCATION", &saved.display().to_string())]).await?;
    check_eq!(read_documents(&Storage::directory(&saved)?, Point::Latest).await?.len(), 4);

    recovers(&mut cluster, &finding.fix, early).await?;
    let report = std::fs::read_to_string(cluster.dir().join("recovered/recovery.json"))?;
    ensure!(
        report.contains("the node had found damage") && report.contains("opened only in part"),
        "{report}"
    );
    let report: serde_json::Value = serde_json::from_str(&report)?;
    check_eq!(report.pointer("/shards/0/complete"), Some(&json!(false)));
    Ok(())
}
