//! Provokes each health condition, kills as many nodes as `borough doctor` then says may fail, and writes.
//!
//! With five replicas, one troubled node leaves a promise that can be tried.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_launch::proxy::{End, Rule};
use borough_proto::health::conditions::Kind;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Node, Options};
use jepsen_tests::fault::breakpoint::HeldStart;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::preloaded;
use crate::operations::monitoring::env;
use crate::slow::remedies::{Operator, admin, back_up, open_files, restart, tokens};
use crate::slow::storage::damage::{block_repair, lost_files};

mod callers;
mod certificates;
mod hours;
mod lagging;
mod large;
mod reshaping;
mod standby;

/// The kinds that the tests in those modules provoke. Each test checks its own list.
const IN_MODULES: [&[Kind]; 10] = [
    callers::JOBS,
    callers::KEYS,
    certificates::KINDS,
    hours::KINDS,
    lagging::APPLY,
    lagging::COPY,
    large::KINDS,
    reshaping::CONVERSION,
    reshaping::SPLITS,
    standby::KINDS,
];
const BACK_UP: &str = "`borough backup run --to LOCATION`";
const FULL_DISK_FREE_BYTES: u64 = 200 << 20;

/// A cluster whose first two nodes get the faults, and whose last nodes are killed.
struct Trial<'a> {
    cluster: Cluster,
    untested: &'a mut Vec<Kind>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: kills nodes under each health condition"]
async fn writes_succeed_after_the_failures_that_the_doctor_allows() -> Result<()> {
    let mut untested = Kind::ALL.to_vec();
    untested.retain(|kind| !IN_MODULES.iter().any(|kinds| kinds.contains(kind)));
    // Only a cluster that an earlier release has created can have it.
    untested.retain(|&kind| kind != Kind::CASCADE_UNSAFE);
    Box::pin(five_replicas(&mut untested)).await?;
    Box::pin(damage(&mut untested)).await?;
    Box::pin(differing_replicas(&mut untested)).await?;
    Box::pin(too_few_nodes(&mut untested)).await?;
    ensure!(untested.is_empty(), "provoke these: {untested:?}");
    Ok(())
}

impl<'a> Trial<'a> {
    async fn start(
        mut options: Options,
        settings: &[(&str, &str)],
        untested: &'a mut Vec<Kind>,
    ) -> Result<Self> {
        // No repair may make up for a false promise.
        options
            .env
            .extend(env(&[("BOROUGH_RAFT__DOWN_AFTER", "1h"), ("BOROUGH_LOG__SEGMENT_BYTES", "1048576")]));
        options.env.extend(env(settings));
        Ok(Self { cluster: Box::pin(Cluster::start(options)).await?, untested })
    }

    /// Starts a cluster whose last node leads, so that the first does not, and a kill causes an election.
    async fn led_by_last(
        nodes: usize,
        replicas: u32,
        settings: &[(&str, &str)],
        untested: &'a mut Vec<Kind>,
    ) -> Result<Self> {
        let zones = ["a", "b", "c", "d", "e"];
        let leader_zone = ("BOROUGH_PLACEMENT__LEADER_ZONES", *zones.get(nodes - 1).context("no zone")?);
        let options = Options { nodes, replicas, zones: zones.map(str::to_owned).to_vec(), ..preloaded()? };
        let settings = [settings, &[leader_zone]].concat();
        let trial = Box::pin(Self::start(options, &settings, untested)).await?;
        trial.last_leads().await?;
        Ok(trial)
    }

    async fn last_leads(&self) -> Result<()> {
        let last = Some(u64::try_from(self.cluster.nodes.len())?);
        let waiting = until(HEAL_LIMIT, "the last node to lead", || async {
            let shards = self.cluster.status().await?.shards;
            ensure!(shards.iter().all(|shard| shard.leader == last), "{shards:?}");
            Ok(())
        });
        Box::pin(waiting).await
    }

    fn finish(self) -> Result<()> {
        ensure!(self.untested.is_empty(), "provoke these: {:?}", self.untested);
        Ok(())
    }

    fn operator(&self) -> Operator {
        Operator::at(self.cluster.router.http.base())
    }

    fn first(&mut self) -> Result<&mut Node> {
        self.cluster.nodes.first_mut().context("no node")
    }

    fn last(&mut self) -> Result<&mut Node> {
        self.cluster.nodes.last_mut().context("no node")
    }

    /// Sets the wall clocks of all servers ahead.
    fn set_clocks(&self, offset_ns: u64) -> Result<()> {
        self.cluster.router.shim()?.set(Word::WallOffsetNs, offset_ns)?;
        self.cluster.nodes.iter().try_for_each(|node| node.shim()?.set(Word::WallOffsetNs, offset_ns))
    }

    fn set_links(&self, ends: &[(End, End)], rule: Rule) -> Result<()> {
        let ways = ends.iter().flat_map(|&(one, other)| [((one, other), rule), ((other, one), rule)]);
        self.cluster.links.as_ref().context("no proxies")?.set(0, ways.collect());
        Ok(())
    }

    /// Waits until these conditions are raised and the doctor's words allow so many failures. Returns their number.
    async fn promised(&self, kinds: &[Kind], expected: RangeInclusive<usize>) -> Result<usize> {
        let (admin, operator) = (admin(&self.cluster)?, self.operator());
        let waiting = until(HEAL_LIMIT, "the promise", || async {
            // The router may be cut off from the meta leader.
            let raised = if kinds.is_empty() { Vec::new() } else { admin.conditions().await? };
            ensure!(kinds.iter().all(|&kind| raised.iter().any(|found| found.is(kind))), "{raised:?}");
            let (_, printed, _) = operator.run("doctor").await?;
            let promises = ["loses no data if any one node fails", "loses no data if any 2 nodes fail"];
            let failures = promises.iter().position(|words| printed.contains(words)).map_or(0, |at| at + 1);
            ensure!(expected.contains(&failures), "{printed}");
            Ok(failures)
        });
        Box::pin(waiting)
            .await
            .with_context(|| format!("{expected:?} with {kinds:?}: {}", self.cluster.logs(10)))
    }

    /// Waits until the doctor gives only this reason for a smaller promise.
    async fn limited_by(&self, reason: &str) -> Result<()> {
        let (operator, words) = (self.operator(), format!("redundancy: while {reason}, "));
        let waiting = until(HEAL_LIMIT, reason, || async {
            let (_, printed, _) = operator.run("doctor").await?;
            ensure!(printed.contains(&words), "{printed}");
            Ok(())
        });
        Box::pin(waiting).await.with_context(|| self.cluster.logs(10))
    }

    /// [`Self::promised`], which also counts the kinds as tested.
    async fn provoked(&mut self, kinds: &[Kind], expected: RangeInclusive<usize>) -> Result<usize> {
        let failures = self.promised(kinds, expected).await?;
        self.untested.retain(|kind| !kinds.contains(kind));
        Ok(failures)
    }

    /// Kills as many nodes as the doctor allows, and writes. Returns their number.
    async fn survives(&mut self, kinds: &[Kind], expected: RangeInclusive<usize>) -> Result<usize> {
        let failures = self.provoked(kinds, expected).await?;
        if failures == 0 {
            return Ok(0);
        }
        self.cluster.nodes.iter_mut().rev().take(failures).try_for_each(|node| node.kill())?;
        let (http, document) = (self.cluster.http(), json!({}));
        let writing = until(HEAL_LIMIT, "a write", || async {
            let answer = http.put("/v1/users/promise", &document).send().await?;
            ensure!(answer.status < 300, "{answer}");
            Ok(())
        });
        Box::pin(writing).await.with_context(|| format!("{kinds:?}: {}", self.cluster.logs(10)))?;
        Ok(failures)
    }

    /// Tries the promise, and starts the killed nodes again.
    async fn holds(&mut self, kinds: &[Kind], expected: RangeInclusive<usize>) -> Result<()> {
        let failures = self.survives(kinds, expected).await?;
        for node in self.cluster.nodes.iter_mut().rev().take(failures) {
            node.launch().await?;
            node.wait_ready().await?;
        }
        Ok(())
    }

    /// Waits until five replicas allow two failures again.
    async fn recovers(&self) -> Result<()> {
        self.promised(&[], 2..=2).await.map(drop)
    }
}

async fn five_replicas(untested: &mut Vec<Kind>) -> Result<()> {
    let zones = ["a", "a", "a", "b", "c"].map(str::to_owned).to_vec();
    let options = Options { nodes: 5, replicas: 5, zones, links: true, ..preloaded()? };
    let settings = [
        // The first node to be killed is then the leader.
        ("BOROUGH_PLACEMENT__LEADER_ZONES", "typo,c"),
        ("BOROUGH_LIMITS__IDEMPOTENCY_BYTES_MAX", "65536"),
        ("BOROUGH_BACKUP_AGE_MAX", "1ms"),
        ("BOROUGH_ENGINE_CACHE_BYTES", "8388608"),
    ];
    let trial = &mut Trial::start(options, &settings, untested).await?;
    Box::pin(harmless(trial)).await?;
    Box::pin(absent_node(trial)).await?;
    Box::pin(troubled_machine(trial)).await?;
    Box::pin(deleted_files(trial)).await?;
    Box::pin(outgrown(trial)).await?;
    Box::pin(bad_links(trial)).await
}

async fn harmless(trial: &mut Trial<'_>) -> Result<()> {
    let http = trial.cluster.http();
    let put =
        async |path: &str, body: Value, status: u16| http.put(path, &body).expect(status).await.map(drop);
    put("/v1/users/first", json!({}), 201).await?;
    let mount = trial.cluster.dir().join("mount");
    std::fs::write(&mount, "a file is in the way")?;
    ensure!(back_up(&trial.cluster, &trial.operator(), BACK_UP).await.is_err());
    std::fs::remove_file(mount)?;
    for (name, max_bytes, document) in [("full", 3, json!({})), ("near", 100, json!({"v": "x".repeat(85)}))] {
        http.create_collection(name, &json!({"maxBytes": max_bytes})).await?;
        put(&format!("/v1/{name}/1"), document, 201).await?;
    }
    for name in ["twins", "accounts", "jobs"] {
        http.create_collection(name, &json!({})).await?;
    }
    for path in ["/v1/twins/1", "/v1/twins/2"] {
        put(path, json!({"email": "same"}), 201).await?;
    }
    let unique = json!({"fields": [{"field": "email"}], "unique": true});
    put("/admin/v1/collections/twins/indexes/main", unique, 202).await?;
    let mistaken = json!({"fields": [{"field": "emails[].address", "array": true}], "unique": true});
    put("/admin/v1/collections/accounts/indexes/main", mistaken, 202).await?;
    put("/admin/v1/subscriptions/run", json!({"collection": "jobs"}), 201).await?;
    put("/v1/jobs/1", json!({"at": "soon"}), 201).await?;
    put("/admin/v1/subscriptions/run", json!({"collection": "jobs", "notBefore": "at"}), 200).await?;
    http.post("/admin/v1/subscriptions/run:seek", &json!({"time": "oldest"})).expect(200).await?;
    tokens::create_aged(&trial.cluster, "old", 89).await?;
    tokens::create_aged(&trial.cluster, "early", -1).await?;
    let restores = [("running", Duration::from_secs(1800)), ("stopped", Duration::ZERO)];
    for (name, lease) in restores {
        Box::pin(crate::operations::backups::unfinished::begin(&trial.cluster, name, lease)).await?;
    }
    let kinds = [
        Kind::RESTORE_RUNNING,
        Kind::RESTORE_UNFINISHED,
        Kind::SHARED_ZONE,
        Kind::LEADER_ZONE_UNKNOWN,
        Kind::KEYS_EVICTED,
        Kind::BACKUP_MISSING,
        Kind::BACKUP_FAILING,
        Kind::QUOTA_FULL,
        Kind::QUOTA_NEAR,
        Kind::INDEX_BLOCKED,
        Kind::PATH_SUSPECT,
        Kind::JOB_TIMES_UNREADABLE,
        Kind::TOKEN_EXPIRING,
        Kind::TIME_AHEAD,
    ];
    trial.holds(&kinds, 2..=2).await?;
    trial.recovers().await?;
    for (name, _) in restores {
        http.delete(&format!("/admin/v1/collections/{name}")).expect(204).await?;
    }
    Ok(())
}

async fn absent_node(trial: &mut Trial<'_>) -> Result<()> {
    trial.first()?.kill()?;
    trial.holds(&[Kind::NODE_DOWN, Kind::SHARDS_UNDER_REPLICATED], 1..=1).await?;
    let held = HeldStart::spawn(trial.first()?)?;
    trial.holds(&[Kind::NODE_STARTING], 1..=1).await?;
    drop(held);
    trial.first()?.terminate().await?;
    trial.first()?.launch().await?;
    trial.recovers().await
}

async fn troubled_machine(trial: &mut Trial<'_>) -> Result<()> {
    for (kind, word, value) in [
        (Kind::DISK_FULL, Word::FreeBytes, FULL_DISK_FREE_BYTES),
        (Kind::CLOCK_WRONG, Word::WallOffsetNs, 86_400 * 1_000_000_000),
    ] {
        trial.first()?.shim()?.set(word, value)?;
        trial.holds(&[kind], 1..=1).await?;
        trial.first()?.shim()?.set(word, 0)?;
        trial.recovers().await?;
    }

    trial.first()?.shim()?.set(Word::SyncDelayMs, 1200)?;
    // An idle node does not flush.
    trial.cluster.http().put("/v1/users/slow-disk", &json!({})).expect(201).await?;
    trial.holds(&[Kind::DISK_SLOW], 1..=1).await?;
    trial.first()?.shim()?.set(Word::SyncDelayMs, 0)?;
    trial.recovers().await?;

    let lowered = open_files::lower_limit(trial.first()?).await?;
    trial.holds(&[Kind::OPEN_FILES_HIGH], 1..=1).await?;
    lowered.undo(trial.first()?).await?;

    let set_free = |cluster: &Cluster, bytes: u64| {
        cluster.nodes.iter().take(3).try_for_each(|node| node.shim()?.set(Word::FreeBytes, bytes))
    };
    set_free(&trial.cluster, FULL_DISK_FREE_BYTES)?;
    trial.holds(&[Kind::WRITES_BLOCKED], 0..=0).await?;
    set_free(&trial.cluster, 0)?;
    trial.recovers().await
}

async fn deleted_files(trial: &mut Trial<'_>) -> Result<()> {
    let dir = trial.first()?.data_dir.clone();
    let (part, _) = lost_files::obstruct_log(&dir)?;
    trial.holds(&[Kind::FILES_LOST], 1..=1).await?;
    std::fs::remove_dir(dir.join(part).join(lost_files::OBSTACLE))?;
    // It stays as a warning.
    trial.holds(&[Kind::FILES_LOST], 2..=2).await?;
    trial.recovers().await
}

async fn outgrown(trial: &mut Trial<'_>) -> Result<()> {
    let operator = trial.operator();
    let once = "run `borough backup run --to LOCATION --one-off`";
    until(HEAL_LIMIT, "a backup", || back_up(&trial.cluster, &operator, once)).await?;
    let large = json!({"text": "x".repeat(1_000_000)});
    for id in 0..9 {
        trial.cluster.http().put(&format!("/v1/users/large-{id}"), &large).expect(201).await?;
    }
    trial.holds(&[Kind::BACKUP_STALE, Kind::BACKUP_GAP, Kind::ENGINE_CACHE_SMALL], 2..=2).await?;
    trial.recovers().await
}

async fn bad_links(trial: &mut Trial<'_>) -> Result<()> {
    let cut = Rule { reset: 1.0, ..Rule::default() };
    // If one of two nodes that are cut off from each other leads the meta group, only one of them is in doubt.
    for (end, expected) in [(End::Router(1), 0..=0), (End::Node(2), 0..=1)] {
        trial.set_links(&[(end, End::Node(1))], cut)?;
        trial.holds(&[], expected).await?;
        trial.set_links(&[], cut)?;
        trial.recovers().await?;
    }
    let slow = Rule { delay: Duration::from_millis(220), ..Rule::default() };
    trial.set_links(&[2, 3, 4, 5].map(|peer| (End::Node(1), End::Node(peer))), slow)?;
    trial.holds(&[Kind::LINK_SLOW], 0..=0).await
}

async fn damage(untested: &mut Vec<Kind>) -> Result<()> {
    let mut trial = Trial::start(preloaded()?, &[], untested).await?;
    Box::pin(block_repair(&mut trial.cluster)).await?;
    trial.holds(&[Kind::REPLICA_DAMAGED, Kind::REPAIR_BLOCKED], 0..=0).await
}

async fn differing_replicas(untested: &mut Vec<Kind>) -> Result<()> {
    let mut trial = Trial::start(preloaded()?, &[("BOROUGH_SCRUB_PERIOD", "1s")], untested).await?;
    let http = trial.cluster.http();
    http.put("/v1/users/1", &json!({"n": 0})).expect(201).await?;
    restart(&mut trial.cluster, 3, &[("JEPSEN_DEFECT", "apply-twice")]).await?;
    trial.promised(&[], 1..=1).await?;
    http.post("/v1/users/1:add", &json!({"add": {"n": 1}})).expect(200).await?;
    trial.holds(&[Kind::REPLICAS_DIFFER], 0..=0).await
}

async fn too_few_nodes(untested: &mut Vec<Kind>) -> Result<()> {
    let mut trial = Trial::start(preloaded()?, &[("BOROUGH_PURGE_PERIOD", "1ms")], untested).await?;
    trial.holds(&[Kind::ERASURE_OVERDUE], 1..=1).await?;
    let operator = trial.operator();
    until(HEAL_LIMIT, "the call", || operator.ok("cluster set-replicas 2")).await?;
    trial.holds(&[Kind::LOW_REDUNDANCY], 0..=0).await?;
    trial.cluster.nodes.iter_mut().skip(1).try_for_each(|node| node.kill())?;
    trial.holds(&[Kind::NO_QUORUM, Kind::SHARDS_UNAVAILABLE], 0..=0).await
}
