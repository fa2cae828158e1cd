//! The machine that Raft applies a shard's entries to. It updates the engine, the cache, the locks, the indexes and then the time (I7).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use borough_net::load::costly::in_place;
use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::snapshot::{Instance, PointInTime, VersionedSpace};
use borough_node_storage::store::{Space, StoreError};
use borough_proto::data::work::effort::INLINE_EFFORT_MAX;
use borough_proto::{ReplicaId, wire};
use borough_state::changes::Rules;
use borough_state::documents::size::Sizes;
use borough_state::index::Indexes;
use borough_state::reshard::Phase;
use borough_state::reshard::seed::Checkpoint;
use borough_state::subscriptions::Queues;
use borough_state::txn::Table;
use borough_state::{Emptied, Header, Memory, Swept};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use prost::Message;
use tokio::sync::watch;

use super::Clock;
use super::apply_view::{ApplyView, cached};
use super::backlog_risks::BacklogRisks;
use super::backpressure::Backpressure;
use super::checkpoints::Checkpoints;
use super::cost::Estimator;
use super::locks::Locks;
use super::moments::Moments;
use super::outstanding::Outstanding;
use super::row_cache::RowCache;
use super::throttle::Throttle;
use super::unapplied::Unapplied;
use super::waiters::{Concerns, Waiters};
use crate::base::apply_memory::{ApplyMemory, Reservation, Room, Shortage};
use crate::base::blocking::{Adaptive, Scans};
use crate::base::cache::Cache;
use crate::base::clock::thread_cpu_time;
use crate::base::config::buffers::Buffers;
use crate::raft::{Machine, Reply};

/// The magnitude of an index's violations, and the types that its documents had then.
type StoredTypes = (Option<u32>, Vec<u64>);

/// The state machine of one shard replica.
pub struct ShardMachine {
    replica: ReplicaId,
    pub(super) cache: Arc<Cache>,
    pub(super) scans: Arc<Scans>,
    apply_memory: Arc<ApplyMemory>,
    buffers: Buffers,
    header: Mutex<Header>,
    /// The shard's time after the last batch. Unlike the header, it is set before that batch's effects are visible.
    next_time_ms: AtomicU64,
    /// Apply's memory after the last batch. Whoever holds it finds `loaded_space`, its contents and `queues` in the same state.
    pub(super) memory: Mutex<Memory>,
    pub(super) loaded_space: Mutex<Option<Instance>>,
    /// The instance whose cache entries apply may read. It is `None` while a batch is written, and stays so if that fails.
    cached_as: Mutex<Option<Instance>>,
    /// Since when each subscription has been [stalled](Memory::is_stalled). Reports must not wait for `memory`.
    pub(super) stalls: Mutex<BTreeMap<u64, tokio::time::Instant>>,
    pub(crate) backlog_risks: BacklogRisks,
    /// What the leader has last found out about the holds of backup chains.
    pub(crate) chain_holds: Mutex<Option<wire::ChainHolds>>,
    pub indexes: ArcSwap<Indexes>,
    pub(super) outstanding: Outstanding,
    /// Read-locked by each step of an index build, which reads documents' keys and then logs them.
    pub(crate) index_steps: tokio::sync::RwLock<()>,
    /// Held during the read-only pass of a deletion in steps, so that a shard has the keys of only one in memory (I8).
    pub(crate) surveying: tokio::sync::Mutex<()>,
    /// Keeps batches out while index rows and their documents are read, or a size and the documents that have expired.
    pub(super) rows: RwLock<()>,
    pub(super) row_cache: RowCache,
    pub(super) moments: Moments,
    pub(super) emptied: Emptied,
    /// The expired documents that sweeps have removed since the replica was opened.
    pub(super) expired: AtomicU64,
    /// While this leader's sweeps leave a backlog: the most documents that the shard should have by now.
    pub(super) sweep_target: Mutex<Option<u64>>,
    /// Collections that were counted by reading them. The leader starts maintaining their counts.
    pub counted: Mutex<BTreeSet<u32>>,
    /// By reference, the result of this replica's last search for hidden keys.
    pub(crate) hidden_keys: Mutex<BTreeMap<u32, wire::IndexProgress>>,
    /// By index that is being built, this replica's last sample.
    pub(crate) stored_types: Mutex<BTreeMap<u32, StoredTypes>>,
    /// The bytes of each collection that has any.
    sizes: Mutex<BTreeMap<u32, u64>>,
    /// The last result of [`borough_state::documents::size::Uncounted`], or 0 before the first.
    pub(crate) uncounted_bytes: AtomicU64,
    /// Whether the disk was ever full because of this replica, while it did not vote.
    pub(crate) copy_filled_disk: AtomicBool,
    pub locks: Locks,
    pub(super) estimator: Arc<Estimator>,
    pub(crate) unapplied: Arc<Unapplied>,
    pub(crate) throttle: Throttle,
    pub(crate) backpressure: Backpressure,
    /// Which changes are recorded.
    pub rules: ArcSwap<Rules>,
    pub(super) waiters: Waiters,
    /// The subscriptions' queues, published after the batch that changed them.
    pub queues: watch::Sender<Arc<Queues>>,
    /// The time until which the leader refuses prepares and commit records, so that the shard can be sealed.
    pub quiet_until: Mutex<Option<tokio::time::Instant>>,
    pub(crate) checkpoints: Checkpoints,
    /// While its idempotency records cannot be made to fit, the most bytes of them that a caller may hold.
    pub key_share: Mutex<Option<u64>>,
    pub reads: AtomicU64,
    pub writes: AtomicU64,
    /// The CPU time that applying has taken while the shard's limit factor was above 1.
    pub(crate) apply_cpu_ns: AtomicU64,
    /// The log index of the last entry that a write barrier holds back. Set before its effects are visible.
    pub last_write: AtomicU64,
}

impl ShardMachine {
    pub fn new(replica: ReplicaId, cache: Arc<Cache>) -> Arc<Self> {
        let buffers = Buffers::STANDARD;
        Self::on_node(replica, cache, Scans::new(), ApplyMemory::new(buffers.apply_bytes()), buffers)
    }

    pub(crate) fn on_node(
        replica: ReplicaId,
        cache: Arc<Cache>,
        scans: Arc<Scans>,
        apply_memory: Arc<ApplyMemory>,
        buffers: Buffers,
    ) -> Arc<Self> {
        Arc::new(Self {
            replica,
            cache,
            scans,
            apply_memory,
            buffers,
            header: Mutex::default(),
            next_time_ms: AtomicU64::new(u64::MAX),
            memory: Mutex::default(),
            loaded_space: Mutex::default(),
            cached_as: Mutex::default(),
            stalls: Mutex::default(),
            backlog_risks: BacklogRisks::default(),
            chain_holds: Mutex::default(),
            indexes: ArcSwap::default(),
            outstanding: Outstanding::default(),
            rows: RwLock::default(),
            row_cache: RowCache::default(),
            moments: Moments::default(),
            emptied: Emptied::default(),
            expired: AtomicU64::new(0),
            sweep_target: Mutex::default(),
            counted: Mutex::default(),
            hidden_keys: Mutex::default(),
            stored_types: Mutex::default(),
            sizes: Mutex::default(),
            uncounted_bytes: AtomicU64::new(0),
            copy_filled_disk: AtomicBool::new(false),
            index_steps: tokio::sync::RwLock::default(),
            surveying: tokio::sync::Mutex::default(),
            locks: Locks::default(),
            estimator: Arc::default(),
            unapplied: Arc::default(),
            throttle: Throttle::default(),
            backpressure: Backpressure::default(),
            rules: ArcSwap::default(),
            waiters: Waiters::default(),
            queues: watch::Sender::default(),
            quiet_until: Mutex::default(),
            checkpoints: Checkpoints::default(),
            key_share: Mutex::default(),
            reads: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            apply_cpu_ns: AtomicU64::new(0),
            last_write: AtomicU64::new(0),
        })
    }

    /// Counters and time of the shard as applied here.
    pub fn header(&self) -> Header {
        *self.header.lock()
    }

    /// A view for rehearsals, which share apply's memory. They run beside apply, so they cannot rely on the cache.
    pub(crate) fn rehearsal_view<'a>(
        &'a self,
        space: &'a VersionedSpace,
        reserved: Option<Reservation>,
    ) -> ApplyView<'a> {
        ApplyView::new(space, &self.cache, None, self.apply_memory.room(reserved))
    }

    /// The newest deadline that a read may have left out as expired, if the shard had `time_ms` when it began. A repair
    /// may have set the time back since, and later writes have deadlines below `time_ms`.
    pub(super) fn expired_until_ms(&self, time_ms: u64) -> u64 {
        time_ms.min(self.next_time_ms.load(Ordering::Acquire))
    }

    /// The number by which the shard's limits are multiplied; see [`super::limits`].
    pub(crate) fn limit_factor(&self) -> u64 {
        self.rules.load().limit_factor().into()
    }

    /// The bytes that a collection has here, as far as it is measured.
    pub(crate) fn size(&self, collection: u32) -> u64 {
        self.sizes.lock().get(&collection).copied().unwrap_or(0)
    }

    /// [`Self::size`] of those of the ascending `collections` that have any bytes here.
    pub(crate) fn sizes_of(&self, collections: &[u32]) -> BTreeMap<u32, u64> {
        let sizes = self.sizes.lock();
        let mut found = if sizes.len() < collections.len() {
            sizes.clone()
        } else {
            collections.iter().filter_map(|id| Some((*id, *sizes.get(id)?))).collect()
        };
        found.retain(|id, bytes| *bytes > 0 && collections.binary_search(id).is_ok());
        found
    }

    /// About what the shard stores besides its documents.
    pub(crate) fn other_bytes(&self) -> u64 {
        let Header { idempotency_bytes, changes_bytes, journal_bytes, .. } = self.header();
        idempotency_bytes + changes_bytes + journal_bytes + self.uncounted_bytes.load(Ordering::Relaxed)
    }

    fn publish_sizes(&self, memory: &Memory) {
        for (collection, bytes) in memory.resized() {
            if bytes == 0 {
                self.sizes.lock().remove(&collection);
            } else {
                self.sizes.lock().insert(collection, bytes);
            }
        }
    }

    /// Whether new transactions across shards are refused, so that the shard can be sealed.
    pub(crate) fn is_quiet(&self) -> bool {
        self.quiet_until.lock().is_some_and(|until| tokio::time::Instant::now() < until)
    }

    /// Runs `read` once the transactions that may have committed are resolved (I12). `read` also returns the newest
    /// deadline among the documents that it left out as expired. `None` if the shard's time has yet to reach that.
    ///
    /// # Errors
    /// The errors of `read`.
    pub async fn read_committed<T, E>(
        &self,
        clock: Clock,
        holders: impl FnOnce(&Table) -> Vec<(wire::Txn, bool)>,
        read: impl Future<Output = Result<(T, u64), E>>,
    ) -> Result<Option<T>, E> {
        // In this order: a transaction that locks later sees as expired whatever had expired by `time_ms`.
        let time_ms = self.header().time_ms;
        let holders = self.locks.holders(holders);
        self.locks.resolved(&holders, true).await;
        let (result, newest_deadline) = read.await?;
        if clock == Clock::Leader && newest_deadline > self.expired_until_ms(time_ms) {
            return Ok(None);
        }
        if newest_deadline > 0 && !defect::has(Defect::TrustClocks) {
            self.locks.resolved(&holders, false).await;
        }
        Ok(Some(result))
    }

    /// The first half of [`Self::read_committed`], for a read that cannot wait afterwards. Returns the newest deadline
    /// of the documents that it may leave out as expired.
    pub(super) async fn before_read(
        &self,
        clock: Clock,
        holders: impl FnOnce(&Table) -> Vec<(wire::Txn, bool)>,
    ) -> u64 {
        let time_ms = self.header().time_ms;
        let holders = self.locks.holders(holders);
        self.locks.resolved(&holders, true).await;
        match clock {
            _ if holders.iter().any(|&(_, writes)| !writes) => 0,
            Clock::Leader => time_ms,
            Clock::Local => u64::MAX,
        }
    }
}

impl Machine for ShardMachine {
    fn limit_factor(&self) -> u64 {
        ShardMachine::limit_factor(self)
    }

    /// A wide shard gets most of its cluster's writes, and the target of a split or merge gets a whole copy.
    fn log_grows_fast(&self) -> bool {
        ShardMachine::limit_factor(self) > 1 || self.header().phase() == Phase::Filling
    }

    fn data_bytes(&self) -> u64 {
        self.header().document_bytes + self.other_bytes()
    }

    fn load(&self, space: &VersionedSpace) -> Result<(), StoreError> {
        // Its scan is of the space that a snapshot has replaced.
        self.checkpoints.give_up_if(|_, _| true);
        let header = borough_state::load_header(space)?;
        let (indexes, table) =
            if header.has_tables { (Indexes::load(space)?, Table::load(space)?) } else { Default::default() };
        let mut memory = self.memory.lock();
        *memory = Memory::with_other_windows(self.buffers.other_windows());
        *self.loaded_space.lock() = Some(space.instance());
        if !defect::has(Defect::CacheOutlivesSnapshot) || self.cached_as.lock().is_none() {
            *self.cached_as.lock() = Some(space.instance());
        }
        self.stalls.lock().clear();
        self.rules.store(Rules::load(space, &header)?);
        self.queues.send_replace(Arc::new(if header.has_tables {
            Queues::load(space)?
        } else {
            Queues::default()
        }));
        *self.sizes.lock() = Sizes::load(space, &header)?.all().collect();
        self.locks.reset(table);
        self.indexes.store(Arc::new(indexes));
        self.next_time_ms.store(header.time_ms, Ordering::Release);
        *self.header.lock() = header;
        self.waiters.reset();
        Ok(())
    }

    fn apply(
        &self,
        space: &VersionedSpace,
        commands: &[(u64, Bytes)],
        position: (Bytes, Bytes),
    ) -> Result<Vec<Reply>, StoreError> {
        // The caller cannot wait, and in a pool of its own nothing has to.
        let own = ApplyMemory::new(0);
        let applied =
            self.apply_until(space, commands, usize::MAX, own.room(None), &mut |_| position.clone())?;
        Ok(applied.unwrap_or_default())
    }

    fn apply_some(
        &self,
        space: &VersionedSpace,
        commands: &[(u64, Bytes)],
        reserved: Option<Reservation>,
        position: &mut dyn FnMut(usize) -> (Bytes, Bytes),
    ) -> Result<Result<Vec<Reply>, Shortage>, StoreError> {
        self.apply_until(space, commands, INLINE_EFFORT_MAX, self.apply_memory.room(reserved), position)
    }

    fn load_threads(&self) -> Option<&Arc<Adaptive>> {
        Some(&self.cache.loads)
    }

    fn keys_read_by(&self, command: Bytes) -> Vec<Bytes> {
        let mut keys = borough_state::keys_read_by(command, &self.indexes.load());
        let cached_as = *self.loaded_space.lock();
        keys.retain(|key| cached(&self.cache, cached_as, key).is_none());
        keys
    }

    fn after_batch(&self, begin_scan: &dyn Fn() -> PointInTime) {
        self.checkpoints.scan_if_due(begin_scan);
    }
}

impl ShardMachine {
    /// Ends the batch once its effort and its writes pass `effort_max`. Small entries can name large documents, so only
    /// this bounds its time and memory (I8). If there is such a limit, a checkpoint also ends the batch, and so does a lack of
    /// memory. If that is noticed only within an entry, the whole batch is discarded.
    fn apply_until(
        &self,
        space: &VersionedSpace,
        commands: &[(u64, Bytes)],
        effort_max: usize,
        room: Room<'_>,
        position: &mut dyn FnMut(usize) -> (Bytes, Bytes),
    ) -> Result<Result<Vec<Reply>, Shortage>, StoreError> {
        let before = self.header();
        let cpu_before = (self.limit_factor() > 1).then(thread_cpu_time);
        // Whatever fails from here on, nothing of it is taken for what the space holds.
        let mut memory = self.memory.lock();
        let view = ApplyView::new(space, &self.cache, *self.cached_as.lock(), room);
        // Every view is passed as `dyn`, so that apply is compiled only once.
        let mut apply =
            borough_state::resume::<dyn borough_state::View>(&view, before, std::mem::take(&mut *memory));
        let (mut replies, mut effort) = (Vec::with_capacity(commands.len()), 0);
        let mut checkpoint = None;
        for (index, bytes) in commands {
            if checkpoint.is_some()
                || effort + apply.written_bytes() > effort_max
                || !view.admits_entry(bytes.len())
            {
                break;
            }
            replies.push(match in_place(bytes.len(), || wire::Command::decode(bytes.clone())) {
                Ok(command) => {
                    let own = apply.effort(&command);
                    if view.room.shortage().is_some() {
                        break;
                    }
                    if !borough_state::txn::releases_locks(&command) {
                        self.last_write.fetch_max(*index, Ordering::Release);
                    }
                    checkpoint = Checkpoint::of(*index, &command).filter(|_| effort_max < usize::MAX);
                    effort += own;
                    let reply = in_place(own, || apply.apply(*index, &command));
                    if let Some(shortage) = view.room.shortage() {
                        *memory = Memory::with_other_windows(self.buffers.other_windows());
                        return Ok(Err(shortage));
                    }
                    Reply::Shard(without_unshown_documents(reply?, &command))
                }
                // The same bytes on every replica: all of them skip it alike (I5).
                Err(error) => {
                    tracing::error!(replica = %self.replica, index, %error, "log entry is not a command");
                    Reply::Undecodable
                }
            });
        }
        let written_bytes = apply.written_bytes();
        let mut applied = apply.finish();
        if let Some(shortage) = view.room.shortage().filter(|_| replies.is_empty()) {
            *memory = applied.memory;
            return Ok(Err(shortage));
        }
        let (key, value) = position(replies.len());
        applied.batch.changes.push((key, Some(value)));
        let indexes = applied.memory.indexes().filter(|_| applied.header.has_tables);
        let no_readers = self.rows.write();
        let new_indexes = indexes.filter(|indexes| !Arc::ptr_eq(&self.indexes.load(), indexes)).cloned();
        self.row_cache.before_batch(&self.cache, space, &applied.batch);
        self.next_time_ms.store(applied.header.time_ms, Ordering::Release);
        let cached_as = self.cached_as.lock().take();
        self.moments.before_batch(&applied.batch, |key| {
            cached(&self.cache, cached_as, key).map_or_else(|| space.get(key), Ok)
        });
        in_place(written_bytes, || space.apply(applied.batch))?;
        self.emptied.after_batch(&applied.touched);
        let mut concerns_all = before.is_closed() || applied.header.is_closed();
        if let Some(rules) = applied.memory.rules().filter(|_| applied.header.has_changes)
            && !Arc::ptr_eq(&self.rules.load(), rules)
        {
            concerns_all |= self.rules.swap(Arc::clone(rules)).version != rules.version;
        }
        let recorded = std::mem::take(&mut applied.memory.recorded);
        if let Some(queues) = applied.memory.queues().filter(|_| applied.header.has_tables) {
            self.queues.send_if_modified(|known| {
                !Arc::ptr_eq(&std::mem::replace(known, Arc::clone(queues)), queues)
            });
        }
        self.publish_sizes(&applied.memory);
        let bodies_dropped = applied.memory.bodies_dropped;
        self.expired.fetch_add(applied.memory.expired, Ordering::Relaxed);
        *memory = applied.memory;
        self.stalls.lock().retain(|&subscription, _| memory.is_stalled(subscription));
        drop(memory);
        self.writes.fetch_add(replies.len() as u64, Ordering::Relaxed);
        // With this defect, apply stops using the cache, so that only reads are wrong.
        if !defect::has(Defect::StaleCache) {
            for (key, record) in applied.touched {
                self.cache.update(space.instance(), key, record);
            }
            *self.cached_as.lock() = cached_as;
        }
        self.locks.publish(&applied.events);
        // After the locks: a backfill that finds its index must also find the prepares before it.
        if let Some(indexes) = new_indexes {
            self.indexes.store(indexes);
        }
        drop(no_readers);
        // Last: whoever has seen the shard's time finds what was written and locked until then.
        *self.header.lock() = applied.header;
        if let Some((last, _)) = commands.iter().take(replies.len()).next_back() {
            let concerns = if concerns_all { Concerns::All } else { Concerns::Collections(&recorded) };
            self.waiters.after_batch(applied.header.end_of(*last), &concerns);
        }
        if let Some(checkpoint) = checkpoint.filter(|checkpoint| checkpoint.is_journaled(&applied.header)) {
            self.checkpoints.reach(checkpoint);
        }
        count_removals(&applied.swept, bodies_dropped);
        if let Some(cpu_before) = cpu_before {
            let took = thread_cpu_time().saturating_sub(cpu_before);
            self.apply_cpu_ns.fetch_add(u64::try_from(took.as_nanos()).unwrap_or(0), Ordering::Relaxed);
        }
        Ok(Ok(replies))
    }
}

/// No caller gets the patched documents of several operations, and a reply outlasts its batch's reservation.
fn without_unshown_documents(mut reply: wire::CommandReply, command: &wire::Command) -> wire::CommandReply {
    if command.units.iter().flat_map(|unit| &unit.ops).nth(1).is_some() {
        reply.omit_merged_documents();
    }
    reply
}

fn count_removals(swept: &Swept, bodies_dropped: u64) {
    if swept.documents > 0 {
        metrics::counter!("borough_swept_documents_total").increment(swept.documents);
    }
    if swept.keys_evicted > 0 {
        metrics::counter!("borough_idempotency_evicted_total").increment(swept.keys_evicted);
    }
    if bodies_dropped > 0 {
        metrics::counter!("borough_idempotency_bodies_dropped_total").increment(bodies_dropped);
    }
    for (reason, count) in
        [("age", swept.changes_aged), ("size", swept.changes_evicted), ("held", swept.changes_held)]
    {
        if count > 0 {
            metrics::counter!("borough_changes_trimmed_total", "reason" => reason).increment(count);
        }
    }
}
