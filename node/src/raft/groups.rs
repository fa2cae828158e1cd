//! All replicas of this node: opening, finding, purging and closing them.

mod set_aside;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use borough_node_storage::identity::DataDirError;
use borough_node_storage::store::{Engine, StoreError};
use borough_node_storage::wal::{GroupLog, Wal, WalError};
use borough_proto::text::units::millis;
use borough_proto::{GroupId, ReplicaId, wire};
use openraft::{Config as RaftSettings, Raft, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::drains::Drains;
use super::group::Group;
use super::leadership::confirm::Confirmer;
use super::log_storage::LogStorage;
use super::reserve::Reserve;
use super::snapshot::{SnapshotReceiver, SnapshotSender};
use super::state_machine::{Machine, ReplicaState, StateMachine};
use super::transport::network::NetworkFactory;
use super::transport::peers::Peers;
use crate::base::clock::Standing;
use crate::base::config::Config;
use crate::base::pace::Pacer;

/// Compaction keeps `log.purge-after-bytes` divided by this, so that a briefly absent follower needs no snapshot.
const KEEP_DIVISOR: u64 = 4;
/// The divisor for an idle log, which is compacted even below the limit to free what a burst of writes left.
const KEEP_DIVISOR_IDLE: u64 = 32;
/// A log is idle after this long without an append.
pub(super) const IDLE_AFTER: Duration = Duration::from_secs(10);
/// How long compaction waits for one replica's flush before it moves on to the next.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// The most entries in one append message, which also has a size limit.
const APPEND_ENTRIES_MAX: u64 = 1024;
/// The first byte of the note, the metadata in a replica's log that names its group.
const NOTE_VERSION: u8 = 1;

/// Why a replica cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("log of {replica}: {source}")]
    Log { replica: ReplicaId, source: WalError },
    #[error("engine of {replica}: {source}")]
    Store { replica: ReplicaId, source: StoreError },
    #[error("raft of {replica}: {detail}")]
    Raft { replica: ReplicaId, detail: String },
    #[error("unsupported replica metadata version in the log ({replica})")]
    Note { replica: ReplicaId },
    #[error("register {replica} in the data directory: {source}")]
    Registry { replica: ReplicaId, source: DataDirError },
}

impl OpenError {
    /// Whether the replica's data is corrupt, so that retrying cannot help (I10).
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Log { source: WalError::Damaged(_), .. }
                | Self::Store { source: StoreError::Damaged { .. }, .. }
        )
    }
}

/// Readings of the total bytes appended to a replica's log.
#[derive(Debug)]
struct Growth {
    /// The total at the last compaction.
    compacted: u64,
    /// The total at the last check.
    seen: u64,
    /// When a check last found an increase.
    grew: Instant,
}

/// The running replicas.
pub struct Groups {
    wal: Wal,
    engine: Arc<dyn Engine>,
    peers: Arc<Peers>,
    confirmer: Arc<Confirmer>,
    /// Whether a replica that opens may have promised a lease before it stopped.
    may_have_promised: AtomicBool,
    pub receiver: SnapshotReceiver,
    reserve: Arc<Reserve>,
    clock: Arc<Standing>,
    sender: Arc<SnapshotSender>,
    settings: Arc<RaftSettings>,
    purge_after_bytes: u64,
    overlay_bytes_max: u64,
    drains: Arc<Drains>,
    running: ArcSwap<Running>,
    /// Damaged replicas whose data is kept, each with its witness if that runs.
    set_aside: Mutex<BTreeMap<ReplicaId, Option<Arc<Group>>>>,
    growth: Mutex<HashMap<ReplicaId, Growth>>,
    /// Held while the set of running replicas changes.
    changing: Mutex<()>,
}

#[derive(Clone, Default)]
struct Running {
    by_replica: HashMap<ReplicaId, Arc<Group>>,
    by_group: HashMap<GroupId, Arc<Group>>,
}

impl Groups {
    /// # Errors
    /// A message if the Raft timing settings are inconsistent.
    pub fn new(
        config: &Config,
        wal: Wal,
        engine: Arc<dyn Engine>,
        peers: Arc<Peers>,
    ) -> Result<Arc<Self>, String> {
        let settings = RaftSettings {
            cluster_name: "borough".to_owned(),
            // Without ticks this is only how long Raft waits for a heartbeat's reply, which on a slow link takes longer
            // than a heartbeat. It is nearly the most that Raft accepts.
            heartbeat_interval: millis(
                config.raft.election_timeout_min.saturating_sub(config.raft.heartbeat / 2),
            ) / 5
                * 4,
            heartbeat_min_interval: Some(millis(config.raft.heartbeat) / 2),
            election_timeout_min: millis(config.raft.election_timeout_min),
            election_timeout_max: millis(config.raft.election_timeout_max),
            enable_pre_vote: Some(true),
            // Raft's timers would wake each idle group separately. One loop per node sends heartbeats and starts
            // elections instead.
            enable_tick: false,
            enable_elect: false,
            max_payload_entries: APPEND_ENTRIES_MAX,
            // Snapshots are triggered by log size, not by entry count: see `compact_where_due`.
            snapshot_policy: SnapshotPolicy::Never,
            purge_batch_size: 1,
            // Send a snapshot only if the entries that a follower needs were purged.
            replication_lag_threshold: 1 << 40,
            // A leader that restarts would campaign at once, without a pre-vote and before its node is admitted (I11).
            enable_leader_restore: Some(false),
            // A follower that lost entries is notified first (see `network`). If it keeps running, they are resent.
            allow_log_reversion: Some(true),
            // `Group::compact` decides how much log to keep, in bytes.
            max_in_snapshot_log_to_keep: u64::MAX,
            // The transfer has its own timeouts, so this is only a backstop.
            install_snapshot_timeout: 3_600_000,
            // `api_batch_linger_ms` keeps its default, because lingering for 1 ms made a PUT cost 5% more
            // CPU.
            ..RaftSettings::default()
        };
        let settings = settings.validate().map_err(|error| error.to_string())?;
        Ok(Arc::new(Self {
            wal,
            engine,
            confirmer: Confirmer::new(Arc::clone(&peers), peers.tasks()),
            may_have_promised: AtomicBool::new(config.raft.lease_reads),
            peers,
            receiver: SnapshotReceiver::new(config.buffers()),
            reserve: Arc::new(Reserve::new(config.limits.disk_free_bytes_min, config.log.segment_bytes)),
            clock: Arc::default(),
            sender: SnapshotSender::new(
                config.limits.snapshot_bytes_per_second,
                config.limits.snapshots_give_way,
            ),
            settings: Arc::new(settings),
            purge_after_bytes: config.log.purge_after_bytes,
            overlay_bytes_max: config.buffers().overlay_bytes_max(),
            drains: Arc::new(Drains::new(config.cpus())),
            running: ArcSwap::default(),
            set_aside: Mutex::default(),
            growth: Mutex::default(),
            changing: Mutex::new(()),
        }))
    }

    /// The replicas in this node's log, with their groups. A restart must open them.
    ///
    /// # Errors
    /// [`OpenError`] if a replica's metadata cannot be read.
    pub fn stored(&self) -> Result<Vec<(ReplicaId, GroupId)>, OpenError> {
        let mut stored = Vec::new();
        for replica in self.wal.groups().into_iter().filter(|&replica| !self.is_set_aside(replica)) {
            let log = self.log(replica)?;
            match decode_note(&log.state().snapshot) {
                Some(group) => stored.push((replica, group)),
                // The replica was created and the process died before its first record was durable.
                None if log.state().snapshot.is_empty() => {}
                None => return Err(OpenError::Note { replica }),
            }
        }
        Ok(stored)
    }

    /// Removes the spaces of unknown replicas, and the old or unfinished generations of stopped ones.
    ///
    /// # Errors
    /// [`OpenError`] from the engine or the log.
    pub fn sweep_spaces(&self) -> Result<(), OpenError> {
        let store = |source| OpenError::Store { replica: ReplicaId(0), source };
        let known = self.wal.groups();
        for space in self.engine.spaces().map_err(store)? {
            if self.is_set_aside(space.replica) {
                continue;
            }
            let current = known.contains(&space.replica)
                && self.log(space.replica)?.state().generation == space.generation;
            // A running replica's other generations may hold an incoming snapshot, so it removes them itself.
            let running = self.replica(space.replica).is_some();
            if !current && !running {
                tracing::info!(%space, "removing unused replica storage");
                match self.engine.drop_space(space) {
                    Err(error) if error.is_damage() => {
                        tracing::warn!(%space, %error, "damaged files will be removed at the next start");
                    }
                    dropped => dropped.map_err(store)?,
                }
            }
        }
        Ok(())
    }

    fn log(&self, replica: ReplicaId) -> Result<GroupLog, OpenError> {
        self.wal.group(replica).map_err(|source| OpenError::Log { replica, source })
    }

    /// Creates a new replica's log durably, so that a restart finds every replica that has answered a peer.
    ///
    /// # Errors
    /// [`OpenError`] of the log.
    pub async fn prepare(&self, group: GroupId, replica: ReplicaId) -> Result<(), OpenError> {
        let log = self.log(replica)?;
        if log.state().snapshot.is_empty() {
            let (sender, receiver) = oneshot::channel();
            let done = Box::new(move |result| {
                let _ = sender.send(result);
            });
            log.set_generation(0, encode_note(group), None, done);
            let result = receiver.await.unwrap_or(Ok(()));
            result.map_err(|source| OpenError::Log { replica, source })?;
        }
        Ok(())
    }

    /// Opens a replica, new or stored, and starts its group.
    ///
    /// # Errors
    /// [`OpenError`]; the group is then not started.
    pub async fn open(
        &self,
        group: GroupId,
        replica: ReplicaId,
        machine: Arc<dyn Machine>,
    ) -> Result<Arc<Group>, OpenError> {
        self.prepare(group, replica).await?;
        let log = self.log(replica)?;
        let engine = Arc::clone(&self.engine);
        let opening = {
            let log = log.clone();
            let (drains, overlay_bytes_max) = (Arc::clone(&self.drains), self.overlay_bytes_max);
            move || {
                borough_node_storage::fault::crash::reached("replica-opening");
                ReplicaState::open(replica, group, engine, log, machine, overlay_bytes_max, drains)
            }
        };
        let state = crate::base::blocking::run(opening)
            .await
            .map_err(|error| OpenError::Raft { replica, detail: error.to_string() })?
            .map_err(|source| OpenError::Store { replica, source })?;
        let opened = self.start(state).await?;
        self.change(|running| {
            running.by_replica.insert(replica, Arc::clone(&opened));
            running.by_group.insert(group, Arc::clone(&opened));
        });
        Ok(opened)
    }

    async fn start(&self, state: Arc<ReplicaState>) -> Result<Arc<Group>, OpenError> {
        let replica = state.id;
        if self.may_have_promised.load(Ordering::Relaxed) {
            state.promise.assume_made(replica);
        }
        let network = NetworkFactory {
            peers: Arc::clone(&self.peers),
            state: Arc::clone(&state),
            snapshots: Arc::clone(&self.sender),
            acknowledged: HashMap::new(),
        };
        // Raft replays the log, and either step may flush the engine.
        let failed = |error: &dyn std::error::Error| match state.damage.get() {
            Some(detail) => {
                let source = StoreError::Damaged { space: replica.to_string(), detail: detail.to_owned() };
                OpenError::Store { replica, source }
            }
            None => OpenError::Raft { replica, detail: error.to_string() },
        };
        let storage = LogStorage::open(Arc::clone(&state)).await.map_err(|error| failed(&error))?;
        let machine = StateMachine(Arc::clone(&state));
        let raft = Raft::new(replica.get(), Arc::clone(&self.settings), network, storage, machine)
            .await
            .map_err(|error| failed(&error))?;
        let mut group = Group::new(raft, state, Arc::clone(&self.peers), Arc::clone(&self.confirmer));
        group.clock = Arc::clone(&self.clock);
        Ok(Arc::new(group))
    }

    /// For each claim, whether the named voter runs here and its current vote is for that leader, and whether it
    /// promises to keep that vote for a while.
    pub fn confirm(&self, request: &wire::ConfirmRequest) -> wire::ConfirmReply {
        let ask = |question: fn(&Group, &wire::Leadership) -> bool| -> Vec<bool> {
            let answer = |claim: &wire::Leadership| {
                self.voter(ReplicaId(claim.voter)).is_some_and(|group| question(&group, claim))
            };
            request.leaderships.iter().map(answer).collect()
        };
        let promised = if self.confirmer.allows_leases() { ask(Group::promise) } else { Vec::new() };
        wire::ConfirmReply { holds: ask(Group::holds), promised }
    }

    /// An earlier run had leases, so replicas that open keep its promises, whatever the setting is now (I19).
    pub(crate) fn keep_earlier_promises(&self) {
        self.may_have_promised.store(true, Ordering::Relaxed);
    }

    /// From now on, the replicas ask for leases as leaders, and promise them as voters.
    pub(crate) fn allow_leases(&self) {
        self.confirmer.allow_leases();
    }

    fn change(&self, change: impl FnOnce(&mut Running)) {
        let _changing = self.changing.lock();
        let mut running = Running::clone(&self.running.load());
        change(&mut running);
        self.running.store(Arc::new(running));
    }

    /// The replica of that id, if it runs here.
    pub fn replica(&self, replica: ReplicaId) -> Option<Arc<Group>> {
        self.running.load().by_replica.get(&replica).cloned()
    }

    /// This node's replica of `group`, if there is one.
    pub fn group(&self, group: GroupId) -> Option<Arc<Group>> {
        self.running.load().by_group.get(&group).cloned()
    }

    /// All running replicas, in the order of their groups.
    pub fn all(&self) -> Vec<Arc<Group>> {
        let mut all: Vec<_> = self.running.load().by_replica.values().cloned().collect();
        all.sort_by_key(|group| (group.group, group.replica));
        all
    }

    /// Removes the staged data of interrupted snapshot transfers that will not be resumed.
    pub async fn discard_useless_snapshots(&self) {
        // This is called often, and there is usually nothing to remove.
        if self.receiver.has_partial() {
            for group in self.all() {
                self.receiver.discard_useless(&group).await;
            }
        }
    }

    /// Compacts oversized and idle logs: flushes the replica's engine, then purges the flushed entries (I2).
    /// An idle log waits for `has_room`, because the flush needs disk space before the purge frees any, and a
    /// failed flush stops the node.
    pub async fn compact_where_due(&self, has_room: impl Fn() -> bool) {
        self.compact_as_of(Instant::now(), &has_room).await;
    }

    pub(super) async fn compact_as_of(&self, now: Instant, has_room: &impl Fn() -> bool) {
        for group in self.all() {
            group.renew_holds();
            // Do not advance Raft's snapshot during a transfer. On a full disk, the transfer restarts instead.
            let held = group.state.purgeable() != u64::MAX;
            if held && has_room() {
                continue;
            }
            let Some(keep_divisor) = self.compaction_due(&group, now, has_room) else { continue };
            if held {
                group.state.release_all();
            }
            let keep_bytes = self.log_bytes_max(&group) / keep_divisor;
            let (state, spare) = (&group.state, self.reserve.spare_bytes());
            let lag_bytes_max =
                super::large::lag_bytes_max(state.data_bytes(), state.log_grows_fast(), spare);
            let flushing = tokio::time::timeout(FLUSH_TIMEOUT, group.compact(keep_bytes, lag_bytes_max));
            match flushing.await {
                Ok(Ok(())) => continue,
                Ok(Err(error)) => tracing::warn!(group = %group.group, %error, "log compaction failed"),
                Err(_) => {
                    tracing::warn!(group = %group.group, "the engine flush is slow; postponing log compaction")
                }
            }
            if keep_divisor == KEEP_DIVISOR_IDLE
                && let Some(growth) = self.growth.lock().get_mut(&group.replica)
            {
                // An idle log may never grow again, so retry after another idle period.
                (growth.compacted, growth.grew) = (0, now);
            }
        }
    }

    fn log_bytes_max(&self, group: &Group) -> u64 {
        self.purge_after_bytes.saturating_mul(group.state.limit_factor())
    }

    /// If the replica's log is due for compaction, the divisor for how much of the limit to keep.
    fn compaction_due(&self, group: &Group, now: Instant, has_room: &impl Fn() -> bool) -> Option<u64> {
        let log = group.state.log();
        // An unreachable replica can prevent a purge, so flush again only after the log has grown. Growth is
        // measured in appended bytes, because the live size is misleading while a purge is in progress.
        let (live, appended) = (log.live_bytes(), log.appended_bytes());
        let mut growth = self.growth.lock();
        let growth =
            growth.entry(group.replica).or_insert(Growth { compacted: 0, seen: appended, grew: now });
        if growth.seen != appended {
            (growth.seen, growth.grew) = (appended, now);
        }
        let grown = appended.saturating_sub(growth.compacted);
        let bound = self.log_bytes_max(group);
        let kept = bound / KEEP_DIVISOR_IDLE;
        let keep_divisor = if live > bound && grown > bound / 2 {
            KEEP_DIVISOR
        } else if live > 2 * kept
            && grown > kept
            && now - growth.grew >= IDLE_AFTER
            && group.is_followed()
            && has_room()
        {
            KEEP_DIVISOR_IDLE
        } else {
            return None;
        };
        growth.compacted = appended;
        Some(keep_divisor)
    }

    /// The parts of the node's state that Raft uses too.
    pub(crate) fn shared(&self) -> (Arc<Pacer>, Arc<Reserve>, Arc<Standing>) {
        (Arc::clone(&self.sender.pacer), Arc::clone(&self.reserve), Arc::clone(&self.clock))
    }

    /// From now on, only the snapshots of `groups` are sent at the full rate while requests suffer.
    pub(crate) fn set_urgent_snapshots(&self, groups: Vec<GroupId>) {
        *self.sender.urgent.lock() = groups;
    }

    /// Checks that the engine still works, even without writes. Blocks.
    ///
    /// # Errors
    /// [`StoreError`] if it does not. The node must then exit, as after a failed write.
    pub fn check_engine(&self) -> Result<(), StoreError> {
        self.engine.check()
    }

    /// The first replica that stopped by itself, and why.
    pub fn failure(&self) -> Option<(GroupId, String)> {
        self.all().iter().find_map(|group| Some((group.group, self.failure_of(group)?)))
    }

    pub(super) fn failure_of(&self, group: &Arc<Group>) -> Option<String> {
        let failure = group.failure()?;
        // It may have been stopped on purpose since it was listed. `stop` unlists it first.
        self.replica(group.replica).filter(|running| Arc::ptr_eq(running, group))?;
        if let Err(error @ WalError::Damaged(_)) = self.wal.group(group.replica) {
            group.state.damage.set(&error);
        }
        // A replica that damage has stopped is set aside instead.
        group.state.damage.get().is_none().then_some(failure)
    }

    /// Stops a replica for good and removes its data.
    ///
    /// # Errors
    /// [`OpenError`] from the engine; the replica's log is removed anyway.
    pub async fn remove(self: &Arc<Self>, replica: ReplicaId) -> Result<(), OpenError> {
        let Some(group) = self.replica(replica) else { return Ok(()) };
        assert!(!self.is_set_aside(replica), "{replica} is set aside, and must be kept until it is replaced");
        self.stop(&group).await;
        drop(group);
        self.delete(replica).await
    }

    async fn stop(&self, group: &Group) {
        let replica = group.replica;
        self.change(|running| {
            running.by_replica.remove(&replica);
            if running.by_group.get(&group.group).is_some_and(|current| current.replica == replica) {
                running.by_group.remove(&group.group);
            }
        });
        group.shutdown().await;
        let state = Arc::clone(&group.state);
        let _ = crate::base::blocking::run(move || state.stop_applying()).await;
        self.receiver.forget(replica);
        self.growth.lock().remove(&replica);
    }

    /// Deletes the log and the spaces of a replica that does not run.
    pub(crate) async fn delete(self: &Arc<Self>, replica: ReplicaId) -> Result<(), OpenError> {
        // A running replica would go on voting without the log that remembers its votes (I17).
        assert!(self.voter(replica).is_none(), "{replica} is deleted while it runs");
        self.forget_log(replica).await?;
        self.set_aside.lock().remove(&replica);
        let groups = Arc::clone(self);
        let swept = crate::base::blocking::run(move || groups.sweep_spaces()).await;
        swept.unwrap_or(Ok(()))
    }

    /// Removes the log of a stopped replica. The next [`Self::sweep_spaces`] removes its space.
    ///
    /// # Errors
    /// [`OpenError`] of the log.
    pub async fn forget_log(&self, replica: ReplicaId) -> Result<(), OpenError> {
        let (sender, receiver) = oneshot::channel();
        let done = Box::new(move |result| {
            let _ = sender.send(result);
        });
        self.wal.remove_group(replica, done);
        receiver.await.unwrap_or(Ok(())).map_err(|source| OpenError::Log { replica, source })
    }

    /// Stops all groups; their data stays.
    pub async fn shutdown(&self) {
        let all = self.voters();
        futures::future::join_all(all.iter().map(|group| group.shutdown())).await;
    }
}

fn encode_note(group: GroupId) -> Vec<u8> {
    let mut note = vec![NOTE_VERSION];
    note.extend_from_slice(&group.get().to_be_bytes());
    note
}

pub(super) fn decode_note(note: &[u8]) -> Option<GroupId> {
    let (version, group) = note.split_first()?;
    if *version != NOTE_VERSION {
        return None;
    }
    Some(GroupId(u32::from_be_bytes(group.try_into().ok()?)))
}
