//! Bounds the memory in which all shards of a node apply entries and rehearse transactions (I8).
//!
//! What an entry needs is known only once it has run, so a batch reserves memory as it grows. A small one needs none.
//! Others take theirs from a pool, and one at a time may exceed the pool by any amount, because no entry can be refused.
//!
//! A batch that gets neither is discarded, and starts again when it has more. That changes no result (I5). It holds nothing
//! while it waits, so no deadlock is possible. The meta group does not take part.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// What a batch may use without a reservation. It counts as part of its replica's memory.
const FREE_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub struct ApplyMemory {
    /// One permit for each byte.
    pool: Arc<Semaphore>,
    pool_bytes: u32,
    /// The one permit to exceed the pool.
    overflow: Arc<Semaphore>,
}

/// Memory that is reserved until this is dropped.
#[derive(Debug)]
pub enum Reservation {
    Pool(OwnedSemaphorePermit),
    Overflow { _permit: OwnedSemaphorePermit },
}

/// The memory for which a batch has to wait.
#[derive(Debug)]
pub struct Shortage {
    memory: Arc<ApplyMemory>,
    bytes: usize,
}

/// The memory of one batch.
#[derive(Debug)]
pub(crate) struct Room<'a> {
    memory: &'a Arc<ApplyMemory>,
    reservation: Mutex<Option<Reservation>>,
    lacking_bytes: OnceLock<usize>,
}

impl ApplyMemory {
    pub(crate) fn new(pool_bytes: u64) -> Arc<Self> {
        let pool_bytes = u32::try_from(pool_bytes).unwrap_or(u32::MAX);
        let pool = Arc::new(Semaphore::new(pool_bytes as usize));
        Arc::new(Self { pool, pool_bytes, overflow: Arc::new(Semaphore::new(1)) })
    }

    /// Starts a batch, with the memory that it has waited for.
    pub(crate) fn room(self: &Arc<Self>, reserved: Option<Reservation>) -> Room<'_> {
        Room { memory: self, reservation: Mutex::new(reserved), lacking_bytes: OnceLock::new() }
    }

    /// What a batch of `bytes` takes from the pool, if it fits. Doubling limits how often a batch starts again.
    fn share(&self, bytes: usize) -> Option<u32> {
        u32::try_from(bytes.saturating_mul(2)).ok().filter(|&share| share <= self.pool_bytes)
    }
}

impl Room<'_> {
    /// Whether the batch may use `bytes` in total. After one refusal, all later calls are refused too.
    pub fn fits(&self, bytes: usize) -> bool {
        if self.lacking_bytes.get().is_none() && bytes > FREE_BYTES && !self.reserve(bytes) {
            self.lacking_bytes.get_or_init(|| bytes);
        }
        self.lacking_bytes.get().is_none()
    }

    fn reserve(&self, bytes: usize) -> bool {
        let (memory, mut reservation) = (self.memory, self.reservation.lock());
        let held = match &*reservation {
            None => 0,
            Some(Reservation::Pool(permit)) => permit.num_permits(),
            Some(Reservation::Overflow { .. }) => return true,
        };
        if bytes <= held {
            return true;
        }
        let lacking = memory.share(bytes).and_then(|share| share.checked_sub(u32::try_from(held).ok()?));
        if let Some(mut more) =
            lacking.and_then(|lacking| Arc::clone(&memory.pool).try_acquire_many_owned(lacking).ok())
        {
            if let Some(Reservation::Pool(earlier)) = reservation.take() {
                more.merge(earlier);
            }
            *reservation = Some(Reservation::Pool(more));
            return true;
        }
        let Ok(permit) = Arc::clone(&memory.overflow).try_acquire_owned() else { return false };
        *reservation = Some(Reservation::Overflow { _permit: permit });
        true
    }

    /// What to wait for, if [`Self::fits`] has refused.
    pub fn shortage(&self) -> Option<Shortage> {
        self.lacking_bytes.get().map(|&bytes| Shortage { memory: Arc::clone(self.memory), bytes })
    }
}

impl Shortage {
    /// Waiters are served in order, and before any batch that has not waited.
    pub(crate) async fn wait(self) -> Option<Reservation> {
        let Self { memory, bytes } = self;
        let from_pool =
            async { Arc::clone(&memory.pool).acquire_many_owned(memory.share(bytes)?).await.ok() };
        tokio::select! {
            biased;
            Some(permit) = from_pool => Some(Reservation::Pool(permit)),
            permit = Arc::clone(&memory.overflow).acquire_owned() => {
                permit.ok().map(|permit| Reservation::Overflow { _permit: permit })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn one_batch_exceeds_the_pool_and_leaves_it_to_the_others() {
        let memory = ApplyMemory::new(8 << 20);
        let [large, first, second, late, small] = [(); 5].map(|()| memory.room(None));
        assert!((1..100).all(|size| large.fits(size * MIB)));
        assert!(first.fits(2 * MIB) && second.fits(2 * MIB));
        assert!(!late.fits(MIB) && small.fits(FREE_BYTES));
        assert!(!late.fits(1), "a batch that has missed a read must not go on");
        assert!(!second.fits(50 * MIB));

        let [mut for_pool, mut for_overflow] =
            [&late, &second].map(|room| room.shortage().unwrap().wait().boxed());
        assert!((&mut for_overflow).now_or_never().is_none() && (&mut for_pool).now_or_never().is_none());
        drop(second);
        assert!(memory.room(for_pool.now_or_never().unwrap()).fits(2 * MIB));
        drop(large);
        assert!(!memory.room(None).fits(50 * MIB), "it would overtake the waiter");
        assert!(memory.room(for_overflow.now_or_never().unwrap()).fits(usize::MAX));
    }
}
