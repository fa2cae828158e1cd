//! The storage engine interface: ordered key-value spaces with atomic batches.
//!
//! An engine holds one *space* for each replica and generation. Recovery replays the log, so [`Space::apply`]
//! must be atomic but need not be durable. [`Space::flush`] makes all earlier batches durable, and only then
//! may their log entries be purged (I2). This lets a node put a write buffer in front of any engine.
//!
//! This module knows nothing of Raft, documents or the async runtime. Callers run it on blocking threads.

mod buffer;
mod convert;
pub(crate) mod damage;
pub(crate) mod files;
pub(crate) mod fjall;
mod memory;
mod open;
mod pace;
mod purge;
mod sled;
mod slots;
pub mod snapshot;
mod sorted;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod unsynced;
pub(crate) mod value;
mod watched;

use std::collections::HashMap;
use std::fmt;
use std::ops::{Bound, ControlFlow};
use std::path::PathBuf;
use std::sync::Arc;

use borough_proto::ReplicaId;
use bytes::Bytes;

use crate::keeper::Keeper;

pub use self::buffer::{BufferedEngine, visit_merged};
pub use self::convert::{ConvertibleEngine, SpaceConversion};
pub use self::fjall::FjallEngine;
pub use self::memory::MemoryEngine;
pub use self::open::{CONVERTED, MARKER, is_converted, is_new, kind_in, mark_converted, open_engine};
pub use self::pace::{OldFiles, Pace};
pub use self::purge::HoldsUserData;
pub use self::sled::{SledEngine, open_damaged as open_damaged_sled};
pub use self::snapshot::{PointInTime, VersionedSpace};
pub use self::sorted::{Sorted, Unsorted};
#[cfg(test)]
pub(crate) use self::tests::{StopOnDrop, verify_all};
pub use self::watched::{DamageLatch, Watched};
pub use damage::is_panic_contained;
pub use files::{move_aside, remove_moved_aside};

/// Identifies one replica's data. A snapshot is installed into the next generation, which then atomically
/// replaces the current one, so a crash leaves one of them complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SpaceId {
    pub replica: ReplicaId,
    pub generation: u64,
}

impl fmt::Display for SpaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-g{}", self.replica, self.generation)
    }
}

/// Changes that take effect together or not at all (I4). Later ones win over earlier ones on the same key.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    /// `None` removes the key.
    pub changes: Vec<(Bytes, Option<Bytes>)>,
}

impl Batch {
    /// Splits the batch, keeping the order. Each part ends with the change that brings it to `bytes` of keys
    /// and values.
    pub fn split(self, bytes: usize) -> impl Iterator<Item = Self> {
        let mut changes = self.changes.into_iter();
        std::iter::from_fn(move || {
            let (mut part, mut taken) = (Vec::new(), 0);
            while taken < bytes
                && let Some((key, value)) = changes.next()
            {
                taken += key.len() + value.as_ref().map_or(0, Bytes::len);
                part.push((key, value));
            }
            (!part.is_empty()).then_some(Self { changes: part })
        })
    }
}

/// Keys and values in key order (or reverse).
pub type Scan<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), StoreError>> + Send + 'a>;

/// Borrows each key and value of a [`Space::visit`], and says whether to go on.
pub type Visitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// `Break` if the visitor has ended the visit.
pub type Visited = Result<ControlFlow<()>, StoreError>;

/// Lends the items of `scan` to `visitor`.
///
/// # Errors
/// The first one of `scan`.
pub fn visit_scan(
    scan: impl Iterator<Item = Result<(Bytes, Bytes), StoreError>>,
    visitor: Visitor<'_>,
) -> Visited {
    for item in scan {
        let (key, value) = item?;
        if visitor(&key, &value).is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Steps that each verify a part of an engine's files. They yield the bytes read, or an error and the space that it
/// concerns.
pub type Verification = Box<dyn Iterator<Item = Result<usize, (SpaceId, StoreError)>> + Send>;

/// A range of keys.
pub type KeyRange = (Bound<Bytes>, Bound<Bytes>);

/// One replica's ordered keys and values.
pub trait Space: Send + Sync + fmt::Debug + 'static {
    /// # Errors
    /// [`StoreError`] when the engine fails or the value does not match its checksum (I10).
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Live view of `range`: keys that are written while it runs may or may not be seen.
    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_>;

    /// Like [`Self::scan`], but only lends each record, which fjall then need not copy. `visitor` may read the space.
    ///
    /// # Errors
    /// As for [`Self::get`].
    fn visit(&self, range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        visit_scan(self.scan(range, reverse), visitor)
    }

    /// Applies all of `batch` atomically; readable on return, durable after [`Self::flush`].
    ///
    /// # Errors
    /// [`StoreError`]. After a restart the batch may or may not be applied, but never in part.
    fn apply(&self, batch: Batch) -> Result<(), StoreError>;

    /// Stores `records`, which replace earlier values; readable on return, durable after [`Self::flush`]. Blocks.
    ///
    /// It is for filling a space that is not in use yet, because it is not atomic and holds up other writes. fjall
    /// writes one compressed table, which needs no compaction if its keys are above all that the space has.
    ///
    /// # Errors
    /// [`StoreError`]. Any part of the records may be stored.
    fn ingest(&self, records: Sorted) -> Result<(), StoreError> {
        records.apply_to(self)
    }

    /// Returns once everything applied before is durable (fsynced, its directory entries too).
    ///
    /// # Errors
    /// [`StoreError`]; then nothing may be assumed durable.
    fn flush(&self) -> Result<(), StoreError>;

    /// Whether enough is buffered that [`Self::drain`] should run before the next flush.
    fn drain_due(&self) -> bool {
        false
    }

    /// Writes a buffer's excess to the engine, in apply order, and returns the number of batches written.
    /// They are not durable until [`Self::flush`]. Blocks the caller, but not other reads and applies.
    ///
    /// # Errors
    /// [`StoreError`], after which all applies, drains and flushes fail too.
    fn drain(&self) -> Result<u64, StoreError> {
        Ok(0)
    }

    /// [`Self::apply`] for a space that is not in use, which nothing drains in the background.
    fn apply_and_drain(&self, batch: Batch) -> Result<(), StoreError> {
        self.apply(batch)?;
        if self.drain_due() { self.drain().map(drop) } else { Ok(()) }
    }

    /// The data that waits for compactions, in multiples of what they merge at a time. It stays near or below 1 while they
    /// keep up, and is 0 if they have nothing to do or cannot run. Does not block.
    fn compaction_debt(&self) -> f64 {
        0.0
    }
}

/// A storage engine in a directory of its own.
pub trait Engine: Send + Sync + fmt::Debug + 'static {
    /// Opens a space, creating it when it is new. Opening one twice gives the same handle.
    ///
    /// # Errors
    /// [`StoreError::Damaged`] when its files cannot be trusted: the caller quarantines it and rebuilds from peers.
    fn open_space(&self, id: SpaceId) -> Result<Arc<dyn Space>, StoreError>;

    /// Spaces that exist on disk.
    ///
    /// # Errors
    /// [`StoreError`] when the directory cannot be read.
    fn spaces(&self) -> Result<Vec<SpaceId>, StoreError>;

    /// Removes a space, if it exists. This frees its disk space.
    ///
    /// # Errors
    /// [`StoreError`] when files cannot be removed.
    fn drop_space(&self, id: SpaceId) -> Result<(), StoreError>;

    /// Bytes on disk of all spaces.
    ///
    /// # Errors
    /// [`StoreError`] when the directory cannot be read.
    fn disk_bytes(&self) -> Result<u64, StoreError>;

    /// Frees the disk space of keys that were removed from `spaces`, where that is worth the cost. If it is `urgent`,
    /// a small gain is. Blocks while it copies the remaining data, which stays usable and leaves `keep_free` bytes of
    /// the disk free. Returns false if a copy did not fit.
    ///
    /// # Errors
    /// [`StoreError`] when files cannot be written; nothing is lost.
    fn shrink(&self, _spaces: &[SpaceId], _keep_free: u64, _urgent: bool) -> Result<bool, StoreError> {
        Ok(true)
    }

    /// Rewrites an open space, which stays usable, so that its files hold no key or value that was removed or
    /// overwritten before. Blocks, and leaves `keep_free` bytes of the disk free. Returns false if nothing had to be
    /// rewritten. The default suits only an engine without files.
    ///
    /// # Errors
    /// [`StoreError`] if it cannot be done now; nothing is lost.
    fn purge(&self, _id: SpaceId, _keep_free: u64, _pace: &Arc<Pace>) -> Result<bool, StoreError> {
        Ok(false)
    }

    /// Describes files that may hold old data and that no [`Self::purge`] covers, for as long as there are any.
    ///
    /// # Errors
    /// [`StoreError`] when the directory cannot be read.
    fn leftover(&self) -> Result<Option<String>, StoreError> {
        Ok(None)
    }

    /// Does one step of the upkeep that the engine finds due by itself, such as rewriting a space that is full of
    /// tombstones. Blocks while it copies one space, which stays usable, and leaves `keep_free` bytes of the disk free.
    ///
    /// # Errors
    /// [`StoreError`] when files cannot be written; nothing is lost.
    fn tidy(&self, _keep_free: u64) -> Result<(), StoreError> {
        Ok(())
    }

    /// Checks for failures of background work, which an idle engine would not otherwise report.
    ///
    /// # Errors
    /// [`StoreError`] if the engine has failed. Only what was flushed earlier may be assumed durable.
    fn check(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Verifies the checksums of a replica's files, reading past all caches. Each step blocks briefly.
    fn verify(&self, _replica: ReplicaId) -> Verification {
        Box::new(std::iter::empty())
    }

    /// The spaces that the engine knows to be damaged, although no call on them may have failed. Does not block.
    fn damaged(&self) -> Vec<(SpaceId, StoreError)> {
        Vec::new()
    }

    /// Restores any of its files that were deleted or replaced, and returns whether all are in place. Blocks. Call it
    /// about once a second.
    fn restore_files(&self, _keeper: &Arc<Keeper>) -> bool {
        true
    }

    /// What can move its spaces between sled and fjall, if it is the engine of a directory.
    fn convertible(self: Arc<Self>) -> Option<Arc<ConvertibleEngine>> {
        None
    }

    /// Sets each replica's fraction of the page cache, in engines with one cache per space. Open spaces keep
    /// their size.
    fn share_cache(&self, _shares: HashMap<ReplicaId, f64>) {}

    /// Says that the space which is opened next under `id` is a scan's spill, so that it gets only a small cache of its own.
    fn expect_spill(&self, _id: SpaceId) {}

    /// Whether a batch of half a megabyte costs no more than the same changes in small batches.
    fn takes_long_batches(&self) -> bool {
        false
    }
}

/// Why the engine could not do what was asked.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{operation} {}: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: std::io::Error },
    #[error("{operation} in space {space}: {detail}")]
    Engine { operation: &'static str, space: String, detail: String },
    #[error("{operation} in space {space}: the space was dropped")]
    Dropped { operation: &'static str, space: String },
    #[error("damaged data in space {space}: {detail}")]
    Damaged { space: String, detail: String },
    /// The caller should restart the scan.
    #[error("point-in-time scan: concurrent writes replaced more than {limit_bytes} bytes of unread data")]
    ScanOverrun { limit_bytes: u64 },
}

impl StoreError {
    /// Whether the stored bytes are corrupt, so that only another replica can answer.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged { .. })
    }

    /// Whether the space was removed while it was in use, which is no failure of the engine.
    pub fn is_dropped(&self) -> bool {
        matches!(self, Self::Dropped { .. })
    }
}

/// Whether `range` can contain no key. Engines differ in how they treat such a range.
fn is_empty_range((low, high): &KeyRange) -> bool {
    match (low, high) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(low), Bound::Included(high)) => low > high,
        (Bound::Included(low) | Bound::Excluded(low), Bound::Included(high) | Bound::Excluded(high)) => {
            low >= high
        }
    }
}
