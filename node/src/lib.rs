//! The storage-and-cache node of Borough.
//!
//! Dependencies point one way: `lifecycle → {rpc, background} → {transactions, control} → node → {placement, shard} → raft →
//! {wal, state → store}`; `.ci/house` checks the order. Only `raft` names openraft. `wal` and `store` are in the crate
//! `borough-storage`, and `state` is the crate `borough-state`.

mod background;
mod backup;
pub mod blocking;
mod cache;
mod cache_shares;
mod certificates;
mod clock;
pub mod config;
pub mod control;
mod disk_trend;
pub mod environment;
mod fault;
pub mod fencing;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod health;
mod idempotency;
mod lifecycle;
pub mod map;
mod node;
mod opening;
mod pace;
pub mod placement;
mod quotas;
pub mod raft;
pub mod readiness;
pub mod recover;
mod registry;
mod reshard;
mod revive;
mod rpc;
mod shard;
mod subscriptions;
mod traffic;
mod transactions;

use borough_storage::{keeper, pause};

pub use borough_state as state;
pub use borough_storage::{disk, identity, store, wal};
#[doc(hidden)]
pub use certificates::{Renewable, stored_certificates};
pub use config::Config;
pub use environment::Environment;
pub use lifecycle::{InProcess, RunError, exit_on_panic, run};
#[doc(hidden)]
pub use opening::Progress;

/// Whether this build has code with which tests make a node crash or break its guarantees.
#[doc(hidden)]
pub const HAS_TEST_HOOKS: bool = borough_storage::fault::IS_BUILT_IN || cfg!(feature = "reordering");
