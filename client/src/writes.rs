//! Writes that do more than store or delete one document: updates, counters, transactions and bulk changes.

pub(crate) mod counter;
pub(crate) mod delete_all;
pub(crate) mod in_steps;
pub(crate) mod many;
pub(crate) mod optimistic;
pub(crate) mod transaction;
pub(crate) mod update;
