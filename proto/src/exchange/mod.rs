//! The caller's side of the data plane: what the router and a direct client share.
//!
//! [`mux`] carries many calls over one stream, [`pool`] keeps one such stream for each node,
//! [`watch`] keeps the cluster map current, [`forward`] sends a request to the right node until it has
//! an answer or the caller's deadline passes. It knows no HTTP and no JSON.

pub mod admission;
pub mod backoff;
pub mod backup;
#[doc(hidden)]
pub mod caller;
#[doc(hidden)]
pub mod cause;
pub mod changes;
pub mod channel;
#[doc(hidden)]
pub mod cluster_time;
#[doc(hidden)]
pub mod costly;
mod data;
pub mod fence;
pub mod forward;
pub mod leader;
#[doc(hidden)]
pub mod local;
#[doc(hidden)]
pub mod memory;
pub mod mux;
pub mod pool;
pub mod reader;
mod route;
mod sequence;
pub mod topology;
pub mod trace;
mod tries;
pub mod turn;
pub mod watch;

#[cfg(test)]
mod scripted;

pub use data::DataProtocol;
pub use forward::{Answer, ForwardError, ForwardSettings, Forwarder, Why};
