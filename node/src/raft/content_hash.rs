//! Hashes a replica's contents at one point in time, to detect replicas that have diverged.
//!
//! Raft's own keys are excluded. Everything else is determined by the log (I5). Hashing reads the whole
//! replica, so callers must limit how often they do it. It uses the same scan as snapshots and does not block
//! writes.

use borough_proto::replicas::ContentHash;
use xxhash_rust::xxh3::Xxh3;

use super::state_machine::{RAFT_PREFIX, ReplicaState};
use super::types::parts;
use crate::store::StoreError;

/// Bytes read between checks for cancellation.
const CHUNK_BYTES: usize = 1 << 20;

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
        let (mut scan, meta) = self.begin_scan();
        let (applied_term, applied_index) = meta.last_log_id.as_ref().map(parts).unwrap_or_default();
        let mut hasher = Xxh3::new();
        let (mut records, mut bytes) = (0, 0);
        while let Some(chunk) = scan.next_chunk(CHUNK_BYTES)? {
            for (key, value) in &chunk {
                if key.starts_with(RAFT_PREFIX) {
                    continue;
                }
                // Include the lengths, so that moving a byte between key and value changes the hash.
                for part in [key, value] {
                    hasher.update(&(part.len() as u64).to_le_bytes());
                    hasher.update(part);
                    bytes += part.len() as u64;
                }
                records += 1;
            }
            if let Some((last, _)) = chunk.last() {
                scan.acknowledge(last.clone());
            }
            if !wanted() {
                return Err(ContentHashError::Cancelled);
            }
        }
        let hash = format!("{:032x}", hasher.digest128());
        Ok(ContentHash { hash, applied_index, applied_term, records, bytes })
    }
}
