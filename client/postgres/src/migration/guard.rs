//! The event triggers of `guard-schema`, which do what a table's own triggers cannot.
//!
//! Until the switch, they stop publishing a table in the transaction that takes its replica identity away, so that its
//! updates keep working. While the fence is raised, they refuse the schema changes that remove or rewrite rows or
//! undo the fence, and fence new partitions.
//!
//! The guard is off by default, because event triggers need a superuser and would stop scripts that drop the
//! old tables. It allows other schema changes, because the sink needs new columns and partitions.
//!
//! The setting `borough.sink = on` lets a session make a refused change. A refused `DETACH PARTITION ...
//! CONCURRENTLY` stays pending until such a session finalizes it.

use anyhow::{Result, bail};
use tokio_postgres::error::SqlState;

use super::fence::RAISED;
use super::slot::KEYLESS;
use super::source::Source;

/// Whether the role is known to have the right. Hosted servers also give it to some roles that are no superusers.
pub(super) async fn is_allowed(source: &Source) -> Result<bool> {
    Ok(source.client.query_one("SELECT current_setting('is_superuser')::boolean", &[]).await?.get(0))
}

/// Creates the triggers, unless they exist.
pub async fn create(source: &Source) -> Result<()> {
    let Source { client, object, .. } = source;
    if exists(source).await? {
        return Ok(());
    }
    let statements = include_str!("sql/guard.sql").replace("{keyless}", KEYLESS).replace("{raised}", RAISED);
    match client.batch_execute(&statements.replace("{object}", object)).await {
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
            bail!(
                "the role cannot create event triggers; use a superuser, or set guard-schema = false in the plan"
            )
        }
        result => Ok(result?),
    }
}

/// It waits for no lock.
pub async fn remove(source: &Source) -> Result<()> {
    // Even a `DROP` of nothing would fire the database's own event triggers.
    if exists(source).await? {
        let statement = format!("DROP SCHEMA IF EXISTS \"{}-guard\" CASCADE", source.object);
        source.client.batch_execute(&statement).await?;
    }
    Ok(())
}

async fn exists(source: &Source) -> Result<bool> {
    let query = "SELECT FROM pg_namespace WHERE nspname = $1::text || '-guard'";
    Ok(source.client.query_opt(query, &[&source.object]).await?.is_some())
}
