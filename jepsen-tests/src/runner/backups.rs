//! Backs the cluster up throughout a run. Every cut is read from its files into the history, and one is restored.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_backup::{
    BackupOptions, Documents, Point, RestoreOptions, Storage, Worker, connect, read_documents, restore,
};
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{format_time, headers};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::Plan;
use crate::checker::backup::{Contents, Document};
use crate::cluster::{Cluster, Options, indexes, replicas};
use crate::http::Http;
use crate::record::{Kind, Recorder};
use crate::workload::backup::{COLLECTION, Write, version};
use crate::workload::{Site, Workload, combined};

/// Leaves time for debug builds on a busy machine.
pub(super) const CUT_HOLD_MAX: &str = "1s";
const PATIENCE: Duration = Duration::from_secs(30);
const CUTS_PER_CHAIN: u64 = 8;
const PAUSE: Duration = Duration::from_millis(100);
/// Reading a cut with documents of 1 MiB takes CPU time from the load, and a cut across zones holds writes for long.
const LONG_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Backups {
    seeds: Vec<String>,
    storage: Storage,
    pause: Duration,
}

impl Backups {
    pub fn new(cluster: &Cluster, workload: Workload) -> Result<Self> {
        let dir = cluster.dir().join("backup");
        std::fs::create_dir(&dir)?;
        let is_slow = workload == Workload::Combined || !cluster.options().delays.is_empty();
        let pause = if is_slow { LONG_PAUSE } else { PAUSE };
        Ok(Self { seeds: cluster.seeds(), storage: Storage::directory(&dir)?, pause })
    }

    /// Backs up until a cut has followed the faults. Returns the last incremental cut, or else the last one.
    pub async fn run(&self, recorder: &Recorder, faults_over: &CancellationToken) -> Result<u64> {
        let connection = connect(self.seeds.clone(), None, None, PATIENCE)?;
        let options = BackupOptions { full: true, ..BackupOptions::default() };
        let new_chain = || Worker::new(&connection.client, &self.storage, options.clone(), &|_| ());
        let mut worker = new_chain();
        let (process, mut best) = (recorder.process(), (false, 0));
        loop {
            let healed = faults_over.is_cancelled();
            recorder.invoke(process, "cut", COLLECTION, Value::Null);
            match Box::pin(worker.run()).await.and_then(|summary| summary.context("no cut")) {
                Ok(summary) => {
                    let documents = self.documents(summary.cut).await?;
                    recorder.end(process, Kind::Ok, "cut", COLLECTION, json!(contents(&documents)?), None);
                    best = best.max((!summary.full, summary.cut));
                    if summary.cut.is_multiple_of(CUTS_PER_CHAIN) {
                        worker = new_chain();
                    }
                }
                Err(error) if healed => return Err(error.context("back up the healed cluster")),
                Err(error) => recorder.end(
                    process,
                    Kind::Fail,
                    "cut",
                    COLLECTION,
                    Value::Null,
                    Some(format!("{error:#}")),
                ),
            }
            if healed {
                return Ok(best.1);
            }
            tokio::time::sleep(self.pause).await;
        }
    }

    /// The workload's documents at `cut`. Nemeses write to another collection, which is backed up too.
    async fn documents(&self, cut: u64) -> Result<Documents> {
        let mut documents = read_documents(&self.storage, Point::Cut(cut)).await?;
        documents
            .retain(|(collection, ..), _| [COLLECTION, combined::COLLECTION].contains(&collection.as_str()));
        Ok(documents)
    }

    /// Restores `cut` into a cluster of another size, which must then equal the files, or the model of `combined`.
    pub async fn restore(
        &self,
        plan: &Plan,
        source: &Cluster,
        cut: u64,
        combined: Option<&Arc<Site>>,
    ) -> Result<()> {
        let dir = source.dir().join("restored");
        std::fs::create_dir(&dir)?;
        let nodes = 1 + (plan.seed % 5) as usize;
        let shards = if plan.seed.is_multiple_of(2) { plan.shards + 3 } else { plan.shards.div_ceil(3) };
        let env = source.options().env.clone();
        let target =
            Box::pin(Cluster::start(Options { nodes, shards, env, dir: Some(dir), ..Options::default() }))
                .await?;
        let options = RestoreOptions { point: Point::Cut(cut), ..RestoreOptions::default() };
        let connection = connect(target.seeds(), None, None, PATIENCE)?;
        let restored = Box::pin(restore(&connection.client, &self.storage, &options, &|_| ())).await?;
        ensure!(restored.not_restored.is_empty(), "{:?}", restored.not_restored);
        let documents = self.documents(cut).await?;
        if let Some(site) = combined {
            Box::pin(combined::audit_restored(site, target.http(), &contents(&documents)?)).await?;
        } else {
            indexes::wait_ready(&target.http(), COLLECTION, "key").await?;
            compare(&target.http(), &documents).await?;
            write_again(&target.http(), &contents(&documents)?).await?;
        }
        indexes::verify(&target).await?;
        let equal = replicas::compare(&target).await?;
        ensure!(nodes == 1 || equal.is_valid(), "{equal}");
        Ok(())
    }
}

fn contents(documents: &Documents) -> Result<Contents> {
    let mut contents = Contents::new();
    for record in documents.values() {
        let number = serde_json::from_slice::<Value>(&record.body)?.get("number").and_then(Value::as_u64);
        let (number, expires) = (number.context("no number")? as usize, record.expires_ms.is_some());
        contents.insert(record.id.clone(), Document { number, version: record.version, expires });
    }
    Ok(contents)
}

async fn compare(http: &Http, documents: &Documents) -> Result<()> {
    let count = http.get(&format!("/v1/{COLLECTION}:count")).expect(200).await?;
    let expected = documents.len();
    ensure!(
        count.json()?.get("count") == Some(&json!(expected)),
        "wrong document count, not {expected}: {count}"
    );
    for record in documents.values() {
        let answer = http.get(&format!("/v1/{COLLECTION}/{}", record.id)).expect(200).await?;
        let (found, stored) = (answer.json()?, serde_json::from_slice::<Value>(&record.body)?);
        ensure!(
            ["number", "key"].iter().all(|field| found.get(field) == stored.get(field))
                && version(&answer.etag()?) == Some(record.version)
                && answer.header(headers::EXPIRES) == record.expires_ms.map(format_time).as_deref(),
            "{answer} differs from {record:?}"
        );
        if stored.get("key").is_some_and(Value::is_string) {
            http.put(&format!("/v1/{COLLECTION}/other"), &stored)
                .refused(ProblemType::UniqueViolation)
                .await?;
        }
    }
    Ok(())
}

/// Old transactions replay, and new ones get versions above all restored ones.
async fn write_again(http: &Http, contents: &Contents) -> Result<()> {
    let highest = contents.values().map(|document| document.version).max();
    for (id, document) in contents {
        let answer = http.put(&format!("/v1/{COLLECTION}/{id}"), &json!({})).expect(200).await?;
        ensure!(
            version(&answer.etag()?) > highest,
            "a version may repeat: {answer} is not above {highest:x?}"
        );
        let write = Write { writer: id.split('.').next().unwrap_or_default(), number: document.number };
        let replay = write.request(http).expect(200).await?;
        ensure!(
            write.changes(&replay)?.get(id) == Some(&Some(*document)),
            "{write:?} was applied again: {replay}"
        );
    }
    Ok(())
}
