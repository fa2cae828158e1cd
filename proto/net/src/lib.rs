//! The network: calls to the nodes, protection from overload, listeners, certificates and metrics.

#[cfg(any(feature = "exchange", feature = "http-client"))]
pub mod backoff;
pub mod budget;
#[cfg(feature = "exchange")]
pub mod exchange;
#[cfg(feature = "http-client")]
pub mod http_client;
#[cfg(feature = "exchange")]
pub mod listen;
#[cfg(feature = "exchange")]
pub mod load;
pub mod metrics;
#[cfg(feature = "exchange")]
pub mod query_costs;
#[cfg(feature = "exchange")]
pub mod reload;
#[cfg(feature = "exchange")]
pub mod tls;

// The reader's tests include `exchange/scripted.rs` too, so that names this crate in full.
#[cfg(test)]
extern crate self as borough_net;
