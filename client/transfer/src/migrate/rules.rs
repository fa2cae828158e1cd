//! Gives the collections their rules. That follows the switch, so no rule stops the copy or lengthens the pause.

use anyhow::{Context as _, Result};
use borough_postgres::migration::declared::Declared;
use borough_postgres::migration::source::Source;
use borough_postgres::migration::table::Table;
use futures::{TryStreamExt as _, stream};

use super::state::State;
use super::{CONCURRENCY, Migration};

/// Does so only once, so that repeating a command does not undo later changes.
pub async fn create(migration: &Migration, source: &Source) -> Result<()> {
    let mut state = State::load_started(migration, source).await?;
    if !state.lacks_rules {
        return Ok(());
    }
    let tables = Table::load(source, &migration.plan).await?;
    let declared = Declared::read(source, &Vec::from_iter(&tables)).await?;
    let all = tables
        .iter()
        .zip(&declared)
        .map(|(table, declared)| (table.collection.clone(), declared.planned_rules(table)));
    let all: Vec<_> = all.filter(|(_, rules)| !rules.is_empty()).map(anyhow::Ok).collect();
    stream::iter(all)
        .try_for_each_concurrent(CONCURRENCY, |(collection, planned)| async move {
            let rules = planned.into_iter().map(|(name, condition)| (name, Some(condition))).collect();
            migration
                .client
                .admin()
                .change_rules(&collection, rules)
                .await
                .map(drop)
                .with_context(|| format!("collection {collection}"))
        })
        .await?;
    state.lacks_rules = false;
    state.save(migration).await
}
