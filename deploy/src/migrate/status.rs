//! `borough migrate status`, and what stands in the way of a cutover.

use anyhow::{Result, ensure};
use borough_client::Error;
use borough_postgres::migration::slot;
use borough_postgres::migration::source::{Lock, Source};
use borough_postgres::migration::table::Table;
use indicatif::HumanBytes;

use super::Migration;
use super::state::{Phase, Stage, State};
use crate::exit::print;
use crate::import::rows::counted;

const LAG_SECONDS_MAX: f64 = 5.0;

pub async fn run(migration: &Migration) -> Result<()> {
    let source = migration.connect().await?;
    let slot = slot::status(&source).await?;
    // First, because it matters most when all else fails.
    if let Some(bytes) = slot.retained_bytes {
        print(&format!("retained WAL: {}\n", HumanBytes(bytes)))?;
    }
    let state = State::load_started(migration, &source).await?;
    ensure!(state.stage != Stage::Aborting, "an abort is unfinished; repeat `borough migrate abort`");
    if state.stage == Stage::Switched {
        ensure!(
            slot.history.is_none(),
            "switched, but the slot may remain; repeat `borough migrate cutover`"
        );
        return print("switched to Borough\n");
    }
    let (now, tables) = (source.now().await?, Table::load(&source, &migration.plan).await?);
    let mut obstacles = row_obstacles(&state);
    if let Some(lag) = state.followed_until.map(|time| now - time) {
        print(&format!("lag: {lag:.1} s\n"))?;
        obstacles.extend((lag > LAG_SECONDS_MAX).then(|| format!("the lag is above {LAG_SECONDS_MAX} s")));
    }
    for table in &tables {
        match state
            .collections
            .get(&table.collection)
            .filter(|progress| progress.fingerprint == table.fingerprint())
        {
            Some(progress) => print(&format!(
                "{}: {}, {}\n",
                table.collection,
                progress.phase.name(),
                counted(progress.rows, "row")
            ))?,
            None => obstacles.push(format!("{} or its plan has changed", table.mapping.table)),
        }
    }
    warn_of_other_tables(migration, &source).await?;
    obstacles.extend(index_obstacles(migration).await?);
    if !slot.continues(state.history.as_deref(), &tables) {
        obstacles.push("the slot is missing, lost or out of date".to_owned());
    }
    if !source.is_held_by_another(Lock::Work).await? {
        obstacles.push("`borough migrate run` is not running".to_owned());
    }
    require_none(&obstacles)?;
    print("ready to cut over\n")
}

pub fn require_none(obstacles: &[String]) -> Result<()> {
    ensure!(obstacles.is_empty(), "not ready to cut over:\n  {}", obstacles.join("\n  "));
    Ok(())
}

pub fn row_obstacles(state: &State) -> Vec<String> {
    let unverified =
        state.collections.iter().filter(|(_, progress)| progress.phase != Phase::Done || progress.incomplete);
    unverified
        .map(|(name, _)| format!("{name} is not complete"))
        .chain(state.failures.iter().cloned())
        .collect()
}

pub async fn index_obstacles(migration: &Migration) -> Result<Vec<String>> {
    let (admin, mut obstacles) = (migration.client.admin(), Vec::new());
    for (collection, mapping) in &migration.plan.collections {
        for name in mapping.indexes.keys() {
            let reason = match admin.index(collection, name).await {
                Ok(index) if index.is_ready() => continue,
                Ok(index) => admin.operation(&index.operation).await?.waits.unwrap_or(index.state),
                Err(Error::NotFound(_) | Error::CollectionNotFound(_)) => "not created yet".to_owned(),
                Err(error) => return Err(error.into()),
            };
            obstacles.push(format!("index {name} of {collection}: {reason}"));
        }
    }
    Ok(obstacles)
}

pub async fn warn_of_other_tables(migration: &Migration, source: &Source) -> Result<()> {
    for table in source.tables().await? {
        if !migration.plan.collections.values().any(|mapping| mapping.table == table) {
            migration.note(&format!("warning: {table} is not in the plan"));
        }
    }
    Ok(())
}
