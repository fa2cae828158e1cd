//! A cluster's shape: its ids, its map, the hash that places a document, and its data format.

pub mod cluster_map;
pub mod format;
pub mod id;
mod index;
pub mod key;
pub mod membership;
pub mod reference;
pub mod replicas;
mod restore;
pub mod run;
pub mod shard_count;
pub mod standby;
pub mod token;
pub mod unconfirmed;
