//! The runtime, the third layer: calls to the nodes, listeners, certificates and metrics.

#[cfg(any(feature = "exchange", feature = "http-client"))]
#[doc(hidden)]
pub mod backoff;
pub mod budget;
#[cfg(feature = "exchange")]
pub mod exchange;
#[cfg(feature = "http-client")]
pub mod http_client;
#[cfg(feature = "exchange")]
pub mod listen;
pub mod metrics;
#[cfg(feature = "exchange")]
pub mod reload;
#[cfg(feature = "exchange")]
pub mod tls;
