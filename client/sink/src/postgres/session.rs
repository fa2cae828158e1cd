//! Starts a sink's transaction, finds or creates its tables, and names the statement that grants a missing right.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use borough_postgres::connection;
use borough_postgres::sql::{TableName, quote_identifier, quote_literal};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

/// PostgreSQL takes the lock away from a worker that is silent for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// What the sink asks for on a table.
const RIGHTS: &[&str] = &["SELECT", "INSERT", "UPDATE", "DELETE"];

pub async fn begin(session: &Client, table: &TableName, timeout: Duration) -> Result<()> {
    // Events are acknowledged after the commit, so that must be durable.
    let settings = format!(
        "SET LOCAL statement_timeout = {}; SET LOCAL idle_in_transaction_session_timeout = {};
         SELECT set_config('synchronous_commit', 'local', true) WHERE current_setting('synchronous_commit') = 'off'",
        timeout.as_millis(),
        SILENCE_MAX.as_millis(),
    );
    connection::begin(session, &settings).await?;
    lock(session, &table.quoted()).await
}

/// Excludes other workers until the transaction ends, but no other user of the database.
async fn lock(session: &Client, name: &str) -> Result<()> {
    let lock =
        format!("SELECT pg_advisory_xact_lock(hashtext('borough sink'), hashtext({}))", quote_literal(name));
    session.batch_execute(&lock).await.context("waiting for another worker")
}

/// Runs `statements`, which need `right`.
pub async fn execute(session: &Client, statements: &str, right: &str) -> Result<()> {
    match session.batch_execute(statements).await {
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => deny(session, right).await,
        result => Ok(result?),
    }
}

/// Whether `table` exists. If it does, the user must have all of `rights` on it.
pub async fn find(session: &Client, table: &TableName, rights: &[&str]) -> Result<bool> {
    const QUERY: &str = "
        SELECT has_schema_privilege(n.oid, 'USAGE'),
               (SELECT bool_and(has_table_privilege(c.oid, r)) FROM unnest($3::text[]) r), row_security_active(c.oid)
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = $1 AND relname = $2";
    let Some(row) = session.query_opt(QUERY, &[&table.schema, &table.name, &rights]).await? else {
        return Ok(false);
    };
    match (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?) {
        (false, _, _) => deny(session, &format!("USAGE ON SCHEMA {}", quote_identifier(&table.schema))).await,
        (_, false, _) => deny(session, &format!("{} ON {}", RIGHTS.join(", "), table.quoted())).await,
        (_, _, true) => {
            bail!("{table} has row security; run `ALTER ROLE {} BYPASSRLS`", user(session).await?)
        }
        (true, true, false) => Ok(true),
    }
}

/// Returns whether the table was missing.
pub async fn create(session: &Client, table: &TableName, columns: &str) -> Result<bool> {
    if find(session, table, RIGHTS).await? {
        return Ok(false);
    }
    let schema = quote_identifier(&table.schema);
    let found = session.query_opt("SELECT FROM pg_namespace WHERE nspname = $1", &[&table.schema]).await?;
    ensure!(found.is_some(), "the schema is missing; run `CREATE SCHEMA {schema}`");
    // `IF NOT EXISTS` alone fails when the sinks of a schema start together.
    lock(session, &schema).await?;
    let create = format!("CREATE TABLE IF NOT EXISTS {} ({columns})", table.quoted());
    execute(session, &create, &format!("USAGE, CREATE ON SCHEMA {schema}")).await?;
    Ok(true)
}

async fn deny<T>(session: &Client, right: &str) -> Result<T> {
    // A failed transaction answers no query.
    session.batch_execute("ROLLBACK; BEGIN").await?;
    bail!("a right is missing; run `GRANT {right} TO {}`", user(session).await?)
}

async fn user(session: &Client) -> Result<String> {
    Ok(quote_identifier(session.query_one("SELECT current_user", &[]).await?.try_get(0)?))
}
