//! Borough's stateless router: REST in, coalesced streams to the shard leaders out.
//!
//! It watches the cluster map, turns an id into a shard and a request into a call of [`borough_net::exchange`], and what
//! comes back into JSON. It keeps nothing that another router would miss.

mod api;
mod app;
mod auth;
mod changes;
mod config;
mod fair;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod http;
mod logs;
mod metrics;
mod openapi;
mod routes;
mod server;
mod socket;
#[cfg(test)]
mod tests;

pub use config::{
    AnonymousConfig, AuthConfig, Config, CorsConfig, GrantConfig, JwtConfig, LimitsConfig, RateLimitConfig,
    TlsConfig, TokenConfig,
};
pub use server::reload::SettingsSource;
pub use server::serve::{Handle, RunError, Serving, start};
