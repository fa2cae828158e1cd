//! The node's gRPC services and admin pages: bytes from the network become calls on groups and shards.

pub mod access;
pub mod admin;
pub mod authorize;
pub mod backup;
pub(crate) mod certificates;
pub mod changes;
pub mod cluster;
pub mod data;
pub(crate) mod events;
pub mod fence;
mod gauges;
pub(crate) mod markers;
pub mod raft;
mod replicas;
pub mod reshard;
pub(crate) mod revival;
pub(crate) mod starts;
pub mod subscriptions;
pub mod traffic;
