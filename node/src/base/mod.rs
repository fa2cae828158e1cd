//! What every part of the node may use: its settings, clock, cache and pacer, and the list of its replicas.

pub mod apply_memory;
pub mod blocking;
pub(crate) mod cache;
pub(crate) mod cache_shares;
pub(crate) mod clock;
pub mod config;
pub(crate) mod disk_trend;
pub mod environment;
pub(crate) mod fault;
pub(crate) mod opening;
pub(crate) mod pace;
pub(crate) mod pause;
pub(crate) mod registry;
pub mod scheduling;
