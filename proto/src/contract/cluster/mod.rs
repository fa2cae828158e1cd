//! A cluster's shape: its ids, its map, the hash that places a document, and its data format.

pub mod cluster_map;
pub mod format;
pub mod id;
pub mod key;
#[doc(hidden)]
pub mod membership;
pub mod replicas;
mod restore;
#[doc(hidden)]
pub mod shard_count;
pub mod standby;
