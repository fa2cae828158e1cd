//! Hashes a replica's contents at one point in time, to detect replicas that have diverged.
//!
//! Raft's own keys are excluded. Everything else is determined by the log (I5). Hashing reads the whole
//! replica, so callers must limit how often they do it. It uses the same scan as snapshots and does not block
//! writes.

use std::sync::LazyLock;

use borough_proto::replicas::ContentHash;
use borough_proto::wire;
use openraft::EntryPayload;
use parking_lot::Mutex;
use xxhash_rust::xxh3::Xxh3;

use super::state_machine::{RAFT_PREFIX, ReplicaState};
use super::types::{Entry, Proposal, parts, proposal};
use crate::store::{PointInTime, StoreError};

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
    /// [`ContentHashError`]. [`StoreError::ScanOverrun`] means that concurrent writes replaced more data than
    /// the scan could keep, so a retry under less load may succeed.
    pub fn content_hash(&self, wanted: impl Fn() -> bool) -> Result<ContentHash, ContentHashError> {
        let mut hashing = self.begin_hash();
        while hashing.step()?.is_some() {
            if !wanted() {
                return Err(ContentHashError::Cancelled);
            }
        }
        Ok(hashing.finish())
    }

    pub(super) fn begin_hash(&self) -> Hashing {
        let (scan, meta) = self.begin_scan();
        let applied = meta.last_log_id.as_ref().map(parts).unwrap_or_default();
        Hashing { scan, applied, hasher: Box::default(), records: 0, bytes: 0 }
    }
}

/// A hash in progress.
pub(crate) struct Hashing {
    scan: PointInTime,
    /// The term and index at which the scan began.
    applied: (u64, u64),
    hasher: Box<Xxh3>,
    records: u64,
    bytes: u64,
}

impl Hashing {
    /// Hashes the next chunk and returns its size, or `None` at the end. Blocks.
    pub(crate) fn step(&mut self) -> Result<Option<usize>, StoreError> {
        let Some(chunk) = self.scan.next_chunk(CHUNK_BYTES)? else { return Ok(None) };
        let mut bytes = 0;
        for (key, value) in chunk.iter().filter(|(key, _)| !key.starts_with(RAFT_PREFIX)) {
            // Include the lengths, so that moving a byte between key and value changes the hash.
            for part in [key, value] {
                self.hasher.update(&(part.len() as u64).to_le_bytes());
                self.hasher.update(part);
                bytes += part.len();
            }
            self.records += 1;
        }
        self.bytes += bytes as u64;
        if let Some((last, _)) = chunk.last() {
            self.scan.acknowledge(last.clone());
        }
        Ok(Some(bytes))
    }

    pub(crate) fn finish(self) -> ContentHash {
        let Self { applied: (applied_term, applied_index), records, bytes, .. } = self;
        let hash = format!("{:032x}", self.hasher.digest128());
        ContentHash { hash, applied_index, applied_term, records, bytes }
    }
}

static MARKER: LazyLock<Proposal> = LazyLock::new(|| proposal(&wire::ScrubMarker { marker: true }));

/// A replica's part in comparing its group. Every replica begins a hash when it applies a marker entry, so the
/// hashes are of the same index even under constant writes.
#[derive(Default)]
pub(crate) struct Scrub {
    begun: Mutex<Option<Hashing>>,
    /// The index and hash of the last comparison that this replica finished.
    pub(crate) last: Mutex<(u64, String)>,
}

impl Scrub {
    pub(crate) fn marker() -> Proposal {
        MARKER.clone()
    }

    pub(super) fn is_marker(entry: &Entry) -> bool {
        matches!(&entry.payload, EntryPayload::Normal(proposal) if *proposal == *MARKER)
    }

    pub(super) fn begin(&self, hashing: Hashing) {
        *self.begun.lock() = Some(hashing);
    }

    /// The hash that the last marker began, for the caller to finish.
    pub(crate) fn take(&self) -> Option<Hashing> {
        self.begun.lock().take()
    }
}
