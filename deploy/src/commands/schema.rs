//! The commands that define collections, indexes, references and subscriptions.

pub mod apply;
pub mod collections;
pub mod indexes;
pub mod references;
pub mod subscriptions;
