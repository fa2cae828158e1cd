//! What fuzzing reaches into (`jepsen-tests/fuzz`): the service without its socket, and the parsers of its input.

use std::sync::Arc;

use borough_net::exchange::Forwarder;

use crate::app::App;
use crate::config::Config;

pub use crate::api::query::page_token::Place;
pub use crate::changes::cursor::{Cursor, Snapshot};
pub use crate::http::headers::{CacheControl, Tags};
pub use crate::http::path::{Target, escape};

/// Everything that a router serves, asking nodes through `forwarder`.
///
/// # Errors
/// When a file that `config` names is unusable.
pub fn service(config: Config, forwarder: Arc<Forwarder>) -> Result<axum::Router, String> {
    let security = crate::app::security::Security::load(&config, None).map_err(|error| error.to_string())?;
    Ok(crate::server::entry::service(&Arc::new(App::new(config, forwarder, security))))
}
