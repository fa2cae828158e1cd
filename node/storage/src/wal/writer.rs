//! The writer thread: one write and one `fdatasync` for everything that is queued (group commit, I1).
//!
//! For each batch, the writer copies forward the records that the cleaner chose, encodes the queued
//! submissions in order (I3), writes and flushes. Only then does it update the durable side of the views and
//! run the callbacks. A failed flush is fatal and never retried, because the kernel may have dropped the
//! pages.

use std::collections::VecDeque;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::clean::{Cleaner, Plan};
use super::frame::{self, BATCH_HEADER, Kind};
use super::index::{Gone, Group, Loc, View};
use super::ledger::Ledger;
use super::log::Shared;
use super::queue::{Change, Op};
use super::recover::LogEnd;
use super::retire::{self, Outcome};
use super::segment::{HEADER, Segment, SegmentHeader, segment_path, sync_dir};
use super::spare::Spares;
use super::{WalError, codec};
use crate::fault::defect::{self, Defect};

/// The size limit of a batch. A larger submission gets a batch of its own.
const BATCH_BYTES_MAX: u64 = 4 << 20;

/// The idle time after which the last batch is sealed.
/// Waiting 50 ms would save up to 10% of the CPU of a PUT, but corruption of the last batch would look like a
/// torn write for that much longer.
const SEAL_AFTER: Duration = Duration::from_millis(2);

/// How often, at most, the writer checks that its segment still has its name. It spares a busy log a call per batch.
const CHECK_NAME_EVERY: Duration = Duration::from_millis(5);

pub(super) struct Writer {
    shared: Arc<Shared>,
    spares: Spares,
    ledger: Ledger,
    cleaner: Cleaner,
    salt: u64,
    active: Arc<Segment>,
    /// Where the next batch goes; everything below is durable.
    end: u64,
    /// Where the segment's first batch ends.
    first_end: u64,
    /// The number of batches written to the active segment.
    batches: u64,
    /// The oldest segment that the last durable batch needs. Older files may be reused.
    oldest_durable: u64,
    /// The last batch is followed by an empty one.
    sealed: bool,
    /// Taken from the queue and not yet written.
    backlog: VecDeque<Op>,
    batch: Vec<Op>,
    /// Locations of the batch's records, in order.
    locs: Vec<Loc>,
    buffer: Vec<u8>,
    /// The group, last serial number and cache cost of each recent append, oldest first.
    recent: VecDeque<(Arc<Group>, u64, u64)>,
    recent_bytes: u64,
    /// Whether the last group has been removed.
    no_groups: bool,
    /// When the active segment was last seen under its name.
    name_checked: Option<Instant>,
    /// Who waits for the segments below `retire_below` to be gone.
    retiring: Vec<Outcome>,
    retire_below: u64,
}

/// How a turn of the writer ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    /// The next turn waits for submissions.
    Idle,
    /// There is more to do at once.
    Busy,
    /// The log is closed and durable.
    Ended,
}

impl Turn {
    fn is_end(self) -> bool {
        self == Self::Ended
    }
}

impl Writer {
    /// Starts a new segment after the recovered ones.
    pub fn start(shared: Arc<Shared>, mut spares: Spares, log: LogEnd) -> Result<Self, WalError> {
        let mut ledger = Ledger::default();
        for segment in log.segments {
            shared.segments.write().insert(segment.sequence, Arc::clone(&segment));
            ledger.insert(segment);
        }
        for group in shared.groups.lock().values() {
            for loc in &group.view.lock().durable.locs {
                ledger.add(loc.segment, group.replica, 1, loc.len.into());
            }
        }
        let oldest = if ledger.len() == 0 { log.next_sequence } else { ledger.oldest() };
        let header = SegmentHeader {
            sequence: log.next_sequence,
            salt: log.salt,
            oldest,
            previous_end: log.end,
            capacity: shared.options.segment_bytes,
        };
        let (active, end) = begin_segment(&shared, &mut spares, header)?;
        let mut writer = Self {
            shared,
            spares,
            ledger,
            cleaner: Cleaner::default(),
            salt: log.salt,
            active,
            end,
            first_end: end,
            batches: 0,
            oldest_durable: oldest,
            sealed: false,
            backlog: VecDeque::new(),
            batch: Vec::new(),
            locs: Vec::new(),
            buffer: Vec::new(),
            recent: VecDeque::new(),
            recent_bytes: 0,
            no_groups: false,
            name_checked: None,
            retiring: Vec::new(),
            retire_below: 0,
        };
        writer.adopt_active();
        writer.free_segments();
        Ok(writer)
    }

    /// The writer thread's main loop.
    pub fn run(mut self) {
        match catch_unwind(AssertUnwindSafe(|| self.serve())) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.end(error),
            Err(_) => self.end(WalError::Failed("the writer thread panicked".into())),
        }
    }

    /// Stops the writer and fails every pending submission with `error`.
    pub fn end(mut self, error: WalError) {
        if !matches!(error, WalError::Closed) {
            let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}"));
            self.shared.fail(&format!("{error}{}", cause.unwrap_or_default()));
        }
        let answer = match error {
            WalError::Closed => WalError::Closed,
            error => WalError::Failed(error.to_string().into()),
        };
        let mut queued = VecDeque::new();
        self.shared.queue.close();
        self.shared.queue.take(&mut queued, false);
        for op in self.batch.drain(..).chain(self.backlog.drain(..)).chain(queued) {
            if let Some(done) = op.done {
                done(Err(answer.clone()));
            }
        }
    }

    fn serve(&mut self) -> Result<(), WalError> {
        while !self.step(true)?.is_end() {}
        Ok(())
    }

    /// Writes and flushes what is queued, if anything is, without waiting for more.
    pub fn turn(&mut self) -> Result<Turn, WalError> {
        self.step(false)
    }

    fn step(&mut self, wait: bool) -> Result<Turn, WalError> {
        if self.backlog.is_empty() {
            let idle = !self.has_background_work();
            // Under load no seal is needed, because the next batch serves as one.
            let stays_empty = idle
                && if wait {
                    self.shared.queue.stays_empty(SEAL_AFTER)
                } else {
                    self.shared.queue.is_empty()
                };
            if stays_empty {
                self.seal()?;
            }
            let closed = self.shared.queue.take(&mut self.backlog, idle && wait);
            if wait && !self.backlog.is_empty() {
                // When CPUs are scarce, let threads that are about to submit run first so that they share
                // this flush.
                std::thread::yield_now();
                self.shared.queue.take(&mut self.backlog, false);
            }
            if self.backlog.is_empty() {
                if closed {
                    self.seal()?;
                    self.flush_with(|_| Ok(()))?;
                    return Ok(Turn::Ended);
                }
                if idle {
                    return Ok(Turn::Idle);
                }
            }
        }
        self.commit()?;
        Ok(if self.backlog.is_empty() && !self.has_background_work() { Turn::Idle } else { Turn::Busy })
    }

    fn has_background_work(&self) -> bool {
        self.cleaner.is_busy() || self.ledger.oldest() > self.oldest_durable
    }

    fn commit(&mut self) -> Result<(), WalError> {
        let plan = self.cleaner.plan(&self.ledger, &self.shared, &mut self.backlog)?;
        let first = self.backlog.front().map_or(0, |op| op.bytes);
        if !self.fits(plan.bytes + first) && self.end > self.first_end {
            self.rotate()?;
        }
        self.fill_batch(plan.bytes);
        let oldest = self.ledger.oldest();
        assert!(
            oldest >= self.oldest_durable,
            "segment {oldest} is needed, but the log starts at {}",
            self.oldest_durable
        );
        self.encode(&plan, oldest);
        self.write_batch()?;
        self.restore_lost_segments()?;
        self.apply(plan);
        self.evict();
        self.oldest_durable = oldest;
        self.free_segments();
        self.cleaner.choose(&self.ledger, self.shared.options.segment_bytes);
        self.retire()
    }

    /// Takes the next step in retiring files, if anyone waits for that. See [`retire`].
    fn retire(&mut self) -> Result<(), WalError> {
        let asked = std::mem::take(&mut *self.shared.retirements.lock());
        if !asked.is_empty() {
            self.retire_below = self.active.sequence + 1;
            self.retiring.extend(asked);
        }
        self.retiring.retain(|outcome| Arc::strong_count(outcome) > 1);
        if self.retiring.is_empty() {
            return Ok(());
        }
        // After every batch, so that no segment from `retire_below` on begins in a file with old records.
        self.spares.discard_recycled();
        let is_ready = self.spares.is_ready(self.active.sequence + 1);
        self.count_files();
        if self.active.sequence < self.retire_below {
            // No write waits for a file to be filled with zeros.
            if !is_ready {
                return Ok(());
            }
            self.rotate()?;
        }
        if self.ledger.oldest() < self.retire_below {
            self.cleaner.choose_oldest(&self.ledger);
        } else if self.oldest_durable >= self.retire_below {
            let result = retire::remove_unused(&self.shared.dir, self.oldest_durable);
            for outcome in self.retiring.drain(..) {
                outcome.get_or_init(|| result.clone());
            }
        }
        Ok(())
    }

    /// Waits until no segment is lost, so that nothing is acknowledged from a deleted file (I1).
    fn restore_lost_segments(&mut self) -> Result<(), WalError> {
        let Some(keeper) = &self.shared.options.keeper else { return Ok(()) };
        let is_told = self.shared.has_lost_segments.load(Ordering::Relaxed);
        if !is_told && self.name_checked.is_some_and(|at| at.elapsed() < CHECK_NAME_EVERY) {
            return Ok(());
        }
        if is_told || self.active.is_lost() {
            self.shared.has_lost_segments.store(false, Ordering::Relaxed);
            let restored = keeper.insist(|| {
                let restored = self.shared.restore_segments(keeper, &mut self.ledger);
                if let Some(active) = self.ledger.segment(self.active.sequence) {
                    self.active = Arc::clone(active);
                }
                restored
            });
            if !restored {
                return Err(WalError::Closed);
            }
        }
        self.name_checked = Some(Instant::now());
        Ok(())
    }

    /// Whether a batch with `frames` bytes of frames fits in the segment, leaving room for a seal.
    fn fits(&self, frames: u64) -> bool {
        self.end + frames + 2 * BATCH_HEADER as u64 <= self.active.capacity
    }

    fn fill_batch(&mut self, moved: u64) {
        let mut bytes = moved;
        while let Some(op) = self.backlog.front() {
            let more = bytes + op.bytes;
            if !self.batch.is_empty() && (more > BATCH_BYTES_MAX || !self.fits(more)) {
                break;
            }
            bytes = more;
            self.batch.extend(self.backlog.pop_front());
        }
    }

    fn encode(&mut self, plan: &Plan, oldest: u64) {
        self.buffer.clear();
        self.locs.clear();
        frame::begin_batch(&mut self.buffer);
        let mut frames = Frames {
            out: &mut self.buffer,
            locs: &mut self.locs,
            count: 0,
            seed: self.active.seed,
            segment: self.active.sequence,
            base: self.end,
        };
        for moved in &plan.moves {
            let record = &moved.record;
            let what = (Kind::Moved, moved.group.replica, record.index, record.term);
            frames.put_record(what, &record.payload);
        }
        self.batch.iter().for_each(|op| frames.put_op(op));
        let count = frames.count;
        let planned = BATCH_HEADER as u64 + plan.bytes + self.batch.iter().map(|op| op.bytes).sum::<u64>();
        assert_eq!(
            self.buffer.len() as u64,
            planned,
            "bytes of the batch at {} in segment {}",
            self.end,
            self.active.sequence
        );
        frame::finish_batch(&mut self.buffer, 0, self.active.seed, count, self.end, oldest);
    }

    fn write_batch(&mut self) -> Result<(), WalError> {
        let end = self.end;
        self.flush_with(|writer| {
            let written = writer.active.file.write_all_at(&writer.buffer, end);
            written.map_err(WalError::io("write log segment", &writer.active.path))
        })?;
        self.shared.count(|counters| &counters.bytes_written, self.buffer.len() as u64);
        self.end += self.buffer.len() as u64;
        self.batches += 1;
        self.sealed = false;
        self.ledger.extend_to(self.active.sequence, self.end);
        if self.buffer.capacity() as u64 > 4 * BATCH_BYTES_MAX {
            self.buffer = Vec::new();
        }
        Ok(())
    }

    /// Writes and flushes while the watchdog times it.
    fn flush_with(&self, write: impl FnOnce(&Self) -> Result<(), WalError>) -> Result<(), WalError> {
        self.shared.clock.begin();
        let result = write(self).and_then(|()| self.shared.sync(&self.active));
        self.shared.clock.end();
        result?;
        // If the watchdog fired in the meantime, nothing may be reported as durable.
        if self.shared.has_failed() { Err(WalError::Failed("a flush was too slow".into())) } else { Ok(()) }
    }

    /// Writes an empty batch, which tells recovery that everything before it is durable. It is not flushed,
    /// and the next batch overwrites it.
    fn seal(&mut self) -> Result<(), WalError> {
        if self.sealed || self.end + BATCH_HEADER as u64 > self.active.capacity {
            return Ok(());
        }
        self.encode(&Plan::default(), self.ledger.oldest());
        let written = self.active.file.write_all_at(&self.buffer, self.end);
        written.map_err(WalError::io("write log segment", &self.active.path))?;
        self.sealed = true;
        Ok(())
    }

    fn rotate(&mut self) -> Result<(), WalError> {
        debug_assert_eq!(
            self.ledger.live_bytes(),
            self.shared.groups.lock().values().map(|group| group.view.lock().durable.bytes).sum::<u64>(),
            "live bytes of the segments and of the replicas"
        );
        self.restore_lost_segments()?;
        self.spares.segment_filled(self.end, self.batches);
        // Every batch of the old segment is durable already, up to `end`.
        let header = SegmentHeader {
            sequence: self.active.sequence + 1,
            salt: self.salt,
            oldest: self.ledger.oldest(),
            previous_end: self.end,
            capacity: self.shared.options.segment_bytes,
        };
        (self.active, self.end) = begin_segment(&self.shared, &mut self.spares, header)?;
        self.first_end = self.end;
        self.adopt_active();
        Ok(())
    }

    fn adopt_active(&mut self) {
        self.name_checked = None;
        self.batches = 0;
        self.sealed = false;
        self.ledger.insert(Arc::clone(&self.active));
        self.ledger.extend_to(self.active.sequence, self.end);
        self.shared.segments.write().insert(self.active.sequence, Arc::clone(&self.active));
        self.spares.preallocate(self.active.sequence + 1);
        self.cleaner.rotated();
        self.cleaner.choose(&self.ledger, self.shared.options.segment_bytes);
        self.count_files();
    }

    /// Recycles the segments that no durable batch needs (I2). Deletes the recycled files once no group is
    /// left.
    fn free_segments(&mut self) {
        while let Some(segment) = self.ledger.pop_below(self.oldest_durable) {
            self.shared.segments.write().remove(&segment.sequence);
            self.spares.recycle(segment, self.ledger.live_bytes());
            self.count_files();
        }
        if self.no_groups {
            self.no_groups = self.shared.groups.lock().is_empty();
            if self.no_groups && self.spares.discard_recycled() {
                self.count_files();
            }
        }
    }

    fn count_files(&self) {
        let counters = &self.shared.counters;
        counters.segments.store(self.ledger.len() as u64, Ordering::Relaxed);
        let spare = self.spares.len() as u64 * self.shared.options.segment_bytes;
        counters.disk_bytes.store(self.ledger.file_bytes() + spare, Ordering::Relaxed);
    }

    /// Updates the durable sides and then runs the callbacks. The batch must be durable.
    fn apply(&mut self, plan: Plan) {
        let mut locs = std::mem::take(&mut self.locs).into_iter();
        let moved = plan.moves.len() as u64;
        for (moved, to) in plan.moves.into_iter().zip(&mut locs) {
            let from = moved.group.view.lock().durable.relocate(moved.record.index, to);
            self.ledger.release(moved.group.replica, from);
            self.ledger.add(to.segment, moved.group.replica, 1, to.len.into());
        }
        self.shared.count(|counters| &counters.records_moved, moved);
        let mut batch = std::mem::take(&mut self.batch);
        for mut op in batch.drain(..) {
            let done = op.done.take();
            let result = self.apply_op(op, &mut locs);
            if let Some(done) = done {
                done(result);
            }
        }
        assert!(locs.len() == 0, "written records belong to no submission: {locs:?}");
        self.batch = batch;
    }

    fn apply_op(&mut self, op: Op, locs: &mut impl Iterator<Item = Loc>) -> Result<(), WalError> {
        let replica = op.group.replica;
        let mut guard = op.group.view.lock();
        let view: &mut View = &mut guard;
        let ledger = &mut self.ledger;
        if let Some(damage) = view.durable.damage.clone() {
            // Like replay, ignore everything after the damage except a removal.
            if let Change::Append { records, .. } = &op.change {
                records.iter().zip(&mut *locs).for_each(drop);
            }
            if !matches!(op.change, Change::Remove | Change::Nothing) {
                return Err(WalError::Damaged(damage));
            }
        }
        if op.committed.is_some() {
            view.durable.state.committed = op.committed;
        }
        match op.change {
            Change::Nothing => {}
            Change::Append { records, serial } => {
                let (mut bytes, mut cost) = (0, 0);
                for (record, loc) in records.iter().zip(locs) {
                    view.durable.push(replica, record.index, loc);
                    bytes += u64::from(loc.len);
                    cost += View::cached_cost(&record.payload);
                }
                view.flushed(serial, bytes);
                ledger.add(self.active.sequence, replica, records.len() as u64, bytes);
                drop(guard);
                self.shared.count(|counters| &counters.records, records.len() as u64);
                self.recent_bytes += cost;
                self.recent.push_back((op.group, serial, cost));
            }
            Change::Vote(vote) => view.durable.state.vote = Some(vote),
            Change::Generation { generation, snapshot, purged } => {
                view.durable.state.generation = generation;
                view.durable.state.snapshot = snapshot;
                if let Some(through) = purged {
                    view.durable.purge(through, |loc| ledger.release(replica, loc));
                }
            }
            Change::Truncate { first_removed } => {
                view.durable.truncate(first_removed, |loc| ledger.release(replica, loc));
            }
            Change::Purge(through) => view.durable.purge(through, |loc| ledger.release(replica, loc)),
            Change::Remove => {
                view.durable.clear(|loc| ledger.release(replica, loc));
                view.durable.damage = None;
                drop(guard);
                let mut groups = self.shared.groups.lock();
                groups.remove(&replica);
                self.no_groups = groups.is_empty();
            }
            Change::Damage(damage) => {
                view.discard(Gone::Damaged(damage.clone()));
                view.durable.clear(|loc| ledger.release(replica, loc));
                view.durable.damage = Some(damage);
            }
        }
        Ok(())
    }

    /// Keeps the cache within its limit by evicting the oldest records across all groups.
    fn evict(&mut self) {
        while self.recent_bytes > self.shared.options.cache_bytes {
            let Some((group, serial, cost)) = self.recent.pop_front() else { break };
            group.view.lock().evict(serial);
            self.recent_bytes -= cost;
        }
    }
}

impl Shared {
    fn sync(&self, segment: &Segment) -> Result<(), WalError> {
        self.count(|counters| &counters.fsyncs, 1);
        if defect::has(Defect::AnswerBeforeSync) {
            return Ok(());
        }
        let started = Instant::now();
        let synced = (self.options.sync)(&segment.file);
        metrics::histogram!("borough_log_flush_duration_seconds").record(started.elapsed());
        synced.map_err(WalError::io("flush log segment", &segment.path))
    }

    fn count(&self, counter: impl FnOnce(&super::log::Counters) -> &AtomicU64, more: u64) {
        counter(&self.counters).fetch_add(more, Ordering::Relaxed);
    }
}

/// Encodes the frames that follow a batch header.
struct Frames<'a> {
    out: &'a mut Vec<u8>,
    locs: &'a mut Vec<Loc>,
    count: u32,
    seed: u32,
    segment: u64,
    /// The offset in the segment at which `out` will be written.
    base: u64,
}

impl Frames<'_> {
    fn put(&mut self, what: (Kind, super::ReplicaId, u64, u64), payload: &[u8]) {
        self.count += 1;
        frame::put_frame(self.out, self.seed, what, payload);
    }

    fn put_record(&mut self, what: (Kind, super::ReplicaId, u64, u64), payload: &[u8]) {
        let at = self.base + self.out.len() as u64;
        self.put(what, payload);
        let len = self.base + self.out.len() as u64 - at;
        let (Ok(offset), Ok(len)) = (u32::try_from(at), u32::try_from(len)) else {
            panic!("{}: record of {len} bytes at {at} in a log segment", what.1)
        };
        self.locs.push(Loc { segment: self.segment, offset, len });
    }

    fn put_op(&mut self, op: &Op) {
        let replica = op.group.replica;
        match &op.change {
            Change::Nothing => {}
            Change::Append { records, .. } => {
                for record in records {
                    self.put_record((Kind::Append, replica, record.index, record.term), &record.payload);
                }
            }
            Change::Vote(_) => self.put((Kind::Vote, replica, 0, 0), &op.payload),
            Change::Generation { .. } => self.put((Kind::Generation, replica, 0, 0), &op.payload),
            Change::Truncate { first_removed } => self.put((Kind::Truncate, replica, *first_removed, 0), &[]),
            Change::Purge((term, index)) => self.put((Kind::Purge, replica, *index, *term), &[]),
            Change::Remove => self.put((Kind::Remove, replica, 0, 0), &[]),
            Change::Damage(_) => self.put((Kind::State, replica, 0, 0), &op.payload),
        }
        if let Some((term, index)) = op.committed {
            self.put((Kind::Committed, replica, index, term), &[]);
        }
    }
}

/// Turns a spare file into the next segment. The file is renamed only once its header and first batch, with
/// every live replica's state, are durable. A crash therefore leaves a valid segment or none.
fn begin_segment(
    shared: &Shared,
    spares: &mut Spares,
    header: SegmentHeader,
) -> Result<(Arc<Segment>, u64), WalError> {
    let spare = spares.take(header.sequence, shared)?;
    let seed = frame::seed(header.salt, header.sequence);
    let mut groups: Vec<_> = shared.groups.lock().values().cloned().collect();
    groups.sort_unstable_by_key(|group| group.replica);
    let mut buffer = header.encode().to_vec();
    frame::begin_batch(&mut buffer);
    let mut frames = 0;
    for group in groups {
        let view = group.view.lock();
        if view.durable.is_live() {
            let payload = codec::encode(&view.durable.to_record());
            drop(view);
            frame::put_frame(&mut buffer, seed, (Kind::State, group.replica, 0, 0), &payload);
            frames += 1;
        }
    }
    frame::finish_batch(&mut buffer, HEADER, seed, frames, HEADER as u64, header.oldest);
    let path = segment_path(&shared.dir, header.sequence);
    let segment =
        Segment { sequence: header.sequence, path, file: spare.file, seed, capacity: header.capacity };
    shared.clock.begin();
    let result = segment
        .file
        .write_all_at(&buffer, 0)
        .map_err(WalError::io("begin log segment", &segment.path))
        .and_then(|()| shared.sync(&segment))
        .and_then(|()| {
            std::fs::rename(&spare.path, &segment.path)
                .map_err(WalError::io("name log segment", &segment.path))
        })
        // Sync the directory too, or a crash loses the segment and the acknowledged writes in it (I3).
        .and_then(|()| sync_dir(&shared.dir));
    shared.clock.end();
    result.or_else(|error| if shared.can_restore_after(&error) { Ok(()) } else { Err(error) })?;
    shared.count(|counters| &counters.bytes_written, buffer.len() as u64);
    Ok((Arc::new(segment), buffer.len() as u64))
}
