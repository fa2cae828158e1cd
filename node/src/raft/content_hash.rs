//! Hashes a replica's contents at one point in time, to detect replicas that have diverged.
//!
//! Raft's own keys are excluded. Everything else is determined by the log (I5). Hashing reads the whole
//! replica, so callers must limit how often they do it. It uses the same scan as snapshots and does not block
//! writes.
//!
//! There are two hashes. The ordered one keeps all that is overwritten ahead of its
//! scan. The summed one adds up a hash of each record. It corrects the sum for such writes at every step, and so keeps
//! nothing of them.
//!
//! Hashes are computed on demand. A hash that apply kept current would miss changes made outside apply, which
//! are what the comparison looks for.

use std::num::Wrapping;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use borough_node_storage::store::{PointInTime, StoreError};
use borough_proto::cluster::replicas::ContentHash;
use borough_proto::wire;
use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_128_with_seed};

use super::state_machine::{RAFT_PREFIX, ReplicaState};
use super::types::{Entry, Proposal, parts, proposal};

/// Bytes read between checks for cancellation.
const CHUNK_BYTES: usize = 256 << 10;

/// Why there is no hash.
#[derive(Debug, thiserror::Error)]
pub enum ContentHashError {
    /// The caller has gone away, or the node is shutting down.
    #[error("replica hash was cancelled")]
    Cancelled,
    #[error("failed to hash the replica: {0}")]
    Store(#[from] StoreError),
}

impl ReplicaState {
    /// Hashes all records. Blocks while it reads them, and calls `wanted` after each chunk to check for
    /// cancellation.
    ///
    /// # Errors
    /// [`ContentHashError`]. [`StoreError::ScanOverrun`] means that the data which concurrent writes replaced could
    /// not be kept on disk.
    pub fn content_hash(&self, wanted: impl Fn() -> bool) -> Result<ContentHash, ContentHashError> {
        let mut hashing = self.begin_hash(false);
        while hashing.step()?.is_some() {
            if !wanted() {
                return Err(ContentHashError::Cancelled);
            }
        }
        Ok(hashing.finish())
    }

    pub(super) fn begin_hash(&self, summed: bool) -> Hashing {
        let (scan, meta) = self.begin_scan();
        let applied = meta.last_log_id.as_ref().map(parts).unwrap_or_default();
        let ordered = (!summed).then(Box::default);
        Hashing { scan, applied, ordered, sum: Wrapping(0), records: 0, bytes: 0 }
    }
}

/// A hash in progress.
pub(crate) struct Hashing {
    scan: PointInTime,
    /// The term and index at which the scan began.
    applied: (u64, u64),
    /// `None` in a summed hash.
    ordered: Option<Box<Xxh3>>,
    sum: Wrapping<u128>,
    /// Corrections can make these negative for a while.
    records: i64,
    bytes: i64,
}

impl Hashing {
    /// The log index that the hash is of.
    pub(crate) fn index(&self) -> u64 {
        self.applied.1
    }

    /// Hashes the next chunk and returns its size, or `None` at the end. Blocks.
    pub(crate) fn step(&mut self) -> Result<Option<usize>, StoreError> {
        if self.ordered.is_none() {
            for (key, old) in self.scan.catch_up()? {
                // The scan will now count the new value instead of the old one.
                let new = self.scan.get(&key)?;
                for (value, sign) in [(old, 1), (new, -1)] {
                    if let Some(value) = value {
                        self.count(&key, &value, sign);
                    }
                }
            }
        }
        let Some(chunk) = self.scan.next_chunk(CHUNK_BYTES)? else { return Ok(None) };
        for (key, value) in &chunk {
            self.count(key, value, 1);
        }
        if let Some((last, _)) = chunk.last() {
            self.scan.acknowledge(last.clone());
        }
        Ok(Some(chunk.iter().map(|(key, value)| key.len() + value.len()).sum()))
    }

    /// Adds a record if `sign` is 1, and takes it out of a summed hash if it is -1.
    fn count(&mut self, key: &[u8], value: &[u8], sign: i64) {
        if key.starts_with(RAFT_PREFIX) {
            return;
        }
        self.records += sign;
        self.bytes += sign * ((key.len() + value.len()) as u64).cast_signed();
        if let Some(hasher) = &mut self.ordered {
            // Include the lengths, so that moving a byte between key and value changes the hash.
            for part in [key, value] {
                hasher.update(&(part.len() as u64).to_le_bytes());
                hasher.update(part);
            }
        } else {
            let hash = Wrapping(xxh3_128_with_seed(value, xxh3_64(key)));
            self.sum += if sign > 0 { hash } else { -hash };
        }
    }

    pub(crate) fn finish(self) -> ContentHash {
        let (applied_term, applied_index) = self.applied;
        let (records, bytes) = (self.records.cast_unsigned(), self.bytes.cast_unsigned());
        let hash = format!("{:032x}", self.ordered.map_or(self.sum.0, |hasher| hasher.digest128()));
        ContentHash { hash, applied_index, applied_term, records, bytes }
    }
}

/// Only logs from before data format 4 have this marker.
static ORDERED: LazyLock<Proposal> =
    LazyLock::new(|| proposal(&wire::ScrubMarker { marker: true, summed: false }));
static SUMMED: LazyLock<Proposal> =
    LazyLock::new(|| proposal(&wire::ScrubMarker { marker: true, summed: true }));

/// The index of a marker, and the hash there or why there is none.
type Outcome = (u64, Result<ContentHash, String>);

/// A replica's part in comparing its group. Every replica begins a hash when it applies a marker entry, so the
/// hashes are of the same index even under constant writes.
#[derive(Default)]
pub(crate) struct Scrub {
    begun: Mutex<Option<Hashing>>,
    marked: AtomicU64,
    /// The marker that waiting callers may reuse: when it was proposed, and its index. Locked while one is proposed.
    pub(crate) appended: tokio::sync::Mutex<Option<(Instant, u64)>>,
    /// The index and hash of the last comparison that this replica finished.
    pub(crate) last: Mutex<(u64, String)>,
    /// How the last hash ended. A hash is not paced while this has a receiver.
    pub(crate) ended: watch::Sender<Option<Outcome>>,
}

impl Scrub {
    pub(crate) fn marker() -> Proposal {
        SUMMED.clone()
    }

    /// Whether its hash is summed, if the entry is a marker.
    pub(super) fn marker_in(entry: &Entry) -> Option<bool> {
        let EntryPayload::Normal(proposal) = &entry.payload else { return None };
        let summed = *proposal == *SUMMED;
        (summed || *proposal == *ORDERED).then_some(summed)
    }

    pub(super) fn begin(&self, hashing: Hashing) {
        self.marked.store(hashing.index(), Ordering::Release);
        *self.begun.lock() = Some(hashing);
    }

    /// The index of the last marker that was applied since the replica opened, or 0.
    pub(crate) fn marked(&self) -> u64 {
        self.marked.load(Ordering::Acquire)
    }

    /// The hash that the last marker began, for the caller to finish.
    pub(crate) fn take(&self) -> Option<Hashing> {
        self.begun.lock().take()
    }
}
