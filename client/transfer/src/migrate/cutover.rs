//! `borough migrate cutover`: takes the work over, fences the tables and drains the slot.
//!
//! Saving [`Stage::Switched`] decides it. Before that, the next worker lifts the fence; afterwards it only cleans up.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use borough_client::http_api::SubscriptionOptions;
use borough_postgres::key::Key;
use borough_postgres::migration::sequences::Sequence;
use borough_postgres::migration::source::Source;
use borough_postgres::migration::{fence, slot};
use futures::future::try_join_all;
use futures::{TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::lease::{Lease, Write};
use super::state::{Progress, Stage, State};
use super::status::{NO_SINK, index_obstacles, plan_obstacles, require_none, row_obstacles};
use super::worker::Worker;
use super::{CONCURRENCY, Migration, POLL_EVERY, references, rules};
use crate::stdio::print;

const FENCE_ATTEMPTS: usize = 8;
/// Rounds in which to catch up, and to resolve exchanges of unique values.
const ROUNDS_MAX: usize = 10;
/// After a round this short, little is left for the pause.
const CAUGHT_UP: Duration = Duration::from_millis(300);

/// The document that continues a sequence.
#[derive(Serialize, Deserialize)]
pub struct Counter {
    pub value: i64,
}

pub async fn run(migration: &Migration, verify: bool, pause_max: Duration) -> Result<()> {
    let (source, guard) = migration.take_over().await?;
    let result = Box::pin(cut_over(migration, &source, &guard, verify, pause_max)).await;
    migration.conclude(&guard, result).await
}

async fn cut_over(
    migration: &Migration,
    source: &Source,
    guard: &Source,
    verify: bool,
    pause_max: Duration,
) -> Result<()> {
    let state = State::load_started(migration, source).await?;
    if state.stage == Stage::Switched {
        // A forced abort lifts the fence even if it cannot record that.
        ensure!(
            fence::is_raised(source).await?,
            "the tables accept writes again since the switch; repeat `borough migrate abort --force`"
        );
    } else {
        ensure!(
            !state.collections.values().any(Progress::is_copying),
            "not ready to cut over: the copy is unfinished"
        );
        let mut worker = Box::pin(Worker::open(migration, source, Some(state))).await?;
        Box::pin(worker.refresh()).await?;
        require_none(&index_obstacles(migration).await?)?;
        require_none(&plan_obstacles(migration, source, &worker.tables()).await?)?;
        let mappings = || migration.plan.collections.values();
        worker.state.lacks_rules = mappings().any(|mapping| !mapping.rules.is_empty());
        worker.state.lacks_references = mappings().any(|mapping| !mapping.references.is_empty());
        if verify {
            worker.verify_again();
        }
        Box::pin(switch(migration, source, guard, &mut worker, pause_max)).await?;
    }
    slot::remove(source).await.context("switched, but the slot remains; repeat the command")?;
    Lease::revoke(migration).await.context("switched, but the lease remains; repeat the command")?;
    Box::pin(rules::create(migration, source))
        .await
        .context("switched, but rules are missing; repeat the command")?;
    Box::pin(references::create(migration, source))
        .await
        .context("switched, but references are missing; repeat the command")?;
    Box::pin(references::warn_of_checks(migration))
        .await
        .context("switched, but the state of the references is unknown; repeat the command")?;
    if migration.plan.way_back {
        let url = toml::Value::from(migration.database.to_string());
        for (collection, mapping) in &migration.plan.collections {
            let (name, lines) = (migration.plan.subscription(collection), mapping.to_toml());
            print(&format!(
                "[[postgres]]\nsubscription = \"{name}\"\nurl = {url}\nmode = \"columns\"\n{lines}\n"
            ))?;
        }
        migration.note(&format!("warning: start `borough sink run` with this output now. {NO_SINK}"));
    } else {
        migration.note(
            "warning: the plan has no way back, so the tables will not get the writes to Borough from now on",
        );
    }
    Ok(())
}

async fn switch(
    migration: &Migration,
    source: &Source,
    guard: &Source,
    worker: &mut Worker<'_>,
    pause_max: Duration,
) -> Result<()> {
    let plan = &migration.plan;
    // Recorded before they exist, so that the next worker can delete them.
    worker.state.subscriptions =
        plan.collections.keys().filter(|_| plan.way_back).map(|name| plan.subscription(name)).collect();
    let paused = raise_fence(migration, source, worker).await?;
    let drained = timeout(pause_max, Box::pin(drain(migration, source, worker))).await;
    if let Err(error) = drained.context("the last changes took longer than --pause-seconds").flatten() {
        // `source` may still be busy. And while `guard` lives, the fence cannot be that of a later cutover.
        fence::lift(guard)
            .await
            .with_context(|| format!("{error:#}; the tables still refuse writes, so repeat the command"))?;
        return Err(error.context("the cutover failed, and the tables accept writes again"));
    }
    worker.state.stage = Stage::Switched;
    worker
        .state
        .save(migration)
        .await
        .context("the outcome is unknown and the tables refuse writes; repeat the command")?;
    migration.bar.finish_and_clear();
    migration
        .note(&format!("switched to Borough after a write pause of {:.2} s", paused.elapsed().as_secs_f64()));
    Ok(())
}

/// Returns when the successful attempt began.
async fn raise_fence(migration: &Migration, source: &Source, worker: &mut Worker<'_>) -> Result<Instant> {
    let mut tables: Vec<_> =
        migration.plan.collections.values().map(|mapping| mapping.table.clone()).collect();
    for attempt in 0..FENCE_ATTEMPTS {
        catch_up(worker, CAUGHT_UP).await?;
        if attempt == 0 {
            // A killed command cannot say it later.
            migration.note("fencing the tables; if this is interrupted, repeat it or run `borough migrate abort --force`");
        }
        let started = Instant::now();
        match fence::try_raise(source, &mut tables).await? {
            None => return Ok(started),
            Some(busy) => migration.note(&format!("{busy} is locked by another transaction")),
        }
        sleep(POLL_EVERY).await;
    }
    bail!(
        "cannot lock the tables, which still accept writes; end their long transactions and repeat the command"
    )
}

/// Works until nothing is left after a round shorter than `quick`.
async fn catch_up(worker: &mut Worker<'_>, quick: Duration) -> Result<()> {
    for _ in 0..ROUNDS_MAX {
        while worker.is_scanning() {
            worker.round().await?;
        }
        let started = Instant::now();
        worker.round().await?;
        if started.elapsed() < quick && row_obstacles(&worker.state).is_empty() {
            break;
        }
    }
    require_none(&row_obstacles(&worker.state))
}

async fn drain(migration: &Migration, source: &Source, worker: &mut Worker<'_>) -> Result<()> {
    let Migration { client, plan, .. } = migration;
    catch_up(worker, Duration::MAX).await?;
    let sequences = Sequence::load(source, worker.tables(), &plan.standalone_sequences).await?;
    let values = try_join_all(sequences.iter().map(|sequence| sequence.value(source))).await?;
    // Several columns can share a sequence.
    let mut counters = BTreeMap::new();
    for (sequence, value) in sequences.iter().zip(values) {
        let counter = serde_json::value::to_raw_value(&Counter { value })?;
        counters.insert(Key::new(sequence.name.to_string(), None), counter);
    }
    let writes = counters.into_iter().map(|(key, json)| Write { key, document: Some(json) }).collect();
    if let Some((_, error)) = worker.lease.write(&plan.sequences(), writes).await?.pop() {
        return Err(error.into());
    }
    let collections = stream::iter(plan.collections.keys().filter(|_| plan.way_back).map(anyhow::Ok));
    let subscriptions = collections.try_for_each_concurrent(CONCURRENCY, |collection| async move {
        let options = SubscriptionOptions::new(collection);
        Ok(client.admin().put_subscription(&plan.subscription(collection), &options).await.map(drop)?)
    });
    subscriptions.await
}
