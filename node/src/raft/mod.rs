//! Raft for every group of the node: the only place that names openraft.
//!
//! `types` are the type parameters and their wire forms, `runtime` is what Raft's tasks run on, `log_storage` and `state_machine` adapt the shared
//! log and the engine, `peers` and `network` carry messages, `snapshot` streams a replica, `group` is one
//! running replica, `confirm` asks whether it still leads, `content_hash` tells what it holds, and `groups` all of them.

pub mod barrier;
mod confirm;
mod contact;
mod content_hash;
mod drains;
pub mod group;
pub mod groups;
mod hearing;
mod invariants;
pub mod log_storage;
pub mod network;
pub mod peers;
mod reserve;
mod runtime;
pub mod snapshot;
pub mod state_machine;
#[cfg(test)]
pub mod tests;
pub mod timeline;
pub mod types;
mod validate;

pub use content_hash::ContentHashError;
pub(crate) use content_hash::Scrub;
pub use group::{CATCHING_UP, CAUGHT_UP_LAG_MAX, Group, GroupView, ProposeError, ReadError};
pub use groups::{Groups, OpenError};
pub use peers::{AddressBook, Peers};
pub use reserve::has_reserve;
pub use state_machine::{Generation, Machine, ReplicaState};
pub use types::{Reply, proposal};
