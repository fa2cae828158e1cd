//! A node's data directory: the write-ahead log ([`wal`]) and the storage engines ([`store`]).
//!
//! This crate knows nothing of Raft, documents or the network. Items that are hidden from its documentation are
//! for the node's other crates, and may change in any release.

#[macro_use]
mod logging;

pub mod config;
pub mod disk;
#[doc(hidden)]
pub mod fault;
pub mod identity;
#[doc(hidden)]
pub mod keeper;
pub mod store;
pub mod wal;
