//! The commands that read and write documents.

pub mod aggregate;
pub mod documents;
pub mod import;
pub mod query;
pub mod watch;
