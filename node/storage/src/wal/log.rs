//! The handles: [`Wal`] for the node, [`GroupLog`] for one replica.

use std::collections::HashMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Sender, bounded};
use parking_lot::{Mutex, RwLock};
use tokio_util::task::TaskTracker;

use super::frame::frame_bytes;
use super::index::{Gone, Group, Loc, View};
use super::queue::{Change, Op, Queue};
use super::record::{Done, GroupState, Position, Record, SNAPSHOT_BYTES_MAX, VoteRecord};
use super::recover::{self, Recovered};
use super::retire::{Outcome, Retirement};
use super::segment::Segment;
use super::spare::Spares;
use super::timing::{DiskSpeed, FlushClock};
use super::writer::{Turn, Writer};
use super::{ReplicaId, WalError, watchdog};
use crate::config::LogConfig;
use crate::keeper::Keeper;

const PAGE_BYTES: u32 = 4096;

/// Called when the log can no longer keep I1: a flush failed or hung.
pub type OnFatal = Arc<dyn Fn(&str) + Send + Sync>;
/// Makes a file's bytes durable.
pub type SyncFile = Arc<dyn Fn(&std::fs::File) -> std::io::Result<()> + Send + Sync>;

/// Returns how long the writer waits for more submissions before it writes; see [`Driver::Task`].
pub type WriterPause = Arc<dyn Fn() -> Duration + Send + Sync>;

/// What runs the writer.
#[derive(Clone, Default)]
pub enum Driver {
    /// Dedicated threads, with a watchdog that times the flushes.
    #[default]
    Threads,
    /// A task on the runtime that opens the log. Each turn pauses and then blocks the runtime. Used by
    /// simulations, where nothing may run outside the runtime.
    Task(WriterPause),
}

/// The log's settings. A node derives them from [`LogConfig`].
#[derive(Clone)]
pub struct Options {
    /// Size of a segment file, in bytes.
    pub segment_bytes: u64,
    /// Recent records kept in memory, in bytes.
    pub cache_bytes: u64,
    /// A flush that takes longer is fatal.
    pub flush_deadline: Duration,
    /// Must not return in production, and the default aborts the process. If it returns, as in tests, all
    /// submissions fail with [`WalError::Failed`].
    pub on_fatal: OnFatal,
    pub driver: Driver,
    /// Without one, lost segments are not restored.
    pub keeper: Option<Arc<Keeper>>,
    /// `fdatasync`, unless a test blocks or fails it.
    pub sync: SyncFile,
    /// Salt of a new log; random when `None`.
    pub(super) salt: Option<u64>,
}

impl From<&LogConfig> for Options {
    fn from(config: &LogConfig) -> Self {
        Self {
            segment_bytes: config.segment_bytes,
            cache_bytes: config.cache_bytes,
            flush_deadline: config.flush_deadline,
            on_fatal: Arc::new(|_| std::process::abort()),
            driver: Driver::Threads,
            keeper: None,
            sync: Arc::new(std::fs::File::sync_data),
            salt: None,
        }
    }
}

/// The log's counters and sizes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    /// `fdatasync` calls since the log was opened.
    pub fsyncs: u64,
    /// Bytes written since the log was opened.
    pub bytes_written: u64,
    /// Records appended since the log was opened.
    pub records: u64,
    /// Records copied forward since the log was opened.
    pub records_moved: u64,
    /// Segment files in use.
    pub segments: u64,
    /// Bytes of all files, spare ones included.
    pub disk_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub fsyncs: AtomicU64,
    pub bytes_written: AtomicU64,
    pub records: AtomicU64,
    pub records_moved: AtomicU64,
    pub segments: AtomicU64,
    pub disk_bytes: AtomicU64,
}

/// State shared by the handles and the threads.
pub(super) struct Shared {
    pub dir: PathBuf,
    pub options: Options,
    pub queue: Queue,
    pub groups: Mutex<HashMap<ReplicaId, Arc<Group>>>,
    /// Segments that may hold live records.
    pub segments: RwLock<HashMap<u64, Arc<Segment>>>,
    pub counters: Counters,
    pub clock: FlushClock,
    /// Tells the writer to check all segments.
    pub has_lost_segments: AtomicBool,
    /// The requests to retire files that the writer has not seen yet.
    pub retirements: Mutex<Vec<Outcome>>,
    failed: AtomicBool,
}

impl Shared {
    /// Runs the fatal hook, at most once. Even if the hook returns, the log accepts no more submissions.
    pub fn fail(&self, why: &str) {
        let first = !self.failed.swap(true, Ordering::SeqCst);
        self.queue.close();
        if first {
            tracing::error!(dir = %self.dir.display(), why, "the log failed; exiting");
            (self.options.on_fatal)(why);
        }
    }

    /// Whether the log has failed. A flush must not be reported as successful after the watchdog timed it
    /// out.
    pub fn has_failed(&self) -> bool {
        self.failed.load(Ordering::SeqCst)
    }
}

struct Inner {
    shared: Arc<Shared>,
    threads: Mutex<Threads>,
    /// With [`Driver::Task`]: the writer, between its turns.
    stepped: Stepped,
}

/// A writer driven by a task. `None` once it has ended.
type Stepped = Arc<Mutex<Option<Writer>>>;

#[derive(Default)]
struct Threads {
    writer: Option<JoinHandle<()>>,
    others: Vec<JoinHandle<()>>,
    /// Dropping this stops the threads in `others`.
    stop: Option<Sender<()>>,
}

impl Inner {
    fn close(&self) {
        self.shared.queue.close();
        let mut threads = self.threads.lock();
        let current = std::thread::current().id();
        // A completion callback may drop the last handle, in which case this runs on the writer thread.
        let join = |thread: JoinHandle<()>| {
            if thread.thread().id() != current && thread.join().is_err() {
                tracing::error!(dir = %self.shared.dir.display(), "a log thread panicked");
            }
        };
        threads.writer.take().into_iter().for_each(join);
        threads.stop = None;
        threads.others.drain(..).for_each(join);
        // The lock is held only if a callback in the writer's own turn dropped the last handle. The task then
        // finds the queue closed and ends by itself.
        let stepped = self.stepped.try_lock().and_then(|mut writer| writer.take());
        if let Some(writer) = stepped {
            writer.run();
        }
    }
}

/// Runs the writer's turns until it ends.
async fn step(shared: Arc<Shared>, writer: Stepped, pause: WriterPause) {
    let mut busy = false;
    loop {
        if !busy {
            shared.queue.wait_for_submission().await;
        }
        // The pause stands for the time of a flush.
        shared.clock.begin();
        tokio::time::sleep(pause()).await;
        shared.clock.end();
        let mut slot = writer.lock();
        let Some(turn) = slot.as_mut().map(Writer::turn) else { return };
        match turn {
            Ok(Turn::Idle) => busy = false,
            Ok(Turn::Busy) => busy = true,
            Ok(Turn::Ended) => {
                *slot = None;
                return;
            }
            Err(error) => {
                let failed = slot.take();
                drop(slot);
                if let Some(failed) = failed {
                    failed.end(error);
                }
                return;
            }
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close();
    }
}

/// The node's log. Cheap to clone. It closes when the last handle, including replica handles, is dropped.
#[derive(Clone)]
pub struct Wal {
    inner: Arc<Inner>,
}

impl std::fmt::Debug for Wal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wal").field("dir", &self.inner.shared.dir).finish_non_exhaustive()
    }
}

impl Wal {
    /// Recovers the log in `dir`, or creates one. Blocks. The caller must hold the directory's lock file.
    ///
    /// # Errors
    /// [`WalError::Damaged`], with the file and offset, if corruption before the tail cannot be attributed to
    /// individual replicas. Nothing on disk is changed in that case. Otherwise [`WalError::Io`].
    pub fn open(dir: &Path, options: Options) -> Result<(Self, Recovered), WalError> {
        let state = recover::recover(dir, &options)?;
        let groups = state.groups.into_iter().map(|group| (group.replica, Arc::new(group))).collect();
        let shared = Arc::new(Shared {
            dir: dir.to_owned(),
            options,
            queue: Queue::default(),
            groups: Mutex::new(groups),
            segments: RwLock::new(HashMap::new()),
            counters: Counters::default(),
            clock: FlushClock::default(),
            has_lost_segments: AtomicBool::new(false),
            retirements: Mutex::default(),
            failed: AtomicBool::new(false),
        });
        if let Driver::Task(pause) = shared.options.driver.clone() {
            let writer =
                Writer::start(Arc::clone(&shared), Spares::inline(&shared, state.spares), state.log)?;
            let stepped = Arc::new(Mutex::new(Some(writer)));
            TaskTracker::new().spawn(step(Arc::clone(&shared), Arc::clone(&stepped), pause));
            let inner = Inner { shared, threads: Mutex::default(), stepped };
            return Ok((Self { inner: Arc::new(inner) }, state.recovered));
        }
        let (stop, stopped) = bounded(0);
        let (spares, spare_thread) = Spares::start(&shared, state.spares, stopped.clone())?;
        let writer = Writer::start(Arc::clone(&shared), spares, state.log)?;
        let spawn = |name: &str, body: Box<dyn FnOnce() + Send>| {
            let builder = std::thread::Builder::new().name(name.to_owned());
            builder.spawn(body).map_err(WalError::io("start a log thread for", dir))
        };
        let watchdog = {
            let shared = Arc::clone(&shared);
            let deadline = shared.options.flush_deadline;
            Box::new(move || {
                watchdog::watch(&shared.clock, deadline, &stopped, |why| shared.fail(&why));
            })
        };
        let threads = Threads {
            others: vec![spare_thread, spawn("wal-watchdog", watchdog)?],
            writer: Some(spawn("wal-writer", Box::new(move || writer.run()))?),
            stop: Some(stop),
        };
        let inner = Arc::new(Inner { shared, threads: Mutex::new(threads), stepped: Stepped::default() });
        Ok((Self { inner }, state.recovered))
    }

    /// Returns a handle to a replica's log, creating an empty one if needed. All its handles share one state.
    ///
    /// # Errors
    /// [`WalError::Damaged`] when the replica's state is damaged: remove it, rebuild it under a new id.
    /// [`WalError::Removed`] while its removal is under way.
    pub fn group(&self, replica: ReplicaId) -> Result<GroupLog, WalError> {
        let mut groups = self.inner.shared.groups.lock();
        let group = groups.entry(replica).or_insert_with(|| Arc::new(Group::new(replica, View::default())));
        let group = Arc::clone(group);
        drop(groups);
        let refusal = group.view.lock().refusal(replica);
        match refusal {
            Some(error) => Err(error),
            None => Ok(GroupLog { inner: Arc::clone(&self.inner), group }),
        }
    }

    /// The replicas that have state or records, including damaged ones, in ascending order.
    pub fn groups(&self) -> Vec<ReplicaId> {
        let groups: Vec<_> = self.inner.shared.groups.lock().values().cloned().collect();
        let mut live: Vec<_> =
            groups.iter().filter(|group| group.view.lock().is_live()).map(|group| group.replica).collect();
        live.sort_unstable();
        live
    }

    /// Removes a replica, even a damaged one, and calls `done` once that is durable. Its records then no
    /// longer keep any segment in use.
    pub fn remove_group(&self, replica: ReplicaId, done: Done) {
        let group = self.inner.shared.groups.lock().get(&replica).cloned();
        let Some(group) = group else { return done(Ok(())) };
        let handle = GroupLog { inner: Arc::clone(&self.inner), group };
        handle.submit_if(true, done, |view| {
            let removed = matches!(view.gone, Some(Gone::Removed));
            view.discard(Gone::Removed);
            if removed { Change::Nothing } else { Change::Remove }
        });
    }

    /// Bytes of all files, spare ones included.
    pub fn disk_bytes(&self) -> u64 {
        self.stats().disk_bytes
    }

    /// Figures for metrics.
    pub fn stats(&self) -> Stats {
        let counters = &self.inner.shared.counters;
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Stats {
            fsyncs: get(&counters.fsyncs),
            bytes_written: get(&counters.bytes_written),
            records: get(&counters.records),
            records_moved: get(&counters.records_moved),
            segments: get(&counters.segments),
            disk_bytes: get(&counters.disk_bytes),
        }
    }

    pub fn disk_speed(&self) -> DiskSpeed {
        self.inner.shared.clock.speed()
    }

    /// Has the writer restore any segments that were deleted or replaced. Blocks, but does not wait for that.
    pub fn restore_files(&self) {
        self.inner.shared.look_for_lost_segments();
    }

    /// Starts to replace the log's files with ones that lack all records which earlier submissions have purged,
    /// truncated or removed.
    pub fn retire_files(&self) -> Retirement {
        Retirement::begin(&self.inner.shared)
    }

    /// Writes and flushes what is queued, then stops the threads. Blocks. Later submissions are refused.
    pub fn close(&self) {
        self.inner.close();
    }
}

/// One replica's log. Cheap to clone.
///
/// Submissions take effect in memory at once, and are durable when `done` is called with `Ok` (I1, I3). If
/// the queue is full, they block until the current write ends. After an error, durability is unknown.
#[derive(Clone)]
pub struct GroupLog {
    inner: Arc<Inner>,
    group: Arc<Group>,
}

impl std::fmt::Debug for GroupLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupLog").field("replica", &self.group.replica).finish_non_exhaustive()
    }
}

impl GroupLog {
    pub fn replica(&self) -> ReplicaId {
        self.group.replica
    }

    /// Damage that was met while records were copied forward, which no read may have seen.
    pub fn damage(&self) -> Option<WalError> {
        self.group.damage.get().cloned().map(WalError::Damaged)
    }

    /// The state as last submitted.
    pub fn state(&self) -> GroupState {
        self.group.view.lock().state.clone()
    }

    /// The vote as last submitted.
    pub fn vote(&self) -> Option<VoteRecord> {
        self.group.view.lock().state.vote
    }

    /// Whether the log has a vote for another term or candidate that is not durable yet.
    pub fn is_saving_vote(&self) -> bool {
        let view = self.group.view.lock();
        let choice = |vote: VoteRecord| (vote.term, vote.voted_for);
        view.state.vote.map(choice) != view.durable.state.vote.map(choice)
    }

    /// Whether the durable records reach `index`.
    pub fn has_synced(&self, index: u64) -> bool {
        let durable = &self.group.view.lock().durable;
        !durable.locs.is_empty() && index < durable.first + durable.locs.len() as u64
    }

    /// The speed of the node's disk.
    pub fn disk_speed(&self) -> DiskSpeed {
        self.inner.shared.clock.speed()
    }

    /// Flushes an idle log if its disk has had slow flushes lately, to learn whether they last.
    pub fn probe_disk(&self) {
        if !self.disk_speed().delay.is_zero() && self.inner.shared.clock.running().is_none() {
            self.when_durable(Box::new(drop));
        }
    }

    /// Appends records. [`Self::read`] sees them as soon as this returns.
    ///
    /// # Panics
    /// If their indexes leave a gap after the last record or, in an empty log, after the purged position. The
    /// first record of a log that was never purged may have any index.
    pub fn append(&self, records: Vec<Record>, done: Done) {
        let replica = self.group.replica;
        self.submit(done, |view| {
            let serial = view.append(replica, &records);
            view.add_unflushed(records.iter().map(|record| frame_bytes(record.payload.len())).sum());
            Change::Append { records, serial }
        });
    }

    /// Replaces the vote.
    pub fn save_vote(&self, vote: VoteRecord, done: Done) {
        self.submit(done, |view| {
            view.state.vote = Some(vote);
            Change::Vote(vote)
        });
    }

    /// Replaces the engine generation and the snapshot blob, and purges, all in one record.
    ///
    /// # Panics
    /// When the blob is larger than [`SNAPSHOT_BYTES_MAX`].
    pub fn set_generation(&self, generation: u64, snapshot: Vec<u8>, purged: Option<Position>, done: Done) {
        assert!(snapshot.len() <= SNAPSHOT_BYTES_MAX, "snapshot blob of {} bytes", snapshot.len());
        self.submit(done, |view| {
            view.state.generation = generation;
            view.state.snapshot.clone_from(&snapshot);
            if let Some(through) = purged {
                view.purge(through);
            }
            Change::Generation { generation, snapshot, purged }
        });
    }

    /// Records the committed position. It is written with this replica's next submission, so a crash may
    /// leave an older value.
    pub fn save_committed(&self, committed: Position) {
        let mut view = self.group.view.lock();
        if view.gone.is_none() && view.state.committed != Some(committed) {
            view.state.committed = Some(committed);
            view.committed_dirty = true;
        }
    }

    /// Writes the committed position without waiting for another submission.
    pub fn write_committed(&self) {
        if self.group.view.lock().committed_dirty {
            self.submit(Box::new(drop), |_| Change::Nothing);
        }
    }

    /// Removes the records after `index`, or all records if it is `None`.
    pub fn truncate_after(&self, index: Option<u64>, done: Done) {
        let first_removed = index.map_or(0, |index| index.saturating_add(1));
        self.submit(done, |view| {
            if view.truncate(first_removed) { Change::Truncate { first_removed } } else { Change::Nothing }
        });
    }

    /// Removes the records up to and including `through`. That may be past the last record, in which case the
    /// next append follows `through`. The caller must have made the engine durable up to it (I2).
    pub fn purge(&self, through: Position, done: Done) {
        self.submit(done, |view| if view.purge(through) { Change::Purge(through) } else { Change::Nothing });
    }

    /// Index of the first record.
    pub fn first_index(&self) -> Option<u64> {
        self.group.view.lock().first()
    }

    /// `(term, index)` of the last record.
    pub fn last(&self) -> Option<Position> {
        self.group.view.lock().last()
    }

    /// Frame bytes of the records not yet purged, which is the most that purging could free.
    pub fn live_bytes(&self) -> u64 {
        self.group.view.lock().live_bytes()
    }

    /// Frame bytes of the records after `index`, including unflushed ones. Linear in their number.
    pub fn bytes_behind(&self, index: u64) -> u64 {
        self.group.view.lock().bytes_behind(index)
    }

    /// Frame bytes found at startup plus all appended since. Purging does not lower it, so the difference
    /// between two readings is what was appended between them.
    pub fn appended_bytes(&self) -> u64 {
        self.group.view.lock().appended_bytes()
    }

    /// Reads the existing records of `range` in order: at least one if there are any, then as many as fit in
    /// `bytes_max` bytes of frames. May block on the disk, so call it only where blocking is allowed.
    ///
    /// # Errors
    /// [`WalError::Damaged`] with the replica when a record does not match its checksum (I10);
    /// [`WalError::Io`]; [`WalError::Removed`].
    pub fn read(&self, range: Range<u64>, bytes_max: u64) -> Result<Vec<Record>, WalError> {
        let replica = self.group.replica;
        let (first, locs, cached, segments) = {
            let view = self.group.view.lock();
            if let Some(error) = view.refusal(replica) {
                return Err(error);
            }
            let range = view.clip(&range);
            if range.is_empty() {
                return Ok(Vec::new());
            }
            let first = range.start;
            let (locs, cached) = view.plan_read(range, bytes_max);
            // Done under the view's lock, because a segment is freed only once no view points into it.
            let segments = self.segments_of(&locs);
            (first, locs, cached, segments)
        };
        let mut out = Vec::with_capacity(locs.len() + cached.len());
        self.read_durable(first, &locs, &segments, &mut out)?;
        out.extend(cached);
        Ok(out)
    }

    /// Reads about `bytes_max` of the durable records from index `from` on, bypassing all caches. Blocks.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_from_disk(&self, from: u64, bytes_max: u64) -> Result<Vec<Record>, WalError> {
        let (first, locs, segments) = {
            let view = self.group.view.lock();
            if let Some(error) = view.refusal(self.group.replica) {
                return Err(error);
            }
            let first = from.max(view.durable.first);
            let skipped = usize::try_from(first - view.durable.first).unwrap_or(usize::MAX);
            let mut bytes = 0;
            let fits = |loc: &Loc| {
                let before = bytes;
                bytes += u64::from(loc.len);
                before < bytes_max
            };
            let locs: Vec<Loc> = view.durable.locs.iter().skip(skipped).copied().take_while(fits).collect();
            let segments = self.segments_of(&locs);
            (first, locs, segments)
        };
        for run in locs.chunk_by(|a, b| a.segment == b.segment && a.offset < b.offset) {
            if let (Some(first), Some(last)) = (run.first(), run.last())
                && let Some(segment) = segments.get(&first.segment)
            {
                // Only whole pages are dropped, so include those at both ends.
                let start = first.offset.saturating_sub(PAGE_BYTES);
                let bytes = (last.offset - start) as usize + last.len as usize + PAGE_BYTES as usize;
                crate::disk::uncache(&segment.file, start.into(), bytes);
            }
        }
        let mut out = Vec::with_capacity(locs.len());
        self.read_durable(first, &locs, &segments, &mut out)?;
        Ok(out)
    }

    /// The term of a record, which is known even if its payload is damaged.
    pub fn term_of(&self, index: u64) -> Option<u64> {
        self.group.view.lock().term_of(index)
    }

    /// Calls `done` once all earlier submissions are durable.
    pub fn when_durable(&self, done: Done) {
        self.submit(done, |_| Change::Nothing);
    }

    fn read_durable(
        &self,
        mut index: u64,
        locs: &[Loc],
        segments: &HashMap<u64, Arc<Segment>>,
        out: &mut Vec<Record>,
    ) -> Result<(), WalError> {
        let replica = self.group.replica;
        for run in locs.chunk_by(|a, b| a.segment == b.segment && a.offset + a.len == b.offset) {
            let sequence = run.first().map_or(0, |loc| loc.segment);
            let Some(segment) = segments.get(&sequence) else {
                panic!("{replica}: segment {sequence} of record {index} is gone")
            };
            segment.read_records(replica, index, run, out)?;
            index += run.len() as u64;
        }
        Ok(())
    }

    fn segments_of(&self, locs: &[Loc]) -> HashMap<u64, Arc<Segment>> {
        let mut found = HashMap::new();
        let segments = self.inner.shared.segments.read();
        for run in locs.chunk_by(|a, b| a.segment == b.segment) {
            let segment = run.first().and_then(|loc| segments.get(&loc.segment));
            if let Some(segment) = segment {
                found.insert(segment.sequence, Arc::clone(segment));
            }
        }
        found
    }

    fn submit(&self, done: Done, change: impl FnOnce(&mut View) -> Change) {
        self.submit_if(false, done, change);
    }

    /// Applies the change to the view and queues it, so that both see changes in the same order.
    fn submit_if(&self, even_if_gone: bool, done: Done, change: impl FnOnce(&mut View) -> Change) {
        let order = self.group.order.lock();
        let (change, committed) = {
            let mut view = self.group.view.lock();
            let refusal = view.refusal(self.group.replica).filter(|_| !even_if_gone);
            if let Some(error) = refusal {
                drop((view, order));
                return done(Err(error));
            }
            let change = change(&mut view);
            view.check(self.group.replica);
            let dirty = std::mem::take(&mut view.committed_dirty);
            (change, view.state.committed.filter(|_| dirty))
        };
        let op = Op::new(Arc::clone(&self.group), change, committed, Some(done));
        let refused = self.inner.shared.queue.push(op);
        drop(order);
        if let Some(done) = refused.and_then(|op| op.done) {
            let failed = self.inner.shared.has_failed();
            done(Err(if failed {
                WalError::Failed("an earlier flush failed".into())
            } else {
                WalError::Closed
            }));
        }
    }
}
