//! Reads of documents by key: one, a batch or a snapshot, and the documents that they refer to.

pub mod batch_get;
pub mod document;
pub mod expand;
mod refresh;
pub mod snapshot;
