//! `borough migrate status`, and what stands in the way of a cutover.

use anyhow::{Result, ensure};
use borough_client::Error;
use borough_postgres::migration::sequences::Sequence;
use borough_postgres::migration::source::{Lock, Source};
use borough_postgres::migration::table::Table;
use borough_postgres::migration::{fence, slot, unplanned};
use borough_postgres::sql::TableName;
use borough_proto::rest::http_api::parse_time;
use borough_proto::text::escape;
use borough_query::index::definition::is_same_index;
use indicatif::HumanBytes;

use super::state::{Phase, Stage, State};
use super::{Migration, references};
use crate::import::rows::counted;
use crate::stdio::print;

const LAG_SECONDS_MAX: f64 = 5.0;
pub const NO_SINK: &str = "Without a sink, Borough refuses the application's writes once a backlog is full. \
    To give up the way back, run `borough subscription delete` for each subscription";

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
        ensure!(!state.lacks_rules, "switched, but rules are missing; repeat `borough migrate cutover`");
        ensure!(
            !state.lacks_references,
            "switched, but references are missing; repeat `borough migrate cutover`"
        );
        print("switched to Borough\n")?;
        Box::pin(references::warn_of_checks(migration)).await?;
        // Only a warning, because whoever stays for good may remove the fence.
        for table in fence::gaps(&source, &migration.plan).await? {
            migration.note(&format!(
                "warning: {table} has lost all or part of its fence, so it can accept writes that never reach Borough"
            ));
        }
        return way_back(migration, &state, source.now().await?).await;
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
    obstacles.extend(plan_obstacles(migration, &source, &Vec::from_iter(&tables)).await?);
    obstacles.extend(index_obstacles(migration).await?);
    obstacles.extend(migration.way_back_problems(&source).await?);
    if !slot.continues(state.history.as_deref(), &tables) {
        obstacles.push("the slot is missing, lost or out of date".to_owned());
    }
    if fence::is_raised(&source).await? {
        obstacles.push(
            "the tables refuse writes. Unless `borough migrate cutover` is running, repeat it".to_owned(),
        );
    }
    if !source.is_held_by_another(Lock::Work).await? {
        obstacles.push("`borough migrate run` is not running".to_owned());
    }
    require_none(&obstacles)?;
    if migration.plan.way_back {
        migration.note(
            "warning: from the cutover on, `borough sink run` must run, or Borough refuses the application's writes \
             once a backlog is full. If it will not, set way-back = false in the plan",
        );
    }
    print("ready to cut over\n")
}

/// Shows the backlogs, and fails if no sink keeps up with them.
async fn way_back(migration: &Migration, state: &State, now: f64) -> Result<()> {
    let mut late = Vec::new();
    for name in &state.subscriptions {
        let backlog = match migration.client.admin().subscription(name).await {
            Err(Error::NotFound(_)) => continue,
            found => found?.backlog.unwrap_or_default(),
        };
        print(&format!("{name}: {} for the sink\n", counted(backlog.events, "change")))?;
        let oldest_ms = backlog.oldest.as_deref().and_then(parse_time);
        if oldest_ms.is_some_and(|oldest_ms| now - oldest_ms as f64 / 1000.0 > LAG_SECONDS_MAX) {
            late.push(name.as_str());
        }
    }
    ensure!(
        late.is_empty(),
        "changes have waited for over {LAG_SECONDS_MAX} s in {}; start `borough sink run`, or read its log. {NO_SINK}",
        late.join(", ")
    );
    Ok(())
}

pub fn require_none(obstacles: &[String]) -> Result<()> {
    let lines: Vec<_> = obstacles.iter().map(|obstacle| escape::line(obstacle)).collect();
    ensure!(lines.is_empty(), "not ready to cut over:\n  {}", lines.join("\n  "));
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
        for (name, wanted) in &mapping.indexes {
            let reason = match admin.index(collection, name).await {
                Ok(index) if !is_same_index(wanted, &index.definition()) => {
                    "it differs from the plan; restart `run`".to_owned()
                }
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

/// Compares the database with the plan. Returns the differences that would corrupt data, and warns of the others.
pub async fn plan_obstacles(
    migration: &Migration,
    source: &Source,
    tables: &[&Table],
) -> Result<Vec<String>> {
    let (plan, mut obstacles) = (&migration.plan, Vec::new());
    let is_planned = |table: &TableName| plan.collections.values().any(|mapping| mapping.table == *table);
    for table in source.tables().await? {
        if !is_planned(&table) {
            migration.note(&format!("warning: {table} is not in the plan"));
        }
    }
    for (sequence, users) in Sequence::users(source).await? {
        if plan.standalone_sequences.contains(&sequence) || users.iter().any(is_planned) {
            for table in users.iter().filter(|table| !is_planned(table)) {
                obstacles.push(format!(
                    "the sequence {sequence} gets a counter, but {table} stays and uses it too, so Borough and \
                     PostgreSQL would issue the same numbers. Add the table to the plan, or give it another sequence"
                ));
            }
        } else if users.is_empty() {
            migration
                .note(&format!("warning: the sequence {sequence} is not in the plan, so it gets no counter"));
        }
    }
    let differences = Box::pin(unplanned::differences(source, tables)).await?;
    for warning in differences.only_in_plan {
        migration.note(&format!("warning: {warning}"));
    }
    obstacles.extend(differences.only_in_tables);
    Ok(obstacles)
}
