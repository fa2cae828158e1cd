//! The ways out when every disk is full. The nodes see small volumes, whose free space follows their directories.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use borough_proto::health::conditions::Kind;
use borough_proto::rest::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::replicas::{compare, lists};
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload};
use jepsen_tests::fault::preload;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use super::bounded_disk::bytes_of;
use crate::commands::cli::{bad, good};
use crate::events::subscriptions::Queue;
use crate::slow::remedies::{Operator, shown_everywhere};

const MIB: u64 = 1 << 20;
/// Free space at each level, with the default `limits.disk-free-bytes-min`.
const FULL: u64 = 250 * MIB;
const LOW: u64 = 125 * MIB;
const EXHAUSTED: u64 = 60 * MIB;
const ROOMY: u64 = 10_000 * MIB;
/// Documents of 256 KiB: more than fjall keeps in memory.
const JUNK: usize = 160;

struct Drill {
    cluster: Cluster,
    http: Http,
    /// An id in each shard.
    ids: Vec<String>,
}

impl Drill {
    async fn start(engine: &str) -> Result<Self> {
        let env = [
            ("ENGINE", engine),
            ("LOG__SEGMENT_BYTES", "1048576"),
            ("LOG__PURGE_AFTER_BYTES", "524288"),
            // On a busy machine, no cut of a backup fits into the default.
            ("LIMITS__CUT_HOLD_MAX", "2s"),
        ];
        let env = env.map(|(name, value)| (format!("BOROUGH_{name}"), value.to_owned())).to_vec();
        let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
        let cluster = Cluster::start(Options { shards: 4, env, preload, ..Options::default() }).await?;
        let ids = cluster.ids_by_shard("id", 1).await?.into_values().flatten().collect();
        let drill = Self { http: cluster.http(), cluster, ids };
        drill.http.create_collection("junk", &json!({})).await?;
        let (mut random, mut noise) = (StdRng::seed_from_u64(1), vec![0_u8; 192 << 10]);
        for id in 0..JUNK {
            random.fill(noise.as_mut_slice());
            drill.put(&format!("/v1/junk/{id}"), &STANDARD.encode(&noise)).await?;
        }
        drill.catch_up().await?;
        Ok(drill)
    }

    /// Waits for followers that have fallen behind the purged log, because a full disk refuses their snapshots.
    async fn catch_up(&self) -> Result<()> {
        until(HEAL_LIMIT, "every follower to catch up", || async {
            let mut applied = BTreeMap::new();
            for replica in lists(&self.cluster, false).await?.into_iter().flat_map(|(_, list)| list.replicas)
            {
                let first = *applied.entry(replica.shard).or_insert(replica.applied_index);
                check_eq!(replica.applied_index, first, "shard {:?}", replica.shard);
            }
            Ok(())
        })
        .await
    }

    async fn put(&self, path: &str, text: &str) -> Result<()> {
        until(HEAL_LIMIT, "a write", || async {
            let answer = self.http.put(path, &json!({"text": text})).send().await?;
            ensure!(answer.status < 300, "{answer}");
            Ok(())
        })
        .await
    }

    /// Gives every node `free` bytes, and waits until all shards refuse writes for `reason`.
    async fn fill(&self, free: u64, reason: &str) -> Result<()> {
        self.cluster.nodes.iter().try_for_each(|node| node.shim()?.set(Word::FreeBytes, free))?;
        until(HEAL_LIMIT, reason, || async {
            for id in &self.ids {
                let put = self.http.put(&format!("/v1/users/{id}"), &json!({}));
                let problem = put.refused(ProblemType::Overloaded).await?;
                ensure!(problem.detail.contains(reason), "{problem:?}");
            }
            Ok(())
        })
        .await
    }

    /// The size of each node's directory.
    fn used(&self) -> Result<BTreeMap<String, u64>> {
        self.cluster
            .nodes
            .iter()
            .map(|node| Ok((node.name().to_owned(), bytes_of(&node.data_dir)?)))
            .collect()
    }

    /// Waits until the nodes that had `free` bytes with directories of the sizes `before` have each freed `bytes`, and
    /// all shards accept writes.
    async fn recovers(&self, free: u64, before: &BTreeMap<String, u64>, bytes: u64) -> Result<()> {
        until(HEAL_LIMIT * 2, "space to be freed", || async {
            let mut least = i64::MAX;
            for node in &self.cluster.nodes {
                let Some(&before) = before.get(node.name()) else { continue };
                let freed = i64::try_from(before)? - i64::try_from(bytes_of(&node.data_dir)?)?;
                node.shim()?.set(Word::FreeBytes, free.saturating_add_signed(freed))?;
                least = least.min(freed);
            }
            ensure!(least >= i64::try_from(bytes)?, "a node has freed only {least} bytes");
            Ok(())
        })
        .await
        .with_context(|| self.cluster.logs(30))?;
        self.is_writable().await
    }

    async fn is_writable(&self) -> Result<()> {
        for id in &self.ids {
            self.put(&format!("/v1/users/{id}"), "kept").await?;
        }
        Ok(())
    }

    async fn deleting_a_collection_frees_space(&self) -> Result<()> {
        self.fill(FULL, "the disk is full").await?;
        let operator = Operator::at(self.http.base());
        let remedy = operator.finds("shards refuse writes; reads, deletions").await?.fix;
        let before = self.used()?;
        operator.follow(&remedy, "collection delete", &[("NAME", "junk --yes")]).await?;
        self.recovers(FULL, &before, 16 * MIB).await?;
        let report = compare(&self.cluster).await?;
        ensure!(report.is_valid(), "{report}");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_remedy_works_on_sled() -> Result<()> {
    let mut drill = Drill::start("sled").await?;
    let http = &drill.http.clone();
    let queue = Queue::new(http, "jobs", json!({})).await?;
    queue.add("1", 1).await?;
    for name in ["leaked", "lost"] {
        good(http, &["token", "create", name, "--right", "read"]).await?;
    }
    http.create_collection("brief", &json!({"defaultTtl": "5s"})).await?;
    drill.put("/v1/brief/1", "expires").await?;

    drill.fill(EXHAUSTED, "its reserve is used up").await?;
    // The catalog's leader hears of full disks a report later, and creating a collection again would be no change.
    until(HEAL_LIMIT, "the catalog to refuse changes", || async {
        let name = format!("more{}", rand::random::<u32>());
        let told = bad(http, &["collection", "create", &name], 1).await?;
        ensure!(told.contains("disks that hold the catalog are full"), "{told}");
        Ok(())
    })
    .await?;
    drill.fill(LOW, "its reserve is low").await?;
    http.delete("/v1/junk/0").refused(ProblemType::Overloaded).await?;
    until(HEAL_LIMIT, "a revocation", || good(http, &["token", "revoke", "lost"])).await?;

    drill.fill(FULL, "only reads and deletions").await?;
    shown_everywhere(&drill.cluster, Kind::WRITES_BLOCKED).await?;
    until(HEAL_LIMIT, "the expired document to be removed", || async {
        for node in &drill.cluster.nodes {
            check_eq!(node.metric("borough_swept_documents_total").await?, Some(1.0));
        }
        Ok(())
    })
    .await?;
    good(http, &["token", "revoke", "leaked"]).await?;
    http.delete("/v1/junk/0").expect(204).await?;
    let erased = http.post("/v1/partitions/5:deleteAll", &json!({})).key("erase").expect(200).await?;
    check_eq!(erased.json()?, json!({"deleted": 1, "done": true}));
    let writes: Vec<_> = (1..5).map(|id| json!({"delete": {"id": id.to_string()}})).collect();
    let answer = http.post("/v1/junk:batchWrite", &json!({"writes": writes})).key("once").expect(200).await?;
    check_eq!(answer.json()?.to_string().matches("\"status\":204").count(), 4, "{answer}");
    check_eq!(queue.acknowledge(&queue.take(1).await?).await?, [200]);
    let backup = drill.cluster.dir().join("backup").display().to_string();
    good(http, &["backup", "run", "--to", &backup]).await?;

    let before = drill.used()?;
    drill.cluster.add_node().await?;
    drill.recovers(FULL, &before, 8 * MIB).await?;
    drill.cluster.wait_placed(&[1, 2, 3, 4], HEAL_LIMIT).await?;

    drill.deleting_a_collection_frees_space().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_and_growing_work_on_fjall() -> Result<()> {
    let drill = Drill::start("fjall").await?;
    let http = &drill.http;
    drill.deleting_a_collection_frees_space().await?;

    // The leader has space, but no quorum with space.
    drill.fill(FULL, "the disk is full").await?;
    let leader =
        drill.cluster.status().await?.shards.first().and_then(|shard| shard.leader).context("no leader")?;
    let roomy = drill.cluster.nodes.iter().find(|node| node.identity().is_ok_and(|own| own.node == leader));
    roomy.context("no such node")?.shim()?.set(Word::FreeBytes, ROOMY)?;
    until(HEAL_LIMIT, "the leader to have space", || async {
        check_eq!(roomy.context("no such node")?.metric("borough_disk_full").await?, Some(0.0));
        Ok(())
    })
    .await?;
    // The leader learns from the meta leader that its followers are full.
    until(HEAL_LIMIT, "the leader to refuse writes", || async {
        for id in &drill.ids {
            http.put(&format!("/v1/users/{id}"), &json!({})).refused(ProblemType::Overloaded).await?;
        }
        Ok(())
    })
    .await?;
    for id in &drill.ids {
        http.delete(&format!("/v1/users/{id}")).expect(204).await?;
    }

    drill.cluster.nodes.iter().try_for_each(|node| node.shim()?.set(Word::FreeBytes, ROOMY))?;
    drill.is_writable().await?;

    // The catalog still changes, but nothing is removed.
    http.create_collection("more", &json!({})).await?;
    drill.put("/v1/more/1", "stays").await?;
    drill.fill(80 * MIB, "its reserve is low").await?;
    good(http, &["collection", "delete", "more", "--yes"]).await?;
    let operator = Operator::at(http.base());
    let of_node = operator.finds("too little room to free the space of deleted data").await?.fix;
    ensure!(of_node.contains("`borough invite ADDRESS`"), "it does not fit `serve`: {of_node}");
    // The doctor has that from the node itself. The meta leader, which chooses this remedy, hears it with the next report.
    until(HEAL_LIMIT, "a remedy that works", || async {
        let remedy = operator.finds("shards refuse writes").await?.fix;
        ensure!(remedy.starts_with("grow the volumes") && !remedy.contains("collection delete"), "{remedy}");
        ensure!(remedy.contains("`borough invite ADDRESS`"), "it does not fit `serve`: {remedy}");
        Ok(())
    })
    .await?;
    drill.cluster.nodes.iter().try_for_each(|node| node.shim()?.set(Word::FreeBytes, ROOMY))?;
    drill.is_writable().await
}

/// Another program has taken every free byte of every disk.
async fn backups_and_restarts_work_without_a_free_byte(engine: &str) -> Result<()> {
    let env = [("BOROUGH_ENGINE", engine), ("BOROUGH_LIMITS__CUT_HOLD_MAX", "2s")];
    let env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let cluster = Cluster::start(Options { shards: 2, env, preload, ..Options::default() }).await?;
    let ids: Vec<String> = cluster.ids_by_shard("id", 1).await?.into_values().flatten().collect();
    let mut drill = Drill { http: cluster.http(), cluster, ids: ids.clone() };
    let (http, backup) = (&drill.http.clone(), &drill.cluster.dir().join("backup").display().to_string());
    http.create_collection("kept", &json!({})).await?;
    let set = |drill: &Drill, word, value| {
        drill.cluster.nodes.iter().try_for_each(|node| node.shim()?.set(word, value))
    };
    for text in ["in the full backup", "in the increment"] {
        set(&drill, Word::DiskFull, 0)?;
        set(&drill, Word::FreeBytes, ROOMY)?;
        for id in &ids {
            drill.put(&format!("/v1/kept/{id}"), text).await?;
        }
        drill.catch_up().await?;
        drill.fill(EXHAUSTED, "its reserve is used up").await?;
        set(&drill, Word::DiskFull, 1)?;
        good(http, &["backup", "run", "--to", backup]).await?;
    }

    for node in &mut drill.cluster.nodes {
        node.kill()?;
        node.spawn()?;
        check_eq!(node.wait_end(HEAL_LIMIT).await?.code(), Some(1), "a supervisor tries again");
    }
    // They are still below the floor, and have to register again.
    set(&drill, Word::DiskFull, 0)?;
    for node in &mut drill.cluster.nodes {
        node.launch().await?;
    }
    for node in &drill.cluster.nodes {
        node.wait_ready().await?;
    }
    set(&drill, Word::FreeBytes, ROOMY)?;
    drill.is_writable().await?;
    for (cut, copy, text) in [("1", "first", "in the full backup"), ("2", "second", "in the increment")] {
        good(http, &["restore", "--from", backup, "--cut", cut, "--collection", "kept", "--as", copy])
            .await?;
        for id in &ids {
            let found = http.get(&format!("/v1/{copy}/{id}")).expect(200).await?.json()?;
            check_eq!(found.get("text"), Some(&json!(text)));
        }
    }
    for node in &drill.cluster.nodes {
        check_eq!(node.metric("borough_damage_found_total").await?, Some(0.0));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_and_restarts_work_on_sled() -> Result<()> {
    backups_and_restarts_work_without_a_free_byte("sled").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_and_restarts_work_on_fjall() -> Result<()> {
    backups_and_restarts_work_without_a_free_byte("fjall").await
}
