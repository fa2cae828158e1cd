//! Raft for every group of the node: the only place that names openraft.
//!
//! - `group` is one running replica, and `groups` holds them all.
//! - `types` and `runtime` are openraft's type parameters and async runtime.
//! - `log_storage` and `state_machine` adapt the shared log and the engine. `invariants` asserts their order.
//! - `peers`, `network` and `snapshot` carry messages, and `validate` refuses malformed ones. `notices` saves some.
//! - `round_trips` measures the links, and `pipeline` overlaps appends on slow ones.
//! - `contact` times elections, `check_quorum` detects an isolated leader, and `confirm` proves leadership
//!   for reads. `lease` lets one such proof last for a while. `lag` tells whether a replica could take over.
//!
//! # Upgrading openraft
//! Stable 0.10.2 changes types that public items such as `encode_payload` take, and Cargo allows only one
//! 0.10 in a lock file. If that break is ever accepted, run the simulation and mixed-version chaos tests,
//! because 0.10.2 also behaves differently:
//! - `enable_tick: false` does not stop elections. `enable_elect` must be off too.
//! - The vote request of a leadership transfer names the old leader's vote. Releases 0.1 to 0.3 send only a
//!   flag, so their transfers would wait for Raft's lease unless the receiver supplies that vote.
//! - A restarted follower refuses to vote for a whole lease, unless its last leader is the candidate.
//! - A follower answers a heartbeat without waiting for earlier appends to be synced.
//! - A heartbeat is not cancelled at its timeout, and blocks the next one.
//! - Up to 2,048 entries of any size are read ahead of the state machine, which breaks the bound on memory
//!   (I8).
//! - Voters change without a joint membership if all quorums overlap.
//!
//! The pinned release lacks a fix that keeps the applying of entries from overtaking a queued snapshot. An
//! assertion stops the node if that happens. It also never ends a transfer of leadership that fails, so
//! `Group::step_down_if_overdue` does.

pub mod barrier;
mod check_quorum;
mod confirm;
mod contact;
mod content_hash;
mod drains;
pub mod group;
pub mod groups;
mod invariants;
mod lag;
mod large;
mod lease;
pub mod log_storage;
pub mod network;
mod notices;
pub mod peers;
mod pipeline;
mod reserve;
mod round_trips;
mod runtime;
pub mod snapshot;
pub mod state_machine;
pub(crate) mod stored;
#[cfg(test)]
pub mod tests;
pub mod timeline;
pub mod types;
mod validate;

pub use borough_proto::membership::CAUGHT_UP_LAG_MAX;
pub(crate) use borough_proto::membership::Wait;
pub(crate) use confirm::ROUTER_RUNTIME;
pub use content_hash::ContentHashError;
pub(crate) use content_hash::{Hashing, Scrub};
pub(crate) use group::Shortcuts;
pub use group::{CATCHING_UP, Group, GroupView, ProposeError, ReadError};
pub use groups::{Groups, OpenError};
pub(crate) use lag::WINDOW as CATCH_UP_WINDOW;
pub use peers::{AddressBook, Peers};
pub(crate) use reserve::Reserve;
pub use reserve::has_reserve;
pub use state_machine::{Generation, Machine, ReplicaState};
pub use types::{Reply, proposal, stamped_proposal};
