//! Borough's contract: what routers, nodes, clients and people agree on.
//!
//! The `.proto` services (`wire`), distinct id types, the hash that places a document, the
//! cluster map, documents as they are stored and shown, session tokens, errors with what the
//! caller may do about them, and the JSON types of the REST API. Only the features `exchange` and
//! `http-client` use sockets.
//!
//! It has three layers: the runtime uses the query engine ([`query`]), which uses the contract.
//! They cannot be crates: released methods of contract types, such as [`wire::IndexInfo::covers`], need the query
//! engine, and only the crate that defines a type can give it methods.

#![cfg_attr(not(feature = "exchange"), allow(dead_code, reason = "some helpers serve only `exchange`"))]

mod contract;
pub mod query;
mod released;
mod runtime;

/// The generated protobuf messages and gRPC services of `proto/borough/v1`.
pub mod wire {
    #![allow(clippy::all, clippy::indexing_slicing, clippy::unwrap_used, missing_docs)]
    tonic::include_proto!("borough.v1");
}

pub use cluster_map::ClusterMap;
pub use id::{CollectionId, GroupId, NodeId, ReplicaId, ShardId};
pub use released::*;
