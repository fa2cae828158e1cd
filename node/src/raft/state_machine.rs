//! Raft's state machine over a replica's space in the engine.
//!
//! The effects of entries, the applied position and the membership reach the engine in one atomic batch (I4).
//! A Raft snapshot here is just a flush of the engine, which allows the log up to it to be purged (I2). A
//! peer receives a point-in-time scan taken at the time of sending.

mod holds;
mod read_ahead;
mod spill;
mod witness;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use borough_proto::{GroupId, ReplicaId, wire};
use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, RaftSnapshotBuilder};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::holds::Hold;
pub(super) use self::holds::Progress;
use borough_node_storage::fault::crash;
use borough_node_storage::store::snapshot::{PointInTime, VersionedSpace};
use borough_node_storage::store::{DamageLatch, Engine, Space, SpaceId, StoreError, Watched};
use borough_node_storage::wal::GroupLog;

use self::read_ahead::ReadAhead;
use self::spill::SpillSpace;
use self::witness::Witness;
use super::content_hash::Scrub;
use super::drains::Drains;
use super::invariants::Invariants;
use super::leadership::lag::{Followers, Meter};
use super::leadership::lease::{Lease, Promise};
use super::log_storage::{UNREAD, read_lazily};
use super::timeline::{Stage, Timeline};
use super::transport::notices::Notices;
use super::types::{
    LogId, Reply, SnapshotMeta, StoredMembership, TypeConfig, applied_from_wire, applied_to_wire,
    log_id_to_wire, proposal_message,
};
use crate::base::apply_memory::{Reservation, Shortage};
use crate::base::blocking::Adaptive;

/// The prefix of Raft's own keys in a space. State machines must not touch them.
pub(super) const RAFT_PREFIX: &[u8] = b"r/";
/// Key of the applied position.
pub(super) const APPLIED_KEY: &[u8] = b"r/applied";
/// How long a snapshot installation waits for the replaced space to be deleted.
const DROP_TIMEOUT: Duration = Duration::from_secs(2);
/// The most entries in one engine batch.
const BATCH_ENTRIES_MAX: usize = 512;
/// The command bytes after which an engine batch ends. One large batch costs the engines more than several
/// small ones.
const BATCH_BYTES: usize = 32 << 10;
/// If batches take longer than this on average, as when they read old values from disk, they are applied on a
/// blocking thread.
const SLOW_BATCH: Duration = Duration::from_micros(750);

/// What a group replicates: a shard's documents or the catalog.
pub trait Machine: Send + Sync + 'static {
    /// Rebuilds the in-memory state from `space`. Called at startup and after a snapshot is installed.
    ///
    /// # Errors
    /// [`StoreError`] when the space cannot be read.
    fn load(&self, space: &VersionedSpace) -> Result<(), StoreError>;

    /// Applies commands in order and `position` (a key and its value) in one atomic batch (I4), then
    /// makes the effects visible to the cache (I7).
    ///
    /// # Errors
    /// [`StoreError`]; the replica then stops.
    fn apply(
        &self,
        space: &VersionedSpace,
        commands: &[(u64, Bytes)],
        position: (Bytes, Bytes),
    ) -> Result<Vec<Reply>, StoreError>;

    /// Like [`Self::apply`], but it may stop after any command, and returns only the replies up to there.
    /// It calls `position` once with their number, before any effect is visible. After a [`Shortage`] it has done
    /// neither, and is called again with the memory that was `reserved` for it.
    ///
    /// # Errors
    /// [`StoreError`]; the replica then stops.
    fn apply_some(
        &self,
        space: &VersionedSpace,
        commands: &[(u64, Bytes)],
        _reserved: Option<Reservation>,
        position: &mut dyn FnMut(usize) -> (Bytes, Bytes),
    ) -> Result<Result<Vec<Reply>, Shortage>, StoreError> {
        self.apply(space, commands, position(commands.len())).map(Ok)
    }

    /// Called after each batch, before its index is published. `begin_scan` starts a scan of the state that it has left.
    fn after_batch(&self, _begin_scan: &dyn Fn() -> PointInTime) {}

    /// Where keys are loaded ahead of apply. `None` if the machine's state is in memory.
    fn load_threads(&self) -> Option<&Arc<Adaptive>> {
        None
    }

    /// The keys that applying `command` will read, as far as they are known before.
    fn keys_read_by(&self, _command: Bytes) -> Vec<Bytes> {
        Vec::new()
    }

    /// What the limits on the group's log are multiplied by.
    fn limit_factor(&self) -> u64 {
        1
    }

    /// Whether a follower that is away for seconds would fall behind the usual log.
    fn log_grows_fast(&self) -> bool {
        false
    }

    /// About the size of its data, which the duration of a snapshot's transfer follows.
    fn data_bytes(&self) -> u64 {
        0
    }
}

/// The applied position, and the membership at that position.
#[derive(Debug, Clone)]
struct Position {
    applied: Option<LogId>,
    membership: StoredMembership,
    /// The stored form of the position, cached so that the membership is not converted for every batch.
    record: wire::AppliedState,
}

impl Position {
    fn new(applied: Option<LogId>, membership: StoredMembership) -> Self {
        Self { applied, record: applied_to_wire(applied.as_ref(), &membership), membership }
    }

    /// Encodes the record that is stored with the data at `applied`.
    fn encoded_at(&mut self, applied: &LogId) -> Bytes {
        self.record.applied = Some(log_id_to_wire(applied));
        self.record.encode_to_vec().into()
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.membership.voter_ids().collect()
    }
}

/// One replica's state: shared by Raft's worker, readers and snapshot senders.
pub struct ReplicaState {
    pub id: ReplicaId,
    pub group: GroupId,
    engine: Arc<dyn Engine>,
    log: GroupLog,
    machine: Arc<dyn Machine>,
    space: ArcSwap<Generation>,
    overlay_bytes_max: u64,
    /// The last index of the batch being applied. Never below the applied index.
    applying: AtomicU64,
    applies: Arc<Adaptive>,
    read_ahead: ReadAhead,
    /// Set by [`Self::stop_applying`].
    stopped: AtomicBool,
    /// Held while a batch is applied, so that a scan starts at an exact position.
    position: Mutex<Position>,
    /// The voters of the applied membership and of any later ones in the log. Readable without waiting for a
    /// batch to be applied.
    voters: ArcSwap<BTreeSet<u64>>,
    /// On the leader: for each new replica, the index up to which its log is throttled like a snapshot.
    owed: Mutex<BTreeMap<u64, u64>>,
    applied_index: watch::Sender<u64>,
    /// What the last flush made durable.
    flushed: Mutex<Option<SnapshotMeta>>,
    /// The latest background drain of the write buffer. One runs at a time, and writes what was buffered when
    /// it started.
    draining: Mutex<Option<JoinHandle<()>>>,
    /// Schedules the drains of all replicas on the node.
    drains: Arc<Drains>,
    /// Holds on the log for snapshot transfers.
    held: Mutex<HashMap<u64, Hold>>,
    /// The key of the next entry in `held`.
    next_hold: AtomicU64,
    /// The generation of the next incoming snapshot or spill.
    next_generation: Arc<AtomicU64>,
    /// The staged generations that were given up since the last one was installed.
    unstaged: Arc<Mutex<Vec<u64>>>,
    /// Bytes of a snapshot that have arrived and are not installed yet.
    pub staged_bytes: AtomicU64,
    /// The last index of the latest snapshot that began to arrive, and how often the copy had started again by then.
    copy: Mutex<Option<(u64, u32)>>,
    /// On the leader: no quorum is replying, so it sends nothing that would keep the others from electing a
    /// leader.
    pub deaf: watch::Sender<bool>,
    pub(super) lag: Mutex<Meter>,
    pub(super) followers: Followers,
    pub(super) notices: Notices,
    pub(super) promise: Promise,
    pub(super) lease: Lease,
    /// Notified when the log gets new entries.
    pub(super) appended: tokio::sync::Notify,
    pub timeline: Timeline,
    /// Set by whatever meets damage in the replica's space or log.
    pub(crate) damage: DamageLatch,
    /// The other replicas that have told this one, while it led, that they are damaged.
    damaged_peers: Mutex<BTreeSet<ReplicaId>>,
    pub(crate) scrub: Scrub,
    witness: Option<Witness>,
    pub(super) invariants: Invariants,
}

/// A replica's space and its generation number.
pub struct Generation {
    pub number: u64,
    pub space: VersionedSpace,
}

/// A snapshot's data: nothing for our own (it is scanned when sent), a staged space for a received one.
#[derive(Debug)]
pub enum SnapshotData {
    Local,
    Staged { generation: u64 },
}

impl ReplicaState {
    /// Opens the replica's space and loads the state machine from it.
    ///
    /// # Errors
    /// [`StoreError`] if the engine fails, holds corrupt data or is behind the log's purged position (I2,
    /// I10).
    pub(super) fn open(
        id: ReplicaId,
        group: GroupId,
        engine: Arc<dyn Engine>,
        log: GroupLog,
        machine: Arc<dyn Machine>,
        overlay_bytes_max: u64,
        drains: Arc<Drains>,
    ) -> Result<Arc<Self>, StoreError> {
        let generation = log.state().generation;
        let damage = DamageLatch::default();
        let space = engine.open_space(SpaceId { replica: id, generation })?;
        let space = VersionedSpace::new(Watched::wrap(space, &damage));
        let position = read_position(&space, id)?;
        machine.load(&space)?;
        let applied = position.applied.map_or(0, |applied| applied.index);
        let purged = log.state().purged.map_or(0, |(_, index)| index);
        if applied < purged {
            let detail = format!("engine is at index {applied}, but the log was purged through {purged}");
            return Err(StoreError::Damaged { space: id.to_string(), detail });
        }
        let promise = Promise::new(log.vote());
        Ok(Arc::new(Self {
            id,
            group,
            engine,
            log,
            machine,
            space: ArcSwap::from_pointee(Generation { number: generation, space }),
            overlay_bytes_max,
            applying: AtomicU64::new(applied),
            applies: Adaptive::new(SLOW_BATCH, 1),
            read_ahead: ReadAhead::default(),
            stopped: AtomicBool::new(false),
            voters: ArcSwap::from_pointee(position.voters()),
            position: Mutex::new(position),
            owed: Mutex::default(),
            applied_index: watch::Sender::new(applied),
            flushed: Mutex::new(None),
            draining: Mutex::new(None),
            drains,
            held: Mutex::default(),
            next_hold: AtomicU64::new(0),
            next_generation: Arc::new(AtomicU64::new(generation + 1)),
            unstaged: Arc::default(),
            staged_bytes: AtomicU64::new(0),
            copy: Mutex::new(None),
            deaf: watch::Sender::new(false),
            lag: Mutex::default(),
            followers: Followers::default(),
            notices: Notices::default(),
            promise,
            lease: Lease::default(),
            appended: tokio::sync::Notify::new(),
            timeline: Timeline::default(),
            damage,
            damaged_peers: Mutex::default(),
            scrub: Scrub::default(),
            witness: None,
            invariants: Invariants::default(),
        }))
    }

    /// The current space. Installing a snapshot replaces it.
    pub fn space(&self) -> Arc<Generation> {
        self.space.load_full()
    }

    /// See [`Machine::limit_factor`].
    pub(super) fn limit_factor(&self) -> u64 {
        self.machine.limit_factor()
    }

    /// See [`Machine::log_grows_fast`].
    pub(super) fn log_grows_fast(&self) -> bool {
        self.machine.log_grows_fast()
    }

    /// See [`Machine::data_bytes`].
    pub(super) fn data_bytes(&self) -> u64 {
        self.machine.data_bytes()
    }

    /// The replica's log.
    pub fn log(&self) -> &GroupLog {
        &self.log
    }

    /// The index up to which the engine is known to be durable, which is the index of Raft's own snapshot.
    pub fn flushed_index(&self) -> u64 {
        self.flushed.lock().as_ref().and_then(|meta| meta.last_log_id).map_or(0, |last| last.index)
    }

    /// Records that the log up to `index` is sent to the new replica `to` at the snapshot rate.
    pub fn owes(&self, to: ReplicaId, index: u64) {
        self.owed.lock().insert(to.get(), index);
    }

    /// The index up to which this replica's log is throttled, if it is. As a voter it would delay writes
    /// until it got there.
    pub fn owed(&self, replica: u64) -> Option<u64> {
        self.owed.lock().get(&replica).copied()
    }

    /// Adds the voters of a newly appended membership, which may be needed to commit it.
    pub fn expect_voters(&self, voters: impl Iterator<Item = u64>) {
        let mut expected = BTreeSet::clone(&self.voters.load());
        expected.extend(voters);
        self.voters.store(Arc::new(expected));
    }

    /// Whether the replica is a voter in the applied membership or in a later one in the log.
    pub fn is_voter(&self, replica: ReplicaId) -> bool {
        self.voters.load().contains(&replica.get())
    }

    /// Index of the last applied entry, and a way to wait for later ones.
    pub fn applied_index(&self) -> watch::Receiver<u64> {
        self.applied_index.subscribe()
    }

    /// Index of the last applied entry.
    pub fn applied(&self) -> u64 {
        *self.applied_index.borrow()
    }

    /// Call after reading. Returns the index that the read includes, or `None` if the read may have seen part
    /// of a batch that is still being applied.
    pub fn settled(&self) -> Option<u64> {
        let applying = self.applying.load(Ordering::Acquire);
        let applied = self.applied();
        (applied >= applying).then_some(applied)
    }

    /// Call after reading. Waits until any batch that the read may have partly seen is visible to all later
    /// reads, in both the engine and the cache. Returns the index that the read includes.
    pub async fn settle(&self) -> u64 {
        let applying = self.applying.load(Ordering::Acquire);
        let now = self.applied();
        if now >= applying {
            return now;
        }
        // The sender lives as long as `self`.
        let mut applied = self.applied_index.subscribe();
        applied.wait_for(|&applied| applied >= applying).await.map_or(now, |applied| *applied)
    }

    /// Starts a point-in-time scan of the applied state, and returns it with its position. Writes continue
    /// meanwhile, at any rate.
    pub fn begin_scan(&self) -> (PointInTime, SnapshotMeta) {
        // A snapshot of a witness would replace an intact copy with an empty one (I17).
        assert!(!self.is_witness(), "{} is a witness, and has no data to scan", self.id);
        let spill = Arc::new(SpillSpace::of(self));
        let position = self.position.lock();
        let scan = self.space.load().space.begin_spilling_scan(self.overlay_bytes_max, spill);
        (scan, SnapshotMeta { last_log_id: position.applied, last_membership: position.membership.clone() })
    }

    /// Creates an empty space to receive a snapshot in, replacing any leftover from an earlier transfer.
    ///
    /// # Errors
    /// [`StoreError`] from the engine.
    pub fn stage(&self) -> Result<(u64, Arc<dyn borough_node_storage::store::Space>), StoreError> {
        let generation = self.next_generation.fetch_add(1, Ordering::Relaxed);
        let id = SpaceId { replica: self.id, generation };
        self.engine.drop_space(id)?;
        Ok((generation, self.engine.open_space(id)?))
    }

    /// Whether a staged space gains from [`Space::ingest`]. On sled, its bursts of batches would only delay readers.
    pub(super) fn has_tables(&self) -> bool {
        self.engine.takes_long_batches()
    }

    /// Records that a snapshot up to `last_index` begins to arrive.
    pub(super) fn begin_copy(&self, last_index: u64) {
        let restarts = self.copy_restarts().map_or(0, |restarts| restarts.saturating_add(1));
        *self.copy.lock() = Some((last_index, restarts));
    }

    /// While this replica is being copied by snapshots, how often that has started again. A new replica is complete only
    /// once it votes.
    pub(crate) fn copy_restarts(&self) -> Option<u32> {
        let (last_index, restarts) = (*self.copy.lock())?;
        (self.applied() < last_index || !self.is_voter(self.id)).then_some(restarts)
    }

    /// Deletes a staged space.
    ///
    /// # Errors
    /// [`StoreError`] from the engine.
    pub fn unstage(&self, generation: u64) -> Result<(), StoreError> {
        self.unstaged.lock().push(generation);
        self.engine.drop_space(SpaceId { replica: self.id, generation })
    }

    /// Whether a generation was replaced or given up. Its space is left only if its removal has failed, or is under way.
    pub(crate) fn has_abandoned(&self, generation: u64) -> bool {
        let current = self.space.load().number;
        generation < current || (generation > current && self.unstaged.lock().contains(&generation))
    }

    /// Waits for the batch that is being applied, and discards later ones. Raft's worker outlives its shutdown, and
    /// would otherwise fail on a space that was dropped meanwhile.
    pub(super) fn stop_applying(&self) {
        let _position = self.position.lock();
        self.stopped.store(true, Ordering::Relaxed);
    }

    async fn apply(self: &Arc<Self>, mut items: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let mut reserved = None;
        while !items.is_empty() {
            self.read_ahead();
            let (state, memory) = (Arc::clone(self), reserved.take());
            let (later, shortage) = self.applies.run(move || state.apply_batch(items, memory)).await??;
            items = later;
            if let Some(shortage) = shortage {
                // Any number of replicas may wait, so they keep no entries in memory.
                for (entry, _) in &mut items {
                    entry.payload = UNREAD;
                }
                reserved = Box::pin(shortage.wait()).await;
                if self.stopped.load(Ordering::Relaxed) {
                    break;
                }
                items = read_lazily(self, items).collect::<io::Result<_>>()?;
            } else if !items.is_empty() {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Returns the items that the machine has left for the next batch, and the memory that they must wait for.
    fn apply_batch(
        &self,
        mut items: Vec<EntryResponder<TypeConfig>>,
        reserved: Option<Reservation>,
    ) -> io::Result<(Vec<EntryResponder<TypeConfig>>, Option<Shortage>)> {
        let Some(mut last) = items.last().map(|(entry, _)| entry.log_id) else { return Ok((items, None)) };
        let mut position = self.position.lock();
        if self.stopped.load(Ordering::Relaxed) {
            return Ok((Vec::new(), None));
        }
        let mut commands = Vec::with_capacity(items.len());
        for (entry, _) in &items {
            if let EntryPayload::Normal(proposal) = &entry.payload {
                commands.push((entry.log_id.index, proposal_message(proposal)));
            }
        }
        let (mut membership_after, mut later) = (None, Vec::new());
        let mut end_batch = |applied: usize| {
            if let Some(&(next, _)) = commands.get(applied) {
                later = items.split_off(items.partition_point(|(entry, _)| entry.log_id.index < next));
                last = items.last().map_or(last, |(entry, _)| entry.log_id);
            }
            self.invariants.check(|at| items.iter().for_each(|(entry, _)| at.apply(entry.log_id.index)));
            for (entry, _) in &items {
                if let EntryPayload::Membership(membership) = &entry.payload {
                    let membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                    membership_after = Some(Position::new(Some(last), membership));
                }
            }
            self.applying.store(last.index, Ordering::Release);
            let encoded = membership_after.as_mut().unwrap_or(&mut *position).encoded_at(&last);
            (Bytes::from_static(APPLIED_KEY), encoded)
        };
        let timed = self.timeline.begin(Stage::Apply, commands.iter().map(|(index, _)| *index));
        let replies = self.machine.apply_some(&self.space.load().space, &commands, reserved, &mut end_batch);
        let replies = match replies.map_err(io::Error::other)? {
            Ok(replies) => replies,
            Err(shortage) => return Ok((items, Some(shortage))),
        };
        drop(timed);
        let applied = commands.partition_point(|&(index, _)| index <= last.index);
        assert_eq!(replies.len(), applied, "{}: replies to the commands up to {last}", self.id);
        let marker = items.last().and_then(|(entry, _)| Scrub::marker_in(entry));
        position.applied = Some(last);
        if let Some(next) = membership_after {
            let voters = next.voters();
            self.owed.lock().retain(|replica, _| !voters.contains(replica));
            self.damaged_peers.lock().retain(|replica| voters.contains(&replica.get()));
            self.voters.store(Arc::new(voters));
            *position = next;
        }
        drop(position);
        if let Some(summed) = marker.filter(|_| !self.is_witness()) {
            self.scrub.begin(self.begin_hash(summed));
        }
        self.machine.after_batch(&|| self.begin_scan().0);
        for (entry, _) in &items {
            if let EntryPayload::Membership(membership) = &entry.payload
                && self.group != GroupId::META
            {
                let joint = membership.get_joint_config().len() > 1;
                crash::reached(if joint { "joint-applied" } else { "members-applied" });
            }
        }
        // Publish the index last: a reader that waits for it must find its effects in the engine and the
        // cache (I7).
        self.applied_index.send_replace(last.index);
        let mut replies = replies.into_iter();
        for (entry, responder) in items {
            let reply = match entry.payload {
                EntryPayload::Normal(_) => replies.next().unwrap_or(Reply::Undecodable),
                EntryPayload::Blank | EntryPayload::Membership(_) => Reply::None,
            };
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        self.drain_if_due();
        Ok((later, None))
    }

    /// Starts a background drain of the write buffer if enough is buffered.
    fn drain_if_due(&self) {
        if !self.space.load().space.drain_due() {
            return;
        }
        let mut draining = self.draining.lock();
        if draining.as_ref().is_some_and(|last| !last.is_finished()) {
            return;
        }
        // A weak reference, so that a queued drain does not keep a replaced space open.
        let (replica, generation) = (self.id, Arc::downgrade(&self.space.load()));
        let drains = Arc::clone(&self.drains);
        let drain = move || generation.upgrade().map_or(Ok(0), |generation| generation.space.drain());
        #[expect(clippy::disallowed_methods, reason = "the replica has its handle")]
        let running = tokio::spawn(async move {
            if let Err(error) = drains.run(drain).await {
                // The buffer keeps the unwritten data. The next apply or flush then fails and stops the
                // replica.
                tracing::error!(%replica, %error, "failed to flush buffered writes to the storage engine");
            }
        });
        *draining = Some(running);
    }

    /// Makes everything applied so far durable, and records that position.
    fn flush(&self) -> io::Result<SnapshotMeta> {
        let (meta, space) = {
            let position = self.position.lock();
            let meta =
                SnapshotMeta { last_log_id: position.applied, last_membership: position.membership.clone() };
            (meta, self.space.load_full())
        };
        let flushed = space.space.flush();
        // If a snapshot was installed meanwhile, its position is newer, and the flushed space may no longer
        // exist.
        let _position = self.position.lock();
        let mut known = self.flushed.lock();
        if self.space.load().number != space.number
            && let Some(installed) = known.clone()
        {
            return Ok(installed);
        }
        flushed.map_err(io::Error::other)?;
        self.invariants.check(|at| at.flush(meta.last_log_id.map_or(0, |last| last.index)));
        *known = Some(meta.clone());
        Ok(meta)
    }

    async fn install(&self, meta: &SnapshotMeta, generation: u64) -> io::Result<()> {
        let id = SpaceId { replica: self.id, generation };
        let space = Watched::wrap(self.engine.open_space(id).map_err(io::Error::other)?, &self.damage);
        space.flush().map_err(io::Error::other)?;
        let space = VersionedSpace::new(space);
        let staged = read_position(&space, self.id).map_err(io::Error::other)?;
        if staged.applied != meta.last_log_id {
            return Err(io::Error::other(format!(
                "staged snapshot of {} is at {:?}, expected {:?}",
                self.id, staged.applied, meta.last_log_id
            )));
        }
        assert_ne!(
            generation,
            self.space.load().number,
            "{}: a snapshot was staged in the live space",
            self.id
        );
        // Switch generations durably. Recovery finds the complete old space before this record, and the new
        // one after it.
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let blob = self.log.state().snapshot;
        self.log.set_generation(
            generation,
            blob,
            None,
            Box::new(move |result| {
                let _ = sender.send(result);
            }),
        );
        receiver.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
        let index = meta.last_log_id.map_or(0, |last| last.index);
        let old = {
            let mut position = self.position.lock();
            self.invariants.check(|at| at.install_snapshot(staged.applied));
            self.voters.store(Arc::new(staged.voters()));
            *position = staged;
            let old = self.space.swap(Arc::new(Generation { number: generation, space }));
            self.machine.load(&self.space.load().space).map_err(io::Error::other)?;
            self.applying.store(index, Ordering::Release);
            *self.flushed.lock() = Some(meta.clone());
            old
        };
        self.applied_index.send_replace(index);
        let old_id = SpaceId { replica: self.id, generation: old.number };
        drop(old);
        self.unstaged.lock().clear();
        let (engine, replica) = (Arc::clone(&self.engine), self.id);
        let dropping = crate::base::blocking::run(move || {
            if let Err(error) = engine.drop_space(old_id) {
                tracing::warn!(%replica, %error, "failed to remove data replaced by a snapshot; will retry at the next start or purge");
            }
        });
        // The engine may have other work to finish first, so do not hold up later entries for long.
        let _ = tokio::time::timeout(DROP_TIMEOUT, dropping).await;
        Ok(())
    }
}

fn read_position(space: &VersionedSpace, replica: ReplicaId) -> Result<Position, StoreError> {
    let Some(bytes) = space.get(APPLIED_KEY)? else {
        return Ok(Position::new(None, StoredMembership::default()));
    };
    let damaged = |detail: String| StoreError::Damaged { space: replica.to_string(), detail };
    let wire = wire::AppliedState::decode(bytes).map_err(|error| damaged(error.to_string()))?;
    let (applied, membership) = applied_from_wire(&wire).map_err(|error| damaged(error.to_string()))?;
    Ok(Position::new(applied, membership))
}

/// Raft's handle on a replica's state.
#[derive(Clone)]
pub struct StateMachine(pub Arc<ReplicaState>);

/// Builds a snapshot by flushing the engine, so that the log up to it can be purged.
pub struct SnapshotBuilder(Arc<ReplicaState>);

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let state = Arc::clone(&self.0);
        let meta = crate::base::blocking::run(move || state.flush()).await.map_err(io::Error::other)??;
        Ok(Snapshot { meta, snapshot: SnapshotData::Local })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let position = self.0.position.lock();
        Ok((position.applied, position.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        let (mut items, mut bytes) = (Vec::new(), 0);
        for item in read_lazily(&self.0, entries.try_collect().await?) {
            let (entry, responder) = item?;
            if let EntryPayload::Normal(proposal) = &entry.payload {
                bytes += proposal.0.len();
            }
            let is_marker = Scrub::marker_in(&entry).is_some();
            items.push((entry, responder));
            if is_marker || items.len() >= BATCH_ENTRIES_MAX || bytes >= BATCH_BYTES {
                self.0.apply(std::mem::take(&mut items)).await?;
                bytes = 0;
            }
        }
        self.0.apply(items).await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder(Arc::clone(&self.0))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        match snapshot {
            // A local snapshot is already durable here, so there is nothing to install.
            SnapshotData::Local => Ok(()),
            SnapshotData::Staged { generation } => self.0.install(meta, generation).await,
        }
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let meta = self.0.flushed.lock().clone();
        Ok(meta.map(|meta| Snapshot { meta, snapshot: SnapshotData::Local }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Entry, log_id};
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn a_batch_that_arrives_after_the_removal_is_no_error() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let state = Arc::clone(&alone.shard.group.state);
        alone.node.groups.remove(state.id).await.unwrap();
        let entry = Entry { log_id: log_id(9, state.applied() + 1), payload: EntryPayload::Blank };
        state.apply(vec![(entry, None)]).await.unwrap();
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_copy_counts_as_restarted_until_the_replica_has_its_data() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let state = &alone.shard.group.state;
        assert_eq!(state.copy_restarts(), None);
        for restarts in [0, 1, 2] {
            state.begin_copy(state.applied() + 1);
            assert_eq!(state.copy_restarts(), Some(restarts));
        }
        alone.write(1, vec![borough_state::tests::put("id", "{}")]).await;
        assert_eq!(state.copy_restarts(), None);
        state.begin_copy(state.applied() + 1);
        assert_eq!(state.copy_restarts(), Some(0));
        alone.end().await;
    }
}
