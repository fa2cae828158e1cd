//! The commands that read and write documents.

pub mod aggregate;
pub mod documents;
pub mod import;
pub mod many;
pub mod query;
pub mod watch;
