//! Borough's contract: what routers, nodes, clients and people agree on.
//!
//! The `.proto` services (`wire`), distinct id types, the hash that places a document, the
//! cluster map, documents as they are stored and shown, session tokens, errors with what the
//! caller may do about them, and the JSON types of the REST API. Only the features `exchange` and
//! `http-client` use sockets.
//!
//! It has three layers: the runtime (`exchange`) uses the query engine ([`index`]), which uses the contract.
//! They cannot be crates: released methods of contract types, such as [`wire::IndexInfo::covers`], need the query
//! engine, and only the crate that defines a type can give it methods.

#![cfg_attr(not(feature = "exchange"), allow(dead_code, reason = "some helpers serve only `exchange`"))]

pub mod add;
#[doc(hidden)]
pub mod age;
#[cfg(any(feature = "exchange", feature = "http-client"))]
#[doc(hidden)]
pub mod backoff;
pub mod budget;
pub mod build_info;
pub mod change;
pub mod cluster_map;
pub mod conditions;
pub mod decimal;
pub mod diagnostics;
pub mod doctor;
pub mod document;
pub mod error;
#[doc(hidden)]
pub mod escape;
pub mod etags;
#[cfg(feature = "exchange")]
pub mod exchange;
mod field_path;
pub mod format;
mod hint;
pub mod http_api;
#[cfg(feature = "http-client")]
pub mod http_client;
pub mod id;
pub mod idempotency;
pub mod index;
pub mod key;
pub mod limits;
#[cfg(feature = "exchange")]
pub mod listen;
pub mod metrics;
#[cfg(feature = "openapi")]
pub mod openapi;
pub mod place;
pub mod positions;
pub mod problem;
#[cfg(feature = "exchange")]
pub mod reload;
pub mod replicas;
pub mod secret;
pub mod session;
#[doc(hidden)]
pub mod shard_count;
pub mod standby;
pub mod subscription;
pub mod time;
#[cfg(feature = "exchange")]
pub mod tls;
#[cfg(feature = "exchange")]
pub mod token;
#[cfg(feature = "exchange")]
pub mod unconfirmed;
pub mod units;
pub mod update;
#[doc(hidden)]
pub mod work;
pub mod write;

/// The generated protobuf messages and gRPC services of `proto/borough/v1`.
pub mod wire {
    #![allow(clippy::all, clippy::indexing_slicing, clippy::unwrap_used, missing_docs)]
    tonic::include_proto!("borough.v1");
}

pub use cluster_map::ClusterMap;
pub use id::{CollectionId, GroupId, NodeId, ReplicaId, ShardId};
