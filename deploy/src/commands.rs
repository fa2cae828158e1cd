//! Every command but `node`, `router` and `serve`, and what runs around them: [`pid1`] and [`rollback`].

use std::time::Duration;

use anyhow::Result;
use borough_client::Client;

use crate::cli::Target;

pub mod aggregate;
pub mod apply;
pub mod backup;
pub mod bench;
pub mod cert;
pub mod check;
pub mod cluster;
pub mod collections;
pub mod dev;
pub mod doctor;
pub mod documents;
pub mod events;
pub mod generate;
pub mod hot_keys;
pub mod import;
pub mod indexes;
pub mod invite;
#[cfg(feature = "postgres")]
pub mod migrate;
pub mod operations;
pub mod pid1;
pub mod query;
pub(crate) mod repair_time;
pub mod rollback;
pub mod sink;
pub mod status;
pub mod subscriptions;
pub mod tokens;
pub mod watch;

/// Of one call, its retries included: longer than an election, short for a person.
const DEADLINE: Duration = Duration::from_secs(5);

/// A client of the router that the command line names.
///
/// # Errors
/// When that is no URL.
fn client(target: &Target) -> Result<Client> {
    Ok(target.builder().deadline(DEADLINE).build()?)
}
