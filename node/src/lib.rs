//! The storage-and-cache node of Borough.
//!
//! Dependencies point one way: `lifecycle → {rpc, background} → {transactions, control} → node → {placement, shard} → raft →
//! {wal, state → store}`; `.ci/house` checks the order. Only `raft` names openraft and only `store/sled.rs` names sled.

pub mod background;
pub mod backup;
pub mod blocking;
pub mod cache;
mod cache_shares;
pub mod clock;
pub mod config;
pub mod control;
pub mod disk;
mod disk_trend;
pub mod environment;
mod fault;
pub mod fencing;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod health;
mod idempotency;
pub mod identity;
mod keeper;
pub mod lifecycle;
pub mod map;
pub mod node;
mod pace;
pub mod placement;
mod quotas;
pub mod raft;
pub mod readiness;
pub mod recover;
pub mod registry;
pub mod reshard;
pub mod rpc;
pub mod shard;
pub mod state;
pub mod store;
mod subscriptions;
pub mod traffic;
pub mod transactions;
pub mod wal;

pub use config::Config;
pub use environment::Environment;
pub use lifecycle::{RunError, exit_on_panic, run, run_in};
