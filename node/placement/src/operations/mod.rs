//! The meta leader's decisions in each kind of operation other than a move.

pub mod builds;
pub mod conversion;
mod node_progress;
pub mod purge;
pub mod reshard;
pub mod revival;
pub mod time_repair;
