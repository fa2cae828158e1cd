//! A cluster like that of `borough serve` grows to six nodes and shrinks back, under writes that use every feature.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use borough_backup::{Point, Storage, read_documents};
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::headers;
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, Options, indexes, replicas, reshard};
use jepsen_tests::http::Http;
use jepsen_tests::load::lister::{fill, verify};
use jepsen_tests::wait::until;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{COLLECTION, REST_LIMIT, STEP_LIMIT, ended, post};
use crate::events::subscriptions::Queue;
use crate::operations::backups::Shell;

/// The written collection, and its subscription.
const ORDERS: &str = "orders";
const BACKUP: &str = "backup";
const UNCHANGED_DOCUMENTS: usize = 20_000;
/// Together they write 1,000 times a second, or as often as the build under test answers. They are enough for
/// that rate at a latency of a fifth of a second.
const WRITERS: u64 = 200;
/// These go on alone during the merges, at the same rate in all. Fewer writes in flight let the journal catch up.
const MERGE_WRITERS: u64 = 40;
const WRITE_EVERY: Duration = Duration::from_millis(WRITERS);
/// The documents that each writer overwrites in turn.
const SLOTS: u64 = 101;
/// One write in so many makes a document that expires within the run.
const BRIEF_EVERY: u64 = 10;
const QUERY_EVERY: u64 = 25;
const BACKUP_PAUSE: Duration = Duration::from_secs(2);

const ENV: [(&str, &str); 5] = [
    ("BOROUGH_ENGINE", "fjall"),
    ("BOROUGH_PLACEMENT__SETTLE", "1s"),
    // Just above the routers' deadline.
    ("BOROUGH_PLACEMENT__KEEP_REPLACED", "65s"),
    // So that replicas move as snapshots.
    ("BOROUGH_LOG__PURGE_AFTER_BYTES", "262144"),
    // The backlog holds every write of the run.
    ("BOROUGH_LIMITS__CHANGES_HELD_BYTES_MAX", "4294967296"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: minutes of load on up to six nodes"]
async fn growing_to_six_nodes_and_back_fails_no_request_and_loses_nothing() -> Result<()> {
    let env = ENV.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let options = Options { shards: 1, start_small: true, env, ..Options::steady() };
    let mut cluster = Box::pin(Cluster::start(options)).await?;
    let result = Box::pin(run(&mut cluster)).await;
    result.with_context(|| cluster.logs(20))
}

async fn run(cluster: &mut Cluster) -> Result<()> {
    let (http, shell) = (&cluster.http(), &Shell::new(cluster, BACKUP));
    fill(http, COLLECTION, UNCHANGED_DOCUMENTS).await?;
    let queue = Queue::new(http, ORDERS, json!({"whenFull": "refuse"})).await?;
    indexes::create(http, ORDERS, "key", &json!({"fields": [{"field": "key"}], "unique": true})).await?;
    let latest = json!({"fields": [{"field": "owner"}, {"field": "n", "type": "number"}], "scope": "global"});
    indexes::create(http, ORDERS, "latest", &latest).await?;

    let (stop, started) = (&CancellationToken::new(), Instant::now());
    let (acknowledged, shrunk) = (&AtomicU64::new(0), &CancellationToken::new());
    let stop_of = |number| if number < MERGE_WRITERS { stop } else { shrunk };
    let writing = try_join_all(
        (0..WRITERS).map(|number| write(http, format!("w{number}"), acknowledged, shrunk, stop_of(number))),
    );
    let backing_up = async {
        while !stop.is_cancelled() {
            shell.ok("backup run --to @").await?;
            tokio::time::sleep(BACKUP_PAUSE).await;
        }
        anyhow::Ok(())
    };
    let reshaping = async {
        Box::pin(grow(cluster)).await.context("grow")?;
        println!("        3 to 6 nodes in {:.1?}", started.elapsed());
        Box::pin(shrink(cluster)).await.context("shrink")?;
        let rate = acknowledged.load(Relaxed) as f64 / started.elapsed().as_secs_f64();
        println!("        back to 3 nodes after {:.1?}, under {rate:.0} writes a second", started.elapsed());
        shrunk.cancel();
        Box::pin(merge_all(cluster)).await.context("merge")?;
        stop.cancel();
        anyhow::Ok(())
    };
    let (writers, (), ()) = tokio::try_join!(Box::pin(writing), Box::pin(backing_up), Box::pin(reshaping))?;
    println!("        one shard again after {:.1?}", started.elapsed());
    ensure!(writers.iter().all(|writer| writer.writes > QUERY_EVERY), "a writer has made too few requests");

    Box::pin(check_backlog(http, &queue, &writers)).await.context("the backlog")?;
    try_join_all(writers.iter().map(|writer| check_documents(http, writer))).await?;
    verify(http, COLLECTION, UNCHANGED_DOCUMENTS).await?;
    shell.ok("backup run --to @").await?;
    Box::pin(check_backup(cluster, &writers)).await.context("the backup")?;
    Box::pin(indexes::verify(cluster)).await?;
    let equal = Box::pin(replicas::compare(cluster)).await?;
    ensure!(equal.is_valid(), "{equal}");
    cluster.ends_are_explained()
}

async fn grow(cluster: &mut Cluster) -> Result<()> {
    for _ in 0..3 {
        cluster.add_node().await?;
    }
    let members = cluster.members(STEP_LIMIT).await?;
    // A single shard is as evenly placed as it can be, too.
    until(3 * REST_LIMIT, "every node to have a replica", || async {
        let nodes = cluster.status().await?.nodes;
        ensure!(nodes.len() == members.len() && nodes.iter().all(|node| node.replicas > 0), "{nodes:?}");
        Ok(())
    })
    .await?;
    cluster.wait_placed(&members, REST_LIMIT).await?;
    let mut sent = 0.0;
    for node in &cluster.nodes {
        sent += node.metric(r#"borough_moved_bytes_total{way="snapshot"}"#).await?.unwrap_or(0.0);
    }
    ensure!(sent > 0.0, "no replica has moved as a snapshot");
    Ok(())
}

/// Removes the first nodes, so that all data moves.
async fn shrink(cluster: &mut Cluster) -> Result<()> {
    let http = &cluster.http();
    for id in 1..=3 {
        let drain = post(http, &format!("nodes/{id}:drain")).await?;
        ended(http, &drain.id, "done", REST_LIMIT).await?;
        cluster.node_mut(id)?.leaving = true;
        let removal = format!("/admin/v1/nodes/{id}:remove");
        until(REST_LIMIT, "the removal", || http.post(&removal, &json!({})).expect(204)).await?;
        let node = cluster.node_mut(id)?;
        node.retired = true;
        check_eq!(node.wait_end(STEP_LIMIT).await?.code(), Some(0), "exit code of node {id}");
    }
    Ok(())
}

async fn merge_all(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    loop {
        let shards = cluster.wait_placed(&[4, 5, 6], REST_LIMIT).await?.shards;
        let [first, _, ..] = shards.as_slice() else { return Ok(()) };
        let merge = reshard::start(http, first.id, true).await?;
        ended(http, &merge, "done", REST_LIMIT).await?;
    }
}

/// What one writer has had acknowledged.
struct Writer {
    name: String,
    /// They are numbered from 0.
    writes: u64,
    /// By id, without the brief ones.
    documents: BTreeMap<String, Document>,
}

struct Document {
    n: u64,
    etag: String,
    expires: bool,
}

impl Writer {
    fn id(&self, n: u64) -> String {
        if is_brief(n) { format!("{}-brief-{n}", self.name) } else { format!("{}-{}", self.name, n % SLOTS) }
    }

    /// Each write takes a new unique value.
    fn key(&self, n: u64) -> String {
        format!("{}-{n}", self.name)
    }
}

fn is_brief(n: u64) -> bool {
    n % BRIEF_EVERY == 1
}

/// Sends no request twice, and ends with the first one that fails.
async fn write(
    http: &Http,
    name: String,
    acknowledged: &AtomicU64,
    shrunk: &CancellationToken,
    stop: &CancellationToken,
) -> Result<Writer> {
    let mut writer = Writer { name, writes: 0, documents: BTreeMap::new() };
    let mut ticks = tokio::time::interval(WRITE_EVERY);
    while !stop.is_cancelled() {
        if shrunk.is_cancelled() && ticks.period() == WRITE_EVERY {
            ticks = tokio::time::interval(Duration::from_millis(MERGE_WRITERS));
        }
        ticks.tick().await;
        let n = writer.writes;
        let (id, expires) = (writer.id(n), (n % SLOTS).is_multiple_of(2));
        let ttl = match (is_brief(n), expires) {
            (true, _) => "?ttl=3s",
            (false, true) => "?ttl=86400s",
            (false, false) => "",
        };
        let document = json!({"n": n, "key": writer.key(n), "owner": writer.name});
        let put = http.put(&format!("/v1/{ORDERS}/{id}{ttl}"), &document);
        // A write that was lost fails the next one of its document.
        let (answer, status) = match writer.documents.get(&id) {
            Some(previous) => (put.header("if-match", &previous.etag).send().await?, 200),
            None => (put.send().await?, 201),
        };
        ensure!(answer.status == status, "{answer}");
        writer.writes += 1;
        acknowledged.fetch_add(1, Relaxed);
        if !is_brief(n) {
            writer.documents.insert(id, Document { n, etag: answer.etag()?, expires });
            if n.is_multiple_of(QUERY_EVERY) {
                let query = format!("/v1/{ORDERS}?owner={}&orderBy=n desc&pageSize=1", writer.name);
                let page = http.get(&query).send().await?;
                ensure!(page.status == 200 && page.json()?["items"][0]["n"] == n, "expected {n}: {page}");
            }
        }
    }
    Ok(writer)
}

/// Every write must have left an event, and so must every expiry.
async fn check_backlog(http: &Http, queue: &Queue<'_>, writers: &[Writer]) -> Result<()> {
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
    struct Event {
        id: String,
        /// `None` for an expiry.
        n: Option<u64>,
    }
    let mut missing = BTreeSet::new();
    for writer in writers {
        for n in 0..writer.writes {
            missing.insert(Event { id: writer.id(n), n: Some(n) });
            missing.extend(is_brief(n).then(|| Event { id: writer.id(n), n: None }));
        }
    }
    let pull = json!({"subscription": ORDERS, "max": 200, "lease": "10m", "wait": "1s"});
    let mut progressed = Instant::now();
    while !missing.is_empty() {
        ensure!(
            progressed.elapsed() < STEP_LIMIT,
            "{} events are missing: {:?}",
            missing.len(),
            missing.first()
        );
        let page = http.post(&format!("/v1/{ORDERS}:pull"), &pull).expect(200).await?.json()?;
        let items = page["items"].as_array().context("items")?;
        for item in items {
            let event = &item["event"];
            let id = event["subject"].as_str().context("subject")?.to_owned();
            let n = event["data"]["document"]["n"].as_u64();
            ensure!(missing.remove(&Event { id, n }), "an event came twice, or for no write: {event}");
        }
        if !items.is_empty() {
            let statuses = queue.acknowledge(items).await?;
            ensure!(statuses.iter().all(|status| *status == 200), "{statuses:?}");
            progressed = Instant::now();
        }
    }
    queue.wait_at_most("events", 0).await
}

/// The brief documents have expired by now.
async fn check_documents(http: &Http, writer: &Writer) -> Result<()> {
    for (id, document) in &writer.documents {
        let found = http.get(&format!("/v1/{ORDERS}/{id}")).expect(200).await?;
        let is_same = found.json()?["n"] == document.n
            && found.etag()? == document.etag
            && found.header(headers::EXPIRES).is_some() == document.expires;
        ensure!(is_same, "expected write {}: {found}", document.n);
        let twin = json!({"key": writer.key(document.n)});
        http.put(&format!("/v1/{ORDERS}/twin-{id}"), &twin).refused(ProblemType::UniqueViolation).await?;
    }
    let count = http.get(&format!("/v1/{ORDERS}:count?owner={}", writer.name)).expect(200).await?;
    check_eq!(count.json()?["count"], writer.documents.len());
    Ok(())
}

async fn check_backup(cluster: &Cluster, writers: &[Writer]) -> Result<()> {
    let documents = read_documents(&Storage::directory(&cluster.dir().join(BACKUP))?, Point::Latest).await?;
    let mut expected = UNCHANGED_DOCUMENTS;
    for (id, document) in writers.iter().flat_map(|writer| &writer.documents) {
        let record = documents.get(&(ORDERS.to_owned(), id.clone(), None)).with_context(|| id.clone())?;
        check_eq!(serde_json::from_slice::<Value>(&record.body)?["n"], document.n, "{id}");
        expected += 1;
    }
    check_eq!(documents.len(), expected);
    Ok(())
}
