//! A node's write-ahead log ([`wal`]) and storage engines ([`store`]), with the lock and identity of the directory that
//! holds them ([`identity`]). The node keeps its other files there itself.
//!
//! This crate knows nothing of Raft, documents or the network.

pub mod config;
pub mod disk;
#[doc(hidden)]
pub mod fault;
pub mod identity;
pub mod keeper;
pub mod migrate;
pub mod store;
pub mod wal;
