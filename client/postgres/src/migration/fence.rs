//! The triggers that refuse the application's writes from the cutover on. Their function has a schema of its own.

use anyhow::{Result, bail};
use tokio_postgres::error::SqlState;

use super::plan::Plan;
use super::source::Source;
use super::table::list;
use crate::sql::{TableName, quote_literal};

/// The application queues behind a waiting lock. Giving up before `deadlock_timeout` also keeps it from being chosen
/// as the victim of a deadlock with us.
const BUDGET_MS: &str =
    "SELECT least(setting::int / 2, 500) FROM pg_settings WHERE name = 'deadlock_timeout'";
/// A foreign key's action runs its statement even if no row matches. So within another trigger, updates and deletes
/// are left to the row triggers.
const REFUSE: &str = "IF pg_catalog.current_setting('borough.sink', true) IS DISTINCT FROM 'on'
    AND NOT (TG_LEVEL = 'STATEMENT' AND TG_OP IN ('UPDATE', 'DELETE') AND pg_catalog.pg_trigger_depth() > 1) THEN
    RAISE 'table % has moved to Borough', TG_TABLE_NAME USING ERRCODE = 'read_only_sql_transaction'; END IF;";
/// Finds the function, unless it lets writes through.
pub(super) const RAISED: &str = "SELECT p.oid FROM pg_proc p JOIN pg_namespace s ON s.oid = pronamespace
    WHERE nspname = '{object}' AND proname = 'fence' AND prosrc LIKE '%RAISE%'";
const REMOVE_ATTEMPTS: usize = 10;

pub async fn exists(source: &Source) -> Result<bool> {
    Ok(source
        .client
        .query_opt("SELECT FROM pg_namespace WHERE nspname = $1", &[&source.object])
        .await?
        .is_some())
}

/// Whether the tables refuse writes.
pub async fn is_raised(source: &Source) -> Result<bool> {
    Ok(source.client.query_opt(&RAISED.replace("{object}", &source.object), &[]).await?.is_some())
}

/// Those of the plan's tables that still exist, and whose triggers are missing, disabled or replaced.
pub async fn gaps(source: &Source, plan: &Plan) -> Result<Vec<TableName>> {
    let tables = plan.collections.values().map(|mapping| &mapping.table);
    let (schemas, names): (Vec<_>, Vec<_>) = tables.map(|table| (&table.schema, &table.name)).unzip();
    let query = include_str!("sql/gaps.sql").replace("{raised}", RAISED).replace("{object}", &source.object);
    let rows = source.client.query(&query, &[&schemas, &names]).await?;
    Ok(rows.iter().map(|row| TableName::new(row.get::<_, &str>(0), row.get::<_, &str>(1))).collect())
}

/// Fences all tables, or none if one is busy. That one is returned and moved to the front, so that the next attempt takes the locks
/// in the same order as the application.
pub async fn try_raise(source: &Source, tables: &mut [TableName]) -> Result<Option<TableName>> {
    let Source { client, object, .. } = source;
    // As one message, these statements are one transaction.
    let statements = format!(
        "SET LOCAL statement_timeout = 0; SELECT set_config('borough.fencing', ARRAY[{}]::text[]::text, true);
        CREATE SCHEMA IF NOT EXISTS {object}; {} {}",
        list(tables.iter().map(|table| quote_literal(&table.quoted()))),
        function(source, REFUSE),
        include_str!("sql/fence.sql").replace("{budget_ms}", BUDGET_MS).replace("{object}", object)
    );
    let Err(error) = client.batch_execute(&statements).await else { return Ok(None) };
    let cause = error.as_db_error().filter(|cause| *cause.code() == SqlState::LOCK_NOT_AVAILABLE);
    let Some(busy) = cause.and_then(|cause| Some(TableName::new(cause.schema()?, cause.table()?))) else {
        return Err(error.into());
    };
    tables.sort_by_key(|table| *table != busy);
    Ok(Some(busy))
}

/// Lets writes through again. It waits for no lock, because it leaves the triggers in place.
pub async fn lift(source: &Source) -> Result<()> {
    if exists(source).await? {
        // The setting gets it past the schema guard.
        source
            .client
            .batch_execute(&format!("SET LOCAL borough.sink = on; {}", function(source, "")))
            .await?;
    }
    Ok(())
}

/// Lifts the fence and drops it, one trigger at a time.
pub async fn remove(source: &Source) -> Result<()> {
    let Source { client, object, .. } = source;
    lift(source).await?;
    let budget_ms = budget_ms(source).await?;
    // The copies on partitions go with their originals.
    let triggers = "SELECT tgrelid::regclass::text, quote_ident(tgname) FROM pg_trigger \
        WHERE tgfoid = to_regproc($1::text || '.fence') AND tgparentid = 0";
    'triggers: for row in client.query(triggers, &[object]).await? {
        let (table, trigger): (&str, &str) = (row.get(0), row.get(1));
        for _ in 0..REMOVE_ATTEMPTS {
            let statements =
                format!("SET LOCAL lock_timeout = {budget_ms}; DROP TRIGGER {trigger} ON {table}");
            if try_to(source, &statements).await? {
                continue 'triggers;
            }
            tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        }
        bail!(
            "writes are allowed, but a long transaction keeps the trigger on {table} from being dropped; \
             repeat the command"
        );
    }
    Ok(client
        .batch_execute(&format!("DROP FUNCTION IF EXISTS {object}.fence; DROP SCHEMA IF EXISTS {object}"))
        .await?)
}

fn function(source: &Source, body: &str) -> String {
    format!(
        "CREATE OR REPLACE FUNCTION {}.fence() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body} RETURN NULL; \
         END $$;",
        source.object
    )
}

async fn budget_ms(source: &Source) -> Result<u128> {
    Ok(source.client.query_one(BUDGET_MS, &[]).await?.get::<_, i32>(0).unsigned_abs().max(1).into())
}

/// Runs the statements as one transaction. Returns false if a lock was not granted in time.
async fn try_to(source: &Source, statements: &str) -> Result<bool> {
    let Err(error) = source.client.batch_execute(statements).await else { return Ok(true) };
    let busy = [SqlState::LOCK_NOT_AVAILABLE, SqlState::QUERY_CANCELED, SqlState::T_R_DEADLOCK_DETECTED];
    if error.code().is_some_and(|state| busy.contains(state)) { Ok(false) } else { Err(error.into()) }
}
