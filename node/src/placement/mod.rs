//! The catalog and the decisions about where replicas and leaders belong. No network: `control` acts on them.

pub mod balance;
pub mod builds;
pub mod catalog;
pub mod catalog_machine;
pub(crate) mod conversion;
pub(crate) mod disks;
pub(crate) mod event_log;
pub(crate) mod growth;
pub mod observe;
pub mod plan;
pub mod progress;
pub(crate) mod purge;
pub mod reshard;
pub mod status;
pub(crate) mod time_repair;
