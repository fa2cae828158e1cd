//! Borough's stateless router: REST in, coalesced streams to the shard leaders out.
//!
//! It watches the cluster map, turns an id into a shard and a request into a call of [`borough_proto::exchange`], and what
//! comes back into JSON. It keeps nothing that another router would miss.

mod api;
mod app;
mod audit;
mod auth;
mod bare;
mod capacity;
mod catalog;
mod changes;
mod cluster_calls;
mod collection_list;
mod config;
mod connections;
mod console;
mod cors;
mod entry;
mod fair;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod http;
mod listener;
mod metrics;
mod openapi;
mod overload;
mod patience;
mod pulls;
mod rate;
mod refreshes;
mod reload;
mod request;
mod request_log;
mod routes;
mod security;
mod serve;
mod shared_reads;
#[cfg(test)]
mod tests;

pub use config::{
    AnonymousConfig, AuthConfig, Config, CorsConfig, GrantConfig, JwtConfig, LimitsConfig, RateLimitConfig,
    TlsConfig, TokenConfig,
};
pub use reload::SettingsSource;
#[doc(hidden)]
pub use serve::run_embedded;
pub use serve::{Handle, RunError, run, run_with, run_with_handle};
