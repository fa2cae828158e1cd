//! Work that a leader proposes in bounded steps: it removes expired, deleted and erased data, and repairs the shard's time.

pub(crate) mod closed;
pub(crate) mod emptied;
pub(crate) mod erase;
pub(crate) mod expire;
pub mod leftovers;
pub(crate) mod time_repair;
pub(crate) mod user_data;
