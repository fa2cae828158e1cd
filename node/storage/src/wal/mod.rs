//! The node's one write-ahead log: every Raft replica of a node appends to the same stream.
//!
//! One writer thread drains a bounded queue into one write and one `fdatasync` (group commit across
//! replicas, I1). Votes, entries, truncations and purges of a replica keep their order in the stream (I3).
//! It does not depend on openraft, tonic or axum: replicas are [`ReplicaId`]s and payloads are bytes.
//!
//! # Disk layout
//! Segment files are named `<sequence>.seg`, and are zero-filled or recycled before use. A segment starts
//! with a header (see `segment`) and a batch with the state of every live replica, so state never depends on
//! an older segment. Further batches follow (see `frame`), each made durable by one `fdatasync` before the
//! next is written. Checksums are seeded with the log's salt and the segment's sequence number, so the old
//! contents of a recycled file never pass as valid.
//!
//! # Distinguishing a torn tail from corruption (I10)
//! - A batch is written only after the previous one is durable. A valid batch header at offset `p` therefore
//!   proves that everything below `p` was durable, and a fault there is corruption. A faulty batch with no
//!   valid batch header after it was in flight. Nothing in it was acknowledged, so it is truncated.
//! - A new segment is renamed into place only after its header and first batch are durable, so both must be
//!   intact. Its header records where the previous segment ends, so that one must be intact up to there.
//! - Each batch header names the oldest segment still needed, and a segment is reused only after a batch that
//!   no longer needs it is durable. This distinguishes a missing file from a freed one.
//! - When idle, the writer adds an empty batch, the *seal*, after the last one. The seal is synced only at
//!   close, and the next batch overwrites it. Without it, corruption of the last batch would look like a torn
//!   tail.
//! - Frame headers and payloads have separate checksums. A corrupt payload affects only its replica
//!   ([`Recovered::damaged`]). If it is a record's, only that record is unreadable, and cleaning copies it
//!   forward with an empty payload. A corrupt header cannot be attributed to a replica, so the whole log is
//!   refused ([`WalError::Damaged`]).
//!
//! # Reclaiming space
//! Segments are freed oldest first, once the *durable* frames leave no live record in them (I2). A truncation
//! or purge that is only in memory frees nothing. When the segments take more than about twice the live data,
//! the live records of the oldest are copied forward as `Moved` frames, a bounded amount per rotation. A
//! `Moved` frame is written only for a record that is live at that point in the stream. Replay can therefore
//! just update the record's location: earlier truncations do not affect it, and later ones do.
//! A recycled file keeps its old bytes, so a purge of deleted data has all files replaced (see `retire`).

mod clean;
mod codec;
mod error;
mod frame;
mod index;
mod ledger;
mod log;
mod queue;
mod record;
mod recover;
mod replay;
mod restore;
mod retire;
mod segment;
mod spare;
mod timing;
mod watchdog;
mod writer;

#[cfg(test)]
mod tests;

pub use error::{Damage, WalError};
pub use log::{Driver, GroupLog, OnFatal, Options, Stats, Wal, WriterPause};
pub use record::{Done, GroupState, Position, Record, SNAPSHOT_BYTES_MAX, VoteRecord};
pub use recover::Recovered;
pub use recover::salvage::{Salvage, SalvagedLog};
pub use retire::Retirement;
pub use timing::DiskSpeed;

use borough_proto::ReplicaId;
