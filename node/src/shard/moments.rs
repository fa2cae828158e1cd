//! The **moments** at which counts and aggregates read a shard, through all of their chunks and requests.
//!
//! Apply saves what it replaces for each of them, and never waits for a reader. If that takes too much memory, the
//! moment is lost. The caller's next request then takes a new one, and the caller starts over.

#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use borough_net::load::memory::{Amount, Reservation, Rule};
use borough_node_storage::store::snapshot::{Instance, VersionedSpace};
use borough_node_storage::store::{Batch, StoreError};
use borough_proto::limits::MOMENT_BYTES_MAX;
use borough_proto::wire;
use borough_state::index::{Replaced, may_expire_between};
use borough_state::txn::Table;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::index_scan::lacks_index;
use super::{Clock, Shard, ShardReadError, Wait};

/// The most moments of one shard. Each costs every write a little (I8).
const MOMENTS_MAX: usize = 1024;
/// How long a moment waits for its caller's next request. Meanwhile it costs writes and memory.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// Memory is reserved in steps of this size.
const RESERVED_STEP_BYTES: usize = 64 << 10;

/// The moments of one replica. The requests that use them own them.
#[derive(Default)]
pub(super) struct Moments(Mutex<Vec<Weak<Moment>>>);

pub(crate) struct Moment {
    /// What requests call it. The two sources of a merge ask their successor for different hashes.
    name: (u64, Option<wire::HashRange>),
    /// Tells it from others of the same name.
    stamp: u64,
    /// Decides which documents have expired.
    pub now_ms: u64,
    instance: Instance,
    pub(super) replaced: Replaced,
    reservation: Mutex<Reservation>,
    is_lost: AtomicBool,
    reads_left: AtomicU32,
    /// No further request will use it.
    ended: CancellationToken,
}

impl Moments {
    /// Call it before `batch` is applied, and keep new moments out until then. `get` reads the space.
    pub(super) fn before_batch(
        &self,
        batch: &Batch,
        get: impl Fn(&[u8]) -> Result<Option<Bytes>, StoreError>,
    ) {
        let mut moments: Vec<_> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        moments.retain(|moment| !moment.is_lost.load(Ordering::Acquire));
        if moments.is_empty() {
            return;
        }
        for (key, _) in &batch.changes {
            let mut wanting = moments.iter().filter(|moment| moment.replaced.wants(key)).peekable();
            if wanting.peek().is_none() {
                continue;
            }
            // A failed read must not fail apply, which other replicas run without it (I5).
            let Ok(old) = get(&key[..]) else { return moments.iter().for_each(|moment| moment.lose()) };
            let (key, old) = (Bytes::copy_from_slice(key), old.as_deref().map(Bytes::copy_from_slice));
            wanting.for_each(|moment| moment.save(key.clone(), old.clone()));
        }
    }

    fn find(all: &[Weak<Moment>], id: u64, scan: &wire::IndexScan) -> Option<Arc<Moment>> {
        all.iter().filter_map(Weak::upgrade).find(|moment| {
            moment.name == (id, scan.hashes) && !moment.ended.is_cancelled() && moment.replaced.serves(scan)
        })
    }
}

impl Moment {
    fn save(&self, key: Bytes, old: Option<Bytes>) {
        if self.is_lost.load(Ordering::Acquire) {
            return;
        }
        let reserved = self.replaced.bytes().next_multiple_of(RESERVED_STEP_BYTES);
        self.replaced.save(key, old);
        let needed = self.replaced.bytes().next_multiple_of(RESERVED_STEP_BYTES);
        if needed > reserved {
            let mut reservation = self.reservation.lock();
            let bytes_max = MOMENT_BYTES_MAX.min(reservation.budget().largest_bytes());
            if needed > bytes_max || reservation.resize(Amount::memory(needed), Rule::Growth).is_err() {
                self.lose();
            }
        }
    }

    fn lose(&self) {
        self.is_lost.store(true, Ordering::Release);
        self.ended.cancel();
    }

    /// Call it after reading `space` at this moment. Fails if what was read may be wrong.
    pub(super) fn confirm(&self, space: &VersionedSpace) -> Result<(), ShardReadError> {
        if self.instance != space.instance() {
            // A snapshot has replaced the space.
            self.lose();
        }
        if self.is_lost.load(Ordering::Acquire) { Err(ShardReadError::NoMoment) } else { Ok(()) }
    }

    /// Marks `reply` as one of this moment. If further requests may follow, it returns a task that keeps the moment for them.
    pub(crate) fn sign(
        self: Arc<Self>,
        reply: &mut wire::IndexScanReply,
    ) -> Option<impl Future<Output = ()> + use<>> {
        reply.moment = self.stamp;
        if reply.resume.is_none() && self.reads_left.fetch_sub(1, Ordering::Relaxed) <= 1 {
            self.ended.cancel();
            return None;
        }
        Some(async move {
            let _timed_out = tokio::time::timeout(IDLE_MAX, self.ended.cancelled()).await;
        })
    }
}

impl Shard {
    /// The moment that `scan` asks for, after the caller's barrier. A new one grows into `reservation`.
    pub(crate) async fn moment(
        &self,
        wanted: &wire::Moment,
        scan: &wire::IndexScan,
        now_ms: u64,
        wait: Wait,
        reservation: impl Fn() -> Reservation,
    ) -> Result<Arc<Moment>, ShardReadError> {
        let known = Moments::find(&self.machine.moments.0.lock(), wanted.id, scan);
        if let Some(known) = known {
            return Ok(known);
        }
        let holders = |table: &Table| table.holders_in(borough_state::collection_range(scan.collection));
        let take = || async {
            let taken = self.take_moment(wanted, scan, now_ms, wait, reservation())?;
            let newest_deadline = if taken.is_some() { 0 } else { now_ms };
            Ok((taken, newest_deadline))
        };
        self.read_committed(now_ms, wait, holders, take).await?.ok_or(ShardReadError::NoMoment)
    }

    /// `None` if the shard's time must first reach `now_ms`. Until then, a write in the log may renew a document that
    /// the moment would show as expired.
    fn take_moment(
        &self,
        wanted: &wire::Moment,
        scan: &wire::IndexScan,
        now_ms: u64,
        wait: Wait,
        reservation: Reservation,
    ) -> Result<Option<Arc<Moment>>, ShardReadError> {
        let _no_batches = self.machine.rows.read();
        let space = self.group.state.space();
        let time_ms = self.machine.expired_until_ms(self.machine.header().time_ms);
        if wait == Wait::ForOutcomes(Clock::Leader)
            && may_expire_between(&space.space, scan.collection, time_ms, now_ms)?
        {
            return Ok(None);
        }
        let mut all = self.machine.moments.0.lock();
        if let Some(known) = Moments::find(&all, wanted.id, scan) {
            return Ok(Some(known));
        }
        all.retain(|moment| moment.strong_count() > 0);
        if all.len() >= MOMENTS_MAX {
            return Err(ShardReadError::NoMoment);
        }
        let replaced = Replaced::new(scan, self.machine.indexes.load_full(), wanted.reads <= 1);
        if !replaced.serves(scan) {
            return Err(lacks_index());
        }
        let moment = Arc::new(Moment {
            name: (wanted.id, scan.hashes),
            stamp: rand::random::<u64>().max(1),
            now_ms,
            instance: space.space.instance(),
            replaced,
            reservation: Mutex::new(reservation),
            is_lost: AtomicBool::new(false),
            reads_left: AtomicU32::new(wanted.reads),
            ended: CancellationToken::new(),
        });
        all.push(Arc::downgrade(&moment));
        Ok(Some(moment))
    }
}
