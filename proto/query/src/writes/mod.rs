//! Validates write requests and turns them into a shard's operations, and its replies into statuses.

pub mod add;
pub mod hint;
pub mod update;
pub mod write;
