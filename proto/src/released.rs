//! Re-exports the modules at their released paths, which do not name the layers' folders. All code uses these paths.

pub use crate::contract::cluster::run;
pub use crate::contract::cluster::token;
pub use crate::contract::cluster::unconfirmed;
pub use crate::contract::cluster::{cluster_map, format, id, key, replicas, standby};
#[doc(hidden)]
pub use crate::contract::cluster::{membership, shard_count};
pub use crate::contract::data::case;
pub(crate) use crate::contract::data::field_path;
#[doc(hidden)]
pub use crate::contract::data::work;
pub use crate::contract::data::{
    change, decimal, document, idempotency, positions, session, subscription, time,
};
pub use crate::contract::health::{build_info, conditions, diagnostics, doctor};
pub use crate::contract::limits;
pub use crate::contract::rest::invalid;
#[cfg(feature = "openapi")]
pub use crate::contract::rest::openapi;
pub use crate::contract::rest::{error, etags, http_api, place};
#[doc(hidden)]
pub use crate::contract::text::{age, escape};
pub use crate::contract::text::{encoding, secret, units};
pub use crate::query as index;
pub use crate::query::writes::{add, update, write};
#[cfg(any(feature = "exchange", feature = "http-client"))]
#[doc(hidden)]
pub use crate::runtime::backoff;
#[cfg(feature = "http-client")]
pub use crate::runtime::http_client;
pub use crate::runtime::{budget, metrics};
#[cfg(feature = "exchange")]
pub use crate::runtime::{exchange, listen, reload, tls};
