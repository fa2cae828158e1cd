//! A node's part in a local split: one pass over a checkpoint of its replica of the source writes the seeds of its
//! replicas of the targets. They are installed only if the catalog chooses them (I5).
//!
//! Whatever goes wrong here only gives the pass up. Its replicas then get snapshots, or the meta leader asks for another
//! checkpoint. Seeds are staged like snapshots, so a start removes what a crash has left, and a purge waits for them (I20).
//!
//! "Local split" in `docs/internals/protocols.md` describes the whole protocol.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_node_storage::store::{PointInTime, Space, StoreError};
use borough_proto::wire::{self, HashRange};
use borough_proto::{ClusterMap, GroupId, NodeId, ReplicaId, ShardId};
use borough_state::reshard::Phase;
use borough_state::reshard::seed::{Seeded, Seeder, Target};
use bytes::Bytes;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::node::{Membership, Node};
use crate::raft::Group;
use crate::shard::Shard;
use crate::shard::checkpoints::Scanned;

const POLL: Duration = Duration::from_millis(20);
const CLEAN_EVERY: Duration = Duration::from_millis(200);
/// How long the node may take to open its replicas of the targets.
const OPEN_MAX: Duration = Duration::from_secs(10);
/// The most that one step reads.
const STEP_BYTES_MAX: usize = 1 << 20;

/// The error says why the pass is given up.
type Result<T> = std::result::Result<T, String>;

/// Takes part in every local split, until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    tokio::select! {
        biased;
        () = node.stop.cancelled() => {}
        () = Box::pin(watch_sources(&node)) => {}
        () = Box::pin(take_checkpoints(&node)) => {}
    }
}

/// The split or merge that has its targets on this node. The catalog allows only one.
fn own_reshard<'a>(membership: &Membership, map: &'a ClusterMap) -> Option<&'a wire::Reshard> {
    map.wire().running_reshards().find(|running| running.nodes().any(|id| id == membership.node_id().get()))
}

async fn watch_sources(node: &Node) {
    loop {
        sleep(CLEAN_EVERY).await;
        give_up_useless(node);
        node.groups.set_urgent_snapshots(urgent_targets(node));
    }
}

/// A checkpoint keeps all that is overwritten after it. A replica that replays its log may reach one at any time.
fn give_up_useless(node: &Node) {
    let (map, shards) = (node.map.get(), node.shards.load_full());
    for shard in shards.values() {
        shard.machine.checkpoints.give_up_if(|id, own| {
            let is_journaling = shard.machine.header().phase() == Phase::Journaling;
            !is_useful(&map, node.node_id(), id, own, is_journaling)
        });
    }
}

/// The targets of a local split whose journal is filling. The seal waits for their snapshots, and the journal grows
/// until then, however much of it has been read.
fn urgent_targets(node: &Node) -> Vec<GroupId> {
    let map = node.map.get();
    let Some(running) = own_reshard(&node.membership, &map).filter(|running| running.local) else {
        return Vec::new();
    };
    let source = running.sources.first().and_then(|info| node.shard(ShardId(info.id)));
    if !source.as_ref().is_some_and(is_journal_filling) {
        return Vec::new();
    }
    running.targets.iter().map(|info| GroupId::from(ShardId(info.id))).collect()
}

/// Whether writes have filled a quarter of the journal. The split then stops giving way to them.
fn is_journal_filling(source: &Shard) -> bool {
    let header = source.machine.header();
    header.journal_bytes > header.journal_bytes_max / 4
}

/// Whether the `own` seeds of `node` for the split `id` are chosen, or still may be.
fn is_useful(map: &ClusterMap, node: NodeId, id: u64, own: &wire::Seeds, is_journaling: bool) -> bool {
    // The id of a split is the epoch of its first map.
    let Some(running) = map.wire().reshard(id) else {
        return id > map.epoch();
    };
    let has_targets = running.targets.iter().all(|target| replica_on(target, node).is_some());
    has_targets && running.seeds.as_deref().map_or(is_journaling, |chosen| chosen == own)
}

fn replica_on(shard: &wire::ShardInfo, node: NodeId) -> Option<ReplicaId> {
    shard.replicas.iter().find(|replica| replica.node == node.get()).map(|replica| ReplicaId(replica.id))
}

async fn take_checkpoints(node: &Node) {
    let mut maps = node.map.watch();
    loop {
        let map = Arc::clone(&maps.borrow_and_update());
        let Some(reshard) = own_reshard(&node.membership, &map).filter(|running| running.awaits_seeds())
        else {
            let _ = maps.changed().await;
            continue;
        };
        let source = reshard.sources.first().and_then(|info| Some((info.id, node.shard(ShardId(info.id))?)));
        if let Some((shard, source)) = source
            && let Some(scanned) = source.machine.checkpoints.take(reshard.id)
        {
            let pass = Pass { node, reshard, shard, source, index: scanned.checkpoint.index };
            Box::pin(pass.run(scanned)).await;
        } else {
            sleep(POLL).await;
        }
    }
}

struct Pass<'a> {
    node: &'a Node,
    reshard: &'a wire::Reshard,
    /// The id of the source.
    shard: u32,
    source: Shard,
    /// The checkpoint's log index.
    index: u64,
}

/// The space for the seed of this node's replica of one target.
struct Staged<'a> {
    target: &'a wire::ShardInfo,
    group: Arc<Group>,
    generation: u64,
    space: Arc<dyn Space>,
}

/// What each step takes to a thread that may block.
struct Work {
    scan: PointInTime,
    seeder: Seeder,
}

impl Work {
    /// Writes about `bytes` of records. Returns how much it has read, or `None` at the end.
    fn step(&mut self, bytes: usize) -> std::result::Result<Option<usize>, StoreError> {
        let Some(chunk) = self.scan.next_chunk(bytes)? else { return Ok(None) };
        if let Some((last, _)) = chunk.last() {
            self.scan.acknowledge(last.clone());
        }
        let read = chunk.iter().map(|(key, value)| key.len() + value.len()).sum();
        chunk.into_iter().try_for_each(|(key, value)| self.seeder.add(&key, value))?;
        Ok(Some(read))
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::result::Result<T, StoreError> + Send + 'static,
) -> Result<T> {
    crate::base::blocking::run(work)
        .await
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())
}

impl<'a> Pass<'a> {
    async fn run(&self, scanned: Scanned) {
        crash::reached("checkpoint-taken");
        let mut staged = Vec::new();
        let result = match self.write_until_chosen(scanned, &mut staged).await {
            Ok(seeded) => {
                crash::reached("seeds-chosen");
                assert_eq!(staged.len(), seeded.len(), "each target needs one seed");
                let mut installs = Vec::new();
                for (space, seeded) in staged.into_iter().zip(seeded) {
                    installs.push(space.install(seeded));
                }
                join_all(installs).await.into_iter().collect::<Result<()>>()
            }
            Err(reason) => {
                for space in staged {
                    space.discard().await;
                }
                Err(reason)
            }
        };
        let (operation, shard) = (self.reshard.operation, self.shard);
        match result {
            // The pass stays in the reports, or the meta leader might see neither it nor the installed seeds.
            Ok(()) => tracing::info!(operation, shard, "split this node's replica of a shard"),
            Err(reason) => {
                tracing::info!(operation, shard, reason, "gave up splitting this node's replica of a shard");
                self.source.machine.checkpoints.give_up_if(|_, seeds| seeds.checkpoint == self.index);
            }
        }
        self.node.reports.send_now.notify_one();
    }

    /// Returns once the catalog has chosen the seeds that it has written to `staged`.
    async fn write_until_chosen(
        &self,
        scanned: Scanned,
        staged: &mut Vec<Staged<'a>>,
    ) -> Result<Vec<Seeded>> {
        for target in &self.reshard.targets {
            staged.push(self.stage(target).await?);
        }
        let Work { scan, seeder } = self.write(scanned, staged).await?;
        drop(scan);
        let other_bytes = seeder.other_bytes();
        let seeded = blocking(move || seeder.finish()).await?;
        // The scan of a space that was dropped meanwhile may have ended early.
        self.check()?;
        crash::reached("seeds-written");
        let hashes: Vec<Bytes> = seeded.iter().map(|seeded| seeded.hash.clone()).collect();
        let own = wire::Seeds { checkpoint: self.index, hashes: hashes.clone() };
        self.source.machine.checkpoints.note(self.index, other_bytes, hashes);
        self.node.reports.send_now.notify_one();
        while !self.running_is(|running| running.seeds.as_deref() == Some(&own)) {
            self.check()?;
            sleep(POLL).await;
        }
        Ok(seeded)
    }

    async fn stage(&self, target: &'a wire::ShardInfo) -> Result<Staged<'a>> {
        let replica = replica_on(target, self.node.node_id()).ok_or("the new shards are on other nodes")?;
        let since = Instant::now();
        let group = loop {
            self.check()?;
            match self.node.groups.replica(replica) {
                Some(group) => break group,
                None if since.elapsed() > OPEN_MAX => {
                    return Err(format!("replica {replica} has not opened"));
                }
                None => sleep(POLL).await,
            }
        };
        let state = Arc::clone(&group.state);
        let (generation, space) = blocking(move || state.stage()).await?;
        Ok(Staged { target, group, generation, space })
    }

    /// Gives the seeder every record of the checkpoint.
    async fn write(&self, Scanned { checkpoint, scan }: Scanned, staged: &[Staged<'a>]) -> Result<Work> {
        let mut targets = Vec::new();
        for Staged { target, space, .. } in staged {
            targets.push(Target { hashes: HashRange::of_shard(target), space: Arc::clone(space) });
        }
        let shard = self.shard;
        let mut work = blocking(move || {
            let seeder = Seeder::new(shard, checkpoint, |key| scan.get(key), targets)?;
            Ok(Work { scan, seeder })
        })
        .await?;
        loop {
            self.check()?;
            // On a full disk it keeps what it has, so that the meta leader can tell whether that is the cause.
            if self.running_is(|running| running.paused) || self.node.disk.full.load(Ordering::Relaxed) {
                sleep(CLEAN_EVERY).await;
                continue;
            }
            let (started, wanted) = (Instant::now(), self.node.admission.pacer.piece().min(STEP_BYTES_MAX));
            let (stepped, read) = blocking(move || work.step(wanted).map(|read| (work, read))).await?;
            work = stepped;
            let Some(read) = read else { return Ok(work) };
            crash::reached("seeds-partly-written");
            for (Staged { group, .. }, bytes) in staged.iter().zip(work.seeder.document_bytes()) {
                group.state.staged_bytes.store(bytes, Ordering::Relaxed);
            }
            self.source.machine.checkpoints.note(self.index, work.seeder.other_bytes(), Vec::new());
            // At a low rate, the wait can outlast the split.
            let mut pacing = Box::pin(self.pace(started, read));
            while timeout(CLEAN_EVERY, pacing.as_mut()).await.is_err() {
                self.check()?;
            }
        }
    }

    /// Waits after a step. The pass gives way to requests until their writes have filled a quarter of the journal.
    async fn pace(&self, started: Instant, bytes: usize) {
        let pacer = &self.node.admission.pacer;
        if is_journal_filling(&self.source) {
            return pacer.wait_at_full_rate(bytes).await;
        }
        if self.node.config.limits.snapshots_give_way {
            pacer.idle_after(started).await;
        }
        pacer.wait(bytes).await;
    }

    /// Whether the split is running, and `holds` for it in the newest map.
    fn running_is(&self, holds: impl FnOnce(&wire::Reshard) -> bool) -> bool {
        let map = self.node.map.get();
        map.wire().reshard(self.reshard.id).is_some_and(holds)
    }

    /// Fails once the checkpoint is given up, which comes before the source's space is dropped.
    fn check(&self) -> Result<()> {
        if self.node.groups.replica(self.source.group.replica).is_none() {
            return Err("the replica has stopped".to_owned());
        }
        if !self.source.machine.checkpoints.is_latest(self.index) {
            return Err("its checkpoint is no longer needed".to_owned());
        }
        Ok(())
    }
}

impl Staged<'_> {
    /// After an error the space may be in use. If it is not, the next start or the replica's removal deletes it.
    async fn install(self, seeded: Seeded) -> Result<()> {
        let (space, voters) = (Arc::clone(&self.space), &self.target.replicas);
        if Box::pin(self.group.install_seed(self.generation, space, seeded.index, voters)).await? {
            self.group.state.staged_bytes.store(0, Ordering::Relaxed);
            crash::reached("seed-installed");
        } else {
            // Another replica has the seed, and sends a snapshot.
            self.discard().await;
        }
        Ok(())
    }

    async fn discard(self) {
        let (state, generation) = (Arc::clone(&self.group.state), self.generation);
        state.staged_bytes.store(0, Ordering::Relaxed);
        drop(self.space);
        if let Err(error) = blocking(move || state.unstage(generation)).await {
            tracing::warn!(group = %self.group.group, error, "failed to remove a split's data; will retry at the next start or purge");
        }
    }
}
