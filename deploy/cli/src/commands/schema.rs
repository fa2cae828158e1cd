//! The commands that define collections, indexes, references and subscriptions.

pub mod apply;
mod builds;
pub mod collections;
pub mod indexes;
pub mod references;
pub mod subscriptions;
