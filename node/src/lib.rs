//! The storage-and-cache node of Borough.
//!
//! `ARCHITECTURE.md` lists the modules in the order of their dependencies, which `.ci/house` checks. Only `raft` names
//! openraft.

mod background;
pub mod base;
pub mod cluster;
pub mod control;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod lifecycle;
pub mod node;
pub mod operations;
pub mod raft;
mod rpc;
mod shard;
mod transactions;

pub use base::config::Config;
pub use base::environment::Environment;
pub use base::opening::Progress;
pub use cluster::certificates::{Renewable, stored_certificates};
pub use lifecycle::{InProcess, RunError, exit_on_panic, run};

/// Whether this build has code with which tests make a node crash or break its guarantees.
#[doc(hidden)]
pub const HAS_TEST_HOOKS: bool = borough_node_storage::fault::IS_BUILT_IN || cfg!(feature = "reordering");
