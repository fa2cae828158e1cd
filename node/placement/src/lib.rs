//! The catalog and the decisions about where replicas and leaders belong. It has no
//! network and no disk: the node's `control` acts on the decisions.

pub mod balance;
pub mod builds;
pub mod catalog;
mod config;
#[doc(hidden)]
pub mod conversion;
#[doc(hidden)]
pub mod disks;
#[doc(hidden)]
pub mod event_log;
#[doc(hidden)]
pub mod growth;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod model;
pub mod observe;
pub mod plan;
pub mod progress;
#[doc(hidden)]
pub mod purge;
pub mod reshard;
#[doc(hidden)]
pub mod revival;
#[doc(hidden)]
pub mod stalls;
pub mod status;
#[doc(hidden)]
pub mod time_repair;

pub use config::PlacementConfig;
