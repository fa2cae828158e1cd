//! Serves a shard's part of a count, and the part of one or more shards in a query.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use borough_proto::data::work::Work;
use borough_proto::wire;
use borough_state::View;
use borough_state::index::{Cursor, Merge, Replaced, Selector, Watch};
use borough_state::reshard::Phase;
use borough_state::txn::Table;

use super::row_cache::{Cached, OnMiss};
use super::{Moment, Shard, ShardReadError, Wait};
use crate::base::blocking::{self, Scans};
use crate::raft::ReadError;

/// Rows that a count reads on the calling thread. Most shards have only a few for it.
const INLINE_ROWS: usize = 32;
/// Rows that it reads before apply gets a turn.
const CHUNK_ROWS: usize = 1024;
/// The same for the first chunk of a count or size that reads documents. A large document counts as several rows, so this
/// is about a megabyte.
const FIRST_DOCUMENT_ROWS: usize = 256;
/// The chunks of a count or size in one turn on a thread.
const TURN_CHUNKS: usize = 16;
/// The steps of a merge that a read from the engine costs, where one from the cache is a single step.
const ENGINE_READ_STEPS: u64 = 8;
/// For each shard, the steps that a merge takes on the calling thread once it has begun all ranges.
const INLINE_STEPS: u64 = 640;
/// The steps before apply gets a turn. A new chunk has to find its place in every range again.
const CHUNK_STEPS: u64 = 4096;
/// The steps in a chunk of a scan beside other requests: up to about a fifth of a millisecond.
const SHORT_CHUNK_STEPS: u64 = 192;
/// The steps that a query by an index takes without a turn. They suffice for a full page from the engine.
const OWN_STEPS: u64 = 4 * CHUNK_STEPS;
/// The steps of one turn on a thread. A costly document ends a turn too.
const TURN_STEPS: u64 = 32 * CHUNK_STEPS;

/// A shard that is ready for a merge.
#[derive(Clone)]
pub(crate) struct Member {
    shard: Shard,
    now_ms: u64,
    /// The merge may leave out documents whose deadline is at most this.
    expired_until_ms: u64,
    /// Only a shard that is read alone has one.
    moment: Option<Arc<Moment>>,
}

impl Member {
    fn may_leave_out(&self, deadline: u64) -> bool {
        self.expired_until_ms == u64::MAX
            || deadline <= self.shard.machine.expired_until_ms(self.expired_until_ms)
    }
}

impl Shard {
    /// Reads or counts rows after the caller's barrier; also returns the log index included.
    pub(crate) async fn index_scan(
        &self,
        scan: &wire::IndexScan,
        now_ms: u64,
        wait: Wait,
        moment: Option<&Arc<Moment>>,
    ) -> Result<(wire::IndexScanReply, u64), ShardReadError> {
        let now_ms = moment.map_or(now_ms, |moment| moment.now_ms);
        let (collection, partition) = (scan.collection, scan.partition.clone().filter(|_| scan.size));
        let range = borough_state::scan_range(&wire::Scan { collection, partition, ..Default::default() });
        let holders = |table: &Table| table.holders_in(range.clone());
        let reply = self.read_committed(now_ms, wait, holders, || self.rows(scan, now_ms, moment)).await?;
        self.machine.reads.fetch_add(reply.items.len() as u64, Ordering::Relaxed);
        Ok((reply, self.group.state.settle().await))
    }

    /// Prepares this shard for another one's merge, after the caller's barrier. `None` if it must be asked itself.
    pub(crate) async fn into_member(self, selector: &Selector, now_ms: u64, wait: Wait) -> Option<Member> {
        let header = self.machine.header();
        let expired_until_ms = match wait {
            Wait::Never if header.phase() != Phase::Filling => u64::MAX,
            Wait::ForOutcomes(clock) if !header.is_closed() => {
                self.machine.before_read(clock, |table| selector.holders(table)).await
            }
            Wait::Never | Wait::ForOutcomes(_) => return None,
        };
        let is_built = selector.is_served_by(&self.machine.indexes.load());
        is_built.then_some(Member { shard: self, now_ms, expired_until_ms, moment: None })
    }

    /// Like [`Self::index_scan`], for a selection. The reply names those of `others` that it covers too. With a `moment`,
    /// there must be none.
    pub(crate) async fn select_with(
        &self,
        selector: &Arc<Selector>,
        now_ms: u64,
        wait: Wait,
        moment: Option<&Arc<Moment>>,
        others: &[Member],
    ) -> Result<(wire::IndexScanReply, u64), ShardReadError> {
        let now_ms = moment.map_or(now_ms, |moment| moment.now_ms);
        let holders = |table: &Table| selector.holders(table);
        let reply = self
            .read_committed(now_ms, wait, holders, || self.selected(selector, now_ms, moment, others))
            .await?;
        Ok((reply, self.group.state.settle().await))
    }

    /// Also returns the newest deadline that this shard has passed over.
    async fn selected(
        &self,
        selector: &Arc<Selector>,
        now_ms: u64,
        moment: Option<&Arc<Moment>>,
        others: &[Member],
    ) -> Result<(wire::IndexScanReply, u64), ShardReadError> {
        let is_own = |member: &Member| member.shard.group.replica == self.group.replica;
        let mut members =
            vec![Member { shard: self.clone(), now_ms, expired_until_ms: u64::MAX, moment: moment.cloned() }];
        members.extend(others.iter().filter(|other| !is_own(other)).cloned());
        // Readers that took their locks in different orders could deadlock with waiting applies.
        members.sort_by_key(|member| member.shard.group.replica);
        members.dedup_by_key(|member| member.shard.group.replica);
        let Merge { parts, mut reply, .. } = loop {
            let asked = members.len();
            match merge(selector, &members).await {
                Ok(merged) => {
                    let mut parts = merged.parts.iter();
                    members.retain(|member| {
                        parts.next().is_some_and(|part| member.may_leave_out(part.newest_deadline))
                    });
                    if members.len() == asked {
                        break merged;
                    }
                }
                // The shard that has failed says so when it is asked itself.
                Err(_) if asked > 1 => members.retain(is_own),
                Err(error) => return Err(error),
            }
        };
        let mut newest_deadline = 0;
        for (member, part) in members.iter().zip(parts) {
            let Shard { group, machine } = &member.shard;
            machine.reads.fetch_add(part.items, Ordering::Relaxed);
            if is_own(member) {
                newest_deadline = part.newest_deadline;
            } else if let Some(shard) = group.group.shard() {
                reply
                    .merged
                    .push(wire::Participant { shard: shard.get(), entry: group.state.settle().await });
            }
        }
        Ok((reply, newest_deadline))
    }

    async fn rows(
        &self,
        scan: &wire::IndexScan,
        now_ms: u64,
        moment: Option<&Arc<Moment>>,
    ) -> Result<(wire::IndexScanReply, u64), ShardReadError> {
        let (mut cursor, mut watch) = (Cursor::new(scan.clone(), now_ms), Watch::default());
        // A size reads the documents that have expired, however many they are.
        if !scan.size
            && scan.ranges.len() <= INLINE_ROWS
            && self.advance(&mut cursor, &mut watch, moment, INLINE_ROWS)?
        {
            return Ok((cursor.reply, cursor.newest_deadline));
        }
        // Hundreds of counts on a thread each would starve Raft's threads, so they take turns. Most need only their first
        // chunk, which therefore waits among the pages of listings, and not behind long counts.
        let (scans, caller) = (&self.machine.scans, Arc::new(()));
        let mut turn = Arc::clone(&scans.pages).acquire_owned().await.ok();
        let mut chunks = 1;
        let mut rows = if scan.index == 0 { FIRST_DOCUMENT_ROWS } else { CHUNK_ROWS };
        loop {
            let (shard, moment, waiting) = (self.clone(), moment.cloned(), Arc::downgrade(&caller));
            let take_turn = move || {
                let _turn = turn;
                // A long backlog of expired documents is read only for as long as the caller waits.
                for _ in (0..chunks).take_while(|_| waiting.strong_count() > 0) {
                    if shard.advance(&mut cursor, &mut watch, moment.as_ref(), rows)? {
                        return Ok(ControlFlow::Break((cursor.reply, cursor.newest_deadline)));
                    }
                }
                Ok(ControlFlow::Continue((cursor, watch)))
            };
            match on_thread(take_turn).await? {
                ControlFlow::Break(complete) => return Ok(complete),
                ControlFlow::Continue(begun) => (cursor, watch) = begun,
            }
            (chunks, rows) = (TURN_CHUNKS, CHUNK_ROWS);
            turn = scans.counting_turn().await;
        }
    }

    fn advance(
        &self,
        cursor: &mut Cursor,
        watch: &mut Watch,
        moment: Option<&Arc<Moment>>,
        rows: usize,
    ) -> Result<bool, ShardReadError> {
        let _no_batches = self.machine.rows.read();
        let indexes = self.machine.indexes.load();
        if !cursor.is_served_by(&indexes) {
            return Err(lacks_index());
        }
        let space = &self.group.state.space().space;
        let (tallies, nothing) = (self.machine.row_cache.tallies(space), Replaced::default());
        let replaced = moment.map_or(&nothing, |moment| &moment.replaced);
        let is_complete = cursor.advance_in(space, replaced, watch, &indexes, &tallies, rows)?;
        if std::mem::take(&mut cursor.needs_counter) {
            self.machine.counted.lock().insert(cursor.collection());
        }
        moment.map_or(Ok(()), |moment| moment.confirm(space))?;
        Ok(is_complete)
    }
}

/// Runs a selection over `members`, which are in the order of their replicas.
async fn merge(selector: &Arc<Selector>, members: &[Member]) -> Result<Merge, ShardReadError> {
    let begin = || Merge::new(Arc::clone(selector), members.iter().map(|member| member.now_ms));
    let is_engine_slow = members.iter().any(|member| member.shard.machine.cache.loads.is_slow());
    let steps = members.len() as u64 * (INLINE_STEPS + selector.ranges() as u64 * (1 + ENGINE_READ_STEPS));
    if selector.is_light() && is_engine_slow {
        // Only misses measure the engine, so it stays "slow" for as long as everything is cached. Without this attempt,
        // every query would then pay for a hand-off to another thread.
        let mut merge = begin();
        if let Ok(true) = advance_merge(&mut merge, members, steps, OnMiss::Fail) {
            return Ok(merge);
        }
    }
    let mut merge = begin();
    let inline = selector.is_light() && !is_engine_slow;
    if inline && advance_merge(&mut merge, members, steps, OnMiss::Fill)? {
        return Ok(merge);
    }
    // Only the first chunk adds documents to the cache.
    let on_miss = if inline || selector.is_long() { OnMiss::FillRows } else { OnMiss::Fill };
    // Most need no more than these steps, which they take without waiting for a turn.
    let first_steps =
        if selector.is_scan() { (on_miss == OnMiss::Fill).then_some(steps) } else { Some(OWN_STEPS) };
    Box::pin(complete(merge, members.into(), first_steps, on_miss)).await
}

/// Completes a merge on blocking threads, for as long as its caller waits.
async fn complete(
    mut merge: Merge,
    members: Arc<[Member]>,
    mut first_steps: Option<u64>,
    mut on_miss: OnMiss,
) -> Result<Merge, ShardReadError> {
    let Some(scans) = members.first().map(|first| Arc::clone(&first.shard.machine.scans)) else {
        return Ok(merge);
    };
    let caller = Arc::new(());
    loop {
        if merge.has_costly() {
            // The steps without a turn have met it. Hundreds of waiting queries must not hold a document each (I8).
            merge = Merge::new(Arc::clone(&merge.selector), members.iter().map(|member| member.now_ms));
            first_steps = None;
        }
        let own_steps = first_steps.take();
        let turn = if own_steps.is_some() { None } else { scans.turn().await };
        let (members, scans, waiting) = (Arc::clone(&members), Arc::clone(&scans), Arc::downgrade(&caller));
        let take_turn = move || {
            let _turn = turn;
            let mut left = own_steps.unwrap_or(TURN_STEPS);
            if own_steps.is_none() && merge.selector.reads_only_documents() {
                if scan_documents(&mut merge, &members, &scans, || waiting.strong_count() > 0)? {
                    return Ok((merge, true));
                }
                left = 0;
            }
            while left > 0 && waiting.strong_count() > 0 && !merge.has_costly() {
                let steps = match own_steps {
                    Some(steps) if merge.selector.is_scan() => steps,
                    Some(_) => CHUNK_STEPS,
                    None => chunk_steps(&scans),
                };
                if advance_merge(
                    &mut merge,
                    &members,
                    steps,
                    std::mem::replace(&mut on_miss, OnMiss::FillRows),
                )? {
                    return Ok((merge, true));
                }
                left = left.saturating_sub(steps);
                // On a busy core, short requests would otherwise wait for the end of this thread's time slice.
                std::thread::yield_now();
            }
            if own_steps.is_none() {
                // Without the locks, and before the next wait for a turn.
                merge.test_costly(&Work::as_long_as(move || waiting.strong_count() > 0))?;
            }
            Ok((merge, false))
        };
        match on_thread(take_turn).await? {
            (complete, true) => return Ok(complete),
            (begun, false) => (merge, on_miss) = (begun, OnMiss::FillRows),
        }
    }
}

fn chunk_steps(scans: &Scans) -> u64 {
    if scans.note_job() { SHORT_CHUNK_STEPS } else { CHUNK_STEPS }
}

/// Runs one turn of a merge that reads only documents, and returns whether it is complete.
///
/// Like a listing, it needs neither the cache nor a pause of apply. So it keeps its cursor while it gives way.
fn scan_documents(
    merge: &mut Merge,
    members: &[Member],
    scans: &Scans,
    is_wanted: impl Fn() -> bool,
) -> Result<bool, ShardReadError> {
    let spaces: Vec<_> = members.iter().map(|member| member.shard.group.state.space()).collect();
    let views: Vec<_> = spaces.iter().map(|space| &space.space).collect();
    let pause_at = Cell::new(chunk_steps(scans));
    let is_complete = advance_over(merge, members, &views, |taken| {
        if taken < pause_at.get() {
            return true;
        }
        std::thread::yield_now();
        pause_at.set(taken + chunk_steps(scans));
        taken < TURN_STEPS && is_wanted()
    })?;
    // Afterwards, because a collection that was deleted meanwhile may have lost documents.
    let is_served = |member: &Member| {
        let _no_batches = member.shard.machine.rows.read();
        merge.selector.is_served_by(&member.shard.machine.indexes.load())
    };
    if members.iter().all(is_served) { Ok(is_complete) } else { Err(lacks_index()) }
}

async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ShardReadError> + Send + 'static,
) -> Result<T, ShardReadError> {
    blocking::run(work).await.map_err(|error| ReadError::NotFresh(error.to_string()))?
}

/// Runs one chunk, and returns whether the merge is complete.
fn advance_merge(
    merge: &mut Merge,
    members: &[Member],
    steps: u64,
    on_miss: OnMiss,
) -> Result<bool, ShardReadError> {
    let _no_batches: Vec<_> = members.iter().map(|member| member.shard.machine.rows.read()).collect();
    if !members.iter().all(|member| merge.selector.is_served_by(&member.shard.machine.indexes.load())) {
        return Err(lacks_index());
    }
    if merge.selector.scan.global {
        members
            .iter()
            .for_each(|member| member.shard.machine.row_cache.include_global(merge.selector.scan.index));
    }
    let spaces: Vec<_> = members.iter().map(|member| member.shard.group.state.space()).collect();
    let engine_reads = AtomicU64::new(0);
    let views = members.iter().zip(&spaces).map(|(member, space)| Cached {
        cache: &member.shard.machine.cache,
        rows: &member.shard.machine.row_cache,
        space: &space.space,
        on_miss,
        engine_reads: &engine_reads,
    });
    let views: Vec<_> = views.collect();
    let views: Vec<_> = views.iter().collect();
    let may_go_on = |taken: u64| taken + engine_reads.load(Ordering::Relaxed) * ENGINE_READ_STEPS < steps;
    advance_over(merge, members, &views, may_go_on)
}

/// [`Merge::advance`] over the live view of each member, or at the moment of the only one.
fn advance_over<V: View + ?Sized>(
    merge: &mut Merge,
    members: &[Member],
    views: &[&V],
    may_go_on: impl Fn(u64) -> bool,
) -> Result<bool, ShardReadError> {
    let indexes = members.first().ok_or_else(lacks_index)?.shard.machine.indexes.load();
    let ([Member { shard, moment: Some(moment), .. }], &[view]) = (members, views) else {
        return Ok(merge.advance(views, &indexes, may_go_on)?);
    };
    let advanced = merge.advance(&[&moment.replaced.over(view)], &indexes, may_go_on);
    // First, because without its moment a row may have no document.
    moment.confirm(&shard.group.state.space().space)?;
    Ok(advanced?)
}

pub(super) fn lacks_index() -> ShardReadError {
    ReadError::NotFresh("this replica does not have the index, or has closed its collection".to_owned())
        .into()
}
