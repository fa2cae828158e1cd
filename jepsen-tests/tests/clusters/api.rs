//! The REST API and the Rust client: documents, queries, transactions and retries.

pub mod client;
pub mod indexes;
pub mod rest_contract;
pub mod retries;
