//! Finds out whether a pooler lends a connection's session to other clients between transactions.
//!
//! It sends only simple queries that read, so it leaves nothing behind in such a session.
//!
//! `migrate plan` and the sink work through a pooler in transaction mode. The other commands of a migration
//! refuse that mode, because their advisory locks need a session of their own. Nothing works in statement
//! mode, which allows no transactions.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio_postgres::Client;

use super::{Database, value};

/// A pooler logs in for itself, and passes its client's name on with `SET` or not at all.
const NAME_AT_LOGIN: &str =
    "SELECT setting FROM pg_catalog.pg_settings WHERE name = 'application_name' AND source = 'client'";
const PROCESS: &str = "SELECT pg_catalog.pg_backend_pid()";
/// A busy pooler can pass one round by chance.
const ROUNDS: usize = 8;

pub const EXPLANATION: &str = "the connection goes through a pooler that shares its sessions between clients, \
    such as PgBouncer with pool_mode = transaction, and a migration needs sessions of its own for its locks. \
    Put the address of PostgreSQL itself, or of a pool in session mode, in the plan's `from`";

pub const NO_TRANSACTIONS: &str = "cannot start a transaction through the pooler. PgBouncer with pool_mode = statement \
    allows none. Use the address of PostgreSQL itself, or of a pool in session mode";

#[derive(Clone, Copy, PartialEq)]
pub enum Pooling {
    /// The server's process got this connection's login, so it serves no other.
    Direct,
    /// A pooler was not seen to share its sessions.
    Session,
    Transaction,
}

pub async fn detect(database: &Database, client: &Client) -> Result<Pooling> {
    let name = database.servers.first().and_then(|server| server.config.get_application_name());
    if ask(database, client, NAME_AT_LOGIN).await?.is_some_and(|found| name == Some(found.as_str())) {
        return Ok(Pooling::Direct);
    }
    compare(database, client).await.context("test the pooler's mode with a second connection")
}

/// In session mode, each of two connections keeps a server process of its own.
async fn compare(database: &Database, first: &Client) -> Result<Pooling> {
    let second = database.log_in().await?;
    let (own, other) = (ask(database, first, PROCESS).await?, ask(database, &second, PROCESS).await?);
    for _ in 0..ROUNDS {
        // Strict turns would pass a pooler that alternates between two processes.
        for (client, expected) in [(first, &own), (first, &own), (&second, &other)] {
            if own == other || ask(database, client, PROCESS).await? != *expected {
                return Ok(Pooling::Transaction);
            }
        }
    }
    Ok(Pooling::Session)
}

/// A pooler accepts a login even if it has no session left, and then holds the first query back.
async fn ask(database: &Database, client: &Client, query: &str) -> Result<Option<String>> {
    let limit = database.servers.first().and_then(|server| server.config.get_connect_timeout());
    let limit = limit.copied().unwrap_or(Duration::MAX);
    tokio::time::timeout(limit, value(client, query)).await.ok().with_context(|| {
        format!(
            "{database} accepted the login, but answered no query within {limit:?}. If that is a pooler, it has no free \
             session, and a migration needs up to 5 at once. Raise its pool_size, or use the address of PostgreSQL itself"
        )
    })?
}
