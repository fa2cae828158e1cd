//! Moves tables from a running PostgreSQL into Borough.

pub mod connection;
pub mod errors;
pub mod fallback;
pub mod hstore;
pub mod key;
pub mod migration;
pub mod sql;
