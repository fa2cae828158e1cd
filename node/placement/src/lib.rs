//! The catalog and the decisions about where replicas and leaders belong. It has no
//! network and no disk: the node's `control` acts on the decisions.

pub mod balance;
pub mod catalog;
mod config;
pub mod disks;
pub mod event_log;
pub mod growth;
#[cfg(any(test, feature = "testing"))]
pub mod model;
pub mod observe;
pub mod operations;
pub mod plan;
pub mod progress;
pub mod stalls;
pub mod status;

pub use config::PlacementConfig;
