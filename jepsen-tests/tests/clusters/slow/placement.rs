//! Where replicas and leaders are, while nodes come and go.

pub mod elastic;
pub mod growth;
pub mod locality;
pub mod moves;
pub mod replica_count;
