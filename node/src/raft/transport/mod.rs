//! Carries Raft's messages between nodes.

pub mod network;
pub(crate) mod notices;
pub mod peers;
mod pipeline;
mod round_trips;
pub(crate) mod validate;
