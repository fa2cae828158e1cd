//! Creates the references of migrated collections, after the switch to Borough.
//!
//! Before it, they would refuse or repeat writes: the copy writes rows in any order, and PostgreSQL's own cascades arrive
//! row by row.

use anyhow::{Result, bail};
use borough_client::Error;
use borough_postgres::migration::references::ForeignKeys;
use borough_postgres::migration::source::Source;
use borough_postgres::migration::table::Table;

use super::Migration;
use super::state::State;

/// Fails if a collection that the copy writes already enforces a reference.
pub async fn require_unenforced(Migration { client, .. }: &Migration, collection: &str) -> Result<()> {
    let references = client.admin().references(collection).await?;
    if let Some(name) = references.iter().find(|found| found.on_delete.is_some()).map(|found| &found.name) {
        bail!(
            "collection {collection} enforces a reference, but the copy writes rows in any order; \
             run `borough reference delete {collection} {name}`, and let the cutover create those of the plan"
        );
    }
    Ok(())
}

/// Does so only once, so that repeating a command does not undo later changes. It keeps existing references.
pub async fn create(migration: &Migration, source: &Source) -> Result<()> {
    let mut state = State::load_started(migration, source).await?;
    if !state.lacks_references {
        return Ok(());
    }
    let admin = migration.client.admin();
    let tables = Table::load(source, &migration.plan).await?;
    let foreign_keys = ForeignKeys::read(source, &Vec::from_iter(&tables)).await?;
    for table in tables.iter().filter(|table| !table.mapping.references.is_empty()) {
        let collection = &table.collection;
        let mut planned = foreign_keys.planned(table);
        for existing in admin.references(collection).await? {
            if planned
                .remove(&existing.name)
                .is_some_and(|planned| !planned.is_same_as(&existing.definition()))
            {
                migration.note(&format!(
                    "warning: {collection} keeps its reference {}, which differs from the plan",
                    existing.name
                ));
            }
        }
        for (name, definition) in &planned {
            for warning in admin.start_reference(collection, name, definition).await?.warnings {
                migration.note(&format!("warning: {collection}: {warning}"));
            }
        }
    }
    state.lacks_references = false;
    state.save(migration).await
}

/// Waiting for the checks instead would keep the application and the sink from starting.
pub async fn warn_of_checks(migration: &Migration) -> Result<()> {
    for (collection, mapping) in &migration.plan.collections {
        if mapping.references.values().all(|reference| reference.on_delete.is_none()) {
            continue;
        }
        let references = match migration.client.admin().references(collection).await {
            Err(Error::CollectionNotFound(_)) => continue,
            found => found?,
        };
        for reference in references {
            if reference.is_checking() && !reference.enforce_at_once {
                migration.note(&format!(
                    "warning: reference {} of {collection} neither refuses nor cascades until its documents are \
                     checked; `borough cluster status` shows the progress and any orphans",
                    reference.name
                ));
            }
        }
    }
    Ok(())
}
