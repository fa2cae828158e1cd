//! Borough's contract: what routers, nodes, clients and people agree on.
//!
//! It has the protobuf messages and services ([`wire`]), the cluster's shape ([`cluster`]), documents and their
//! changes ([`data`]), and the REST API's types and errors ([`rest`]). It parses no query and opens no socket.

pub mod cluster;
pub mod data;
pub mod health;
pub mod limits;
pub mod rest;
pub mod text;

/// The generated protobuf messages and gRPC services of `proto/stored` and `proto/rpc`.
pub mod wire {
    #![allow(clippy::all, clippy::indexing_slicing, clippy::unwrap_used, missing_docs)]
    tonic::include_proto!("borough.v1");
}

pub use cluster::cluster_map::ClusterMap;
pub use cluster::id::{CollectionId, GroupId, NodeId, ReplicaId, ShardId};
