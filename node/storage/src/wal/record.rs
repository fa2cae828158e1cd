//! The types that callers exchange with the log: records, a replica's durable state and completion callbacks.

use bincode::{Decode, Encode};
use bytes::Bytes;

use super::WalError;

/// Largest [`GroupState::snapshot`], in bytes.
pub const SNAPSHOT_BYTES_MAX: usize = 64 << 10;

/// A place in a replica's log: `(term, index)`.
pub type Position = (u64, u64);

/// A completion callback. It is called once: on the writer thread after the `fdatasync` that covers the
/// submission, or on the caller's thread if the submission is refused at once. It must be quick and must not
/// panic, which is fatal to the log. It must not submit to the log either, because the writer would deadlock
/// on a full queue.
pub type Done = Box<dyn FnOnce(Result<(), WalError>) + Send>;

/// One entry of a replica's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub index: u64,
    pub term: u64,
    pub payload: Bytes,
}

/// A replica's vote.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct VoteRecord {
    pub term: u64,
    /// The replica voted for.
    pub voted_for: u64,
    pub committed: bool,
}

/// A replica's durable state other than its entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct GroupState {
    pub vote: Option<VoteRecord>,
    /// Entries up to and including this one have been purged.
    pub purged: Option<Position>,
    /// A lower bound, because it is written with other records and never flushed on its own.
    pub committed: Option<Position>,
    /// Generation of the engine space that holds the replica's data.
    pub generation: u64,
    /// Opaque data of the Raft layer, at most [`SNAPSHOT_BYTES_MAX`].
    pub snapshot: Vec<u8>,
}
