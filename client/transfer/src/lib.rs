//! Moves documents into and out of Borough: `borough import`, `borough export` and `borough migrate`.
//!
//! It reaches a cluster only through the client, so it must not depend on the node, the router or the binary.

pub mod cli;
pub mod export;
pub mod import;
#[cfg(feature = "postgres")]
pub mod migrate;
pub mod stdio;
#[cfg(test)]
mod testing;
