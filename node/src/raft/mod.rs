//! Raft for every group of the node: the only place that names openraft.
//!
//! - `group` is one running replica, and `groups` holds them all.
//! - `types` has openraft's type parameters and their encodings.
//! - `log_storage` and `state_machine` adapt the shared log and the engine. `invariants` asserts their order.
//! - `transport` and `snapshot` carry messages, and `leadership` times elections and confirms reads.

pub mod barrier;
mod content_hash;
mod drains;
pub mod group;
pub mod groups;
mod invariants;
mod large;
mod leadership;
pub mod log_storage;
mod reserve;
pub mod snapshot;
pub mod state_machine;
pub(crate) mod stored;
#[cfg(test)]
pub mod tests;
pub mod timeline;
pub mod transport;
pub mod types;

pub(crate) use borough_proto::cluster::membership::Wait;
pub use content_hash::ContentHashError;
pub(crate) use content_hash::{Hashing, Scrub};
pub(crate) use group::Shortcuts;
pub use group::{Group, GroupView, ProposeError, ReadError};
pub use groups::{Groups, OpenError};
pub(crate) use leadership::confirm::ROUTER_RUNTIME;
pub(crate) use leadership::lag::WINDOW as CATCH_UP_WINDOW;
pub(crate) use reserve::Reserve;
pub use reserve::has_reserve;
pub use state_machine::{Generation, Machine, ReplicaState};
pub use transport::peers::{AddressBook, Peers};
pub use types::{Reply, proposal, stamped_proposal};
