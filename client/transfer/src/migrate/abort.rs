//! `borough migrate abort`: removes all that a migration has put into PostgreSQL. After a cutover, that is the way back.

use anyhow::{Result, bail, ensure};
use borough_client::{Error, Json};
use borough_postgres::key::Key;
use borough_postgres::migration::plan::Plan;
use borough_postgres::migration::sequences::Sequence;
use borough_postgres::migration::source::Source;
use borough_postgres::migration::table::Table;
use borough_postgres::migration::{constraints, fence, guard, slot};
use borough_proto::text::escape;
use futures::{TryStreamExt as _, stream};

use super::cutover::Counter;
use super::lease::Lease;
use super::state::{Phase, Progress, Stage, State};
use super::{CONCURRENCY, Migration, POLL_EVERY, TABLES_AT_ONCE, scan};

pub async fn run(migration: &Migration, go_back: bool, force: bool) -> Result<()> {
    let (source, idle) = migration.take_over().await?;
    let result = Box::pin(abort(migration, &source, go_back, force)).await;
    migration.conclude(&idle, result).await
}

async fn abort(migration: &Migration, source: &Source, go_back: bool, force: bool) -> Result<()> {
    // Protecting the source must not depend on Borough.
    let is_fenced = fence::exists(source).await?;
    let is_free = force || !is_fenced;
    if force && is_fenced {
        migration.note(
            "warning: the tables accept writes again, and may lack what was written to Borough since the cutover. \
             Their sequences are not advanced, and their foreign keys are not checked",
        );
    }
    if is_free {
        clean_up(migration, source).await?;
    } else {
        slot::remove(source).await?;
        migration.note("the migration retains no WAL");
    }
    let state = State::load(migration, source).await.map_err(|error| {
        let context = match (is_free, error.is::<Error>()) {
            (false, _) => "cannot read the progress; repeat the command later, or use --force",
            (true, true) => "cannot read the progress; repeat the command later",
            (true, false) => "nothing was removed from Borough",
        };
        error.context(context)
    })?;
    let Some(mut state) = state else {
        ensure!(
            !fence::exists(source).await?,
            "the tables were switched to another cluster; check --router, or use --force"
        );
        return Ok(());
    };
    if state.stage == Stage::Switched && !force {
        ensure!(
            go_back,
            "the cutover is complete. To return to PostgreSQL, stop writing to Borough and add --go-back"
        );
        Box::pin(prepare_return(migration, source, &state)).await?;
    }
    state.stage = Stage::Aborting;
    state.save(migration).await?;
    Lease::revoke(migration).await?;
    // The sink must be idle before the application writes again.
    state.delete_subscriptions(migration).await?;
    if fence::exists(source).await? {
        clean_up(migration, source).await?;
    }
    migration.client.raw(Plan::PROGRESS).delete(&migration.plan.name).await?;
    Ok(())
}

async fn clean_up(migration: &Migration, source: &Source) -> Result<()> {
    fence::lift(source).await?;
    slot::remove(source).await?;
    guard::remove(source).await?;
    fence::remove(source).await?;
    migration.note("removed the migration from PostgreSQL; the tables accept writes");
    Ok(())
}

async fn prepare_return(migration: &Migration, source: &Source, state: &State) -> Result<()> {
    for name in &state.subscriptions {
        let mut notice = Some(format!(
            "waiting for `borough sink run` to drain {name}. \
             If this lasts, the cause is in the sink's log or the table borough_rejects. \
             The tables refuse writes meanwhile; --force returns without these changes"
        ));
        while !is_drained(migration, name).await? {
            notice.take().iter().for_each(|notice| migration.note(notice));
            tokio::time::sleep(POLL_EVERY).await;
        }
    }
    let tables = Table::load(source, &migration.plan).await?;
    let sequences = Sequence::load(source, &tables, &migration.plan.standalone_sequences).await?;
    stream::iter(tables.iter().map(anyhow::Ok))
        .try_for_each_concurrent(TABLES_AT_ONCE, |table| Box::pin(verify(migration, source, table)))
        .await?;
    let mut violated = Vec::new();
    for violation in constraints::violations(source, &tables).await? {
        match violation {
            constraints::Violation::Certain(text) => violated.push(escape::line(&text).into_owned()),
            constraints::Violation::Possible(text) => migration.note(&format!("warning: {text}")),
        }
    }
    ensure!(
        violated.is_empty(),
        "the tables break their constraints, so a dump of them would not restore. While the sink runs, correct the \
         documents or drop the constraints, and repeat the command. Or use --force\n  {}",
        violated.join("\n  ")
    );
    let counters = &migration.client.collection::<Counter>(migration.plan.sequences());
    stream::iter(sequences.iter().map(anyhow::Ok))
        .try_for_each_concurrent(CONCURRENCY, |sequence| async move {
            let counter = counters.get(sequence.name.to_string()).await?;
            sequence.advance(source, counter.map(|counter| counter.into_value().value)).await
        })
        .await?;
    for name in &state.subscriptions {
        ensure!(
            is_drained(migration, name).await?,
            "{name} has new changes; stop writing to Borough and repeat the command"
        );
    }
    Ok(())
}

async fn is_drained(migration: &Migration, subscription: &str) -> Result<bool> {
    match migration.client.admin().subscription(subscription).await {
        Err(Error::NotFound(_)) => Ok(true),
        found => {
            Ok(found?.backlog.is_some_and(|backlog| backlog.events == 0 && backlog.unavailable_shards == 0))
        }
    }
}

async fn verify(migration: &Migration, source: &Source, table: &Table) -> Result<()> {
    let mut progress = Progress { phase: Phase::Sweep(None), ..Progress::default() };
    while progress.phase != Phase::Done {
        let suspects = scan::step(&migration.client, None, source, table, &mut progress, POLL_EVERY).await?;
        stream::iter(suspects.into_iter().map(anyhow::Ok))
            .try_for_each_concurrent(CONCURRENCY, |key| verify_row(migration, source, table, key))
            .await?;
    }
    Ok(())
}

async fn verify_row(
    Migration { client, .. }: &Migration,
    source: &Source,
    table: &Table,
    key: Key,
) -> Result<()> {
    let read = match &key.sort {
        Some(sort) => client.sorted::<Json>(&table.collection).batch_get([(&key.id, sort)]),
        None => client.raw(&table.collection).batch_get([&key.id]),
    };
    let record = read.records().await?.pop().transpose()?.flatten();
    match record {
        Some(record) if table.matches(source, &key, &record.text).await? => Ok(()),
        Some(_) | None => bail!(
            "{} differs from its collection at {key}. \
             While the sink runs, write that document again with a field for each NOT NULL column, or delete it. \
             Or use --force",
            table.mapping.table
        ),
    }
}
