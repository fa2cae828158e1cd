//! The holder of the work lock. It alternates between scanning and following, so its own writes never race.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use borough_client::http_api::CollectionOptions;
use borough_postgres::key::Key;
use borough_postgres::migration::plan::Plan;
use borough_postgres::migration::sequences::Sequence;
use borough_postgres::migration::slot::{self, Peek};
use borough_postgres::migration::source::Source;
use borough_postgres::migration::table::Table;
use borough_postgres::migration::{fence, guard};
use borough_query::index::definition::is_same_index;
use futures::{TryStreamExt as _, stream};
use indicatif::{ProgressDrawTarget, ProgressStyle};

use super::lease::Lease;
use super::state::{Phase, Progress, Stage, State};
use super::sync::{Failure, sync};
use super::{Migration, TABLES_AT_ONCE, references, scan};
use crate::import::collections::is_empty;
use crate::import::rows::counted;

const SCAN_STEP: Duration = Duration::from_secs(1);
/// The longest time without a marker, so that the slot of an idle database moves on.
const MARK_EVERY: Duration = Duration::from_secs(10);
/// Failed rows that are remembered for each table. A scan finds the others later.
const FAILURES_MAX: usize = 10_000;
const FAILURES_SHOWN: usize = 20;

pub struct Worker<'a> {
    migration: &'a Migration,
    /// Holds the lock. Only this session advances the slot.
    source: &'a Source,
    /// Reads the slot.
    reader: Source,
    pub lease: Lease,
    pub state: State,
    jobs: Vec<Job>,
    /// The one that the jobs were last compared with.
    schema_version: Option<i64>,
    position: u64,
    marked: Instant,
    /// How long to leave the slot alone, so that polling takes at most a quarter of the time.
    pub rest: Duration,
}

/// The work on one table.
struct Job {
    table: Table,
    progress: Progress,
    indexed: bool,
    /// Keys that differed in the last scan. Those that the slot does not name next are real differences.
    suspects: BTreeSet<Key>,
    failures: BTreeMap<Key, Failure>,
}

impl<'a> Worker<'a> {
    /// Checks everything before it creates anything. It also undoes an unfinished cutover.
    pub async fn open(migration: &'a Migration, source: &'a Source, state: Option<State>) -> Result<Self> {
        let mut state = match state {
            Some(mut state) => {
                ensure!(
                    state.stage == Stage::Moving,
                    "an abort is unfinished; repeat `borough migrate abort`"
                );
                // After this write, the last one of a killed cutover can no longer succeed.
                state.save(migration).await?;
                fence::lift(source).await?;
                state.delete_subscriptions(migration).await?;
                state
            }
            None => {
                migration.check_source(source).await?;
                ensure!(
                    slot::status(source).await?.history.is_none() && !fence::exists(source).await?,
                    "the database has a migration of this name to another cluster; check --router, or abort that one"
                );
                State { database: source.identity().await?, ..State::default() }
            }
        };
        migration.check_source(source).await?;
        let tables = load_tables(migration, source).await?;
        Sequence::load(source, &tables, &migration.plan.standalone_sequences).await?;
        create_collections(migration, &state, &tables).await?;
        slot::claim(source).await?;
        let jobs = tables.into_iter().map(|table| {
            let fresh = || Progress { fingerprint: table.fingerprint(), ..Progress::default() };
            let progress = state.collections.remove(&table.collection).unwrap_or_else(fresh);
            Job { table, progress, indexed: false, suspects: BTreeSet::new(), failures: BTreeMap::new() }
        });
        let (jobs, reader) = (jobs.collect(), migration.connect().await?);
        migration.bar.set_style(ProgressStyle::with_template("{bar:20} {percent}% {wide_msg}")?);
        // Each row is copied once and checked twice.
        migration.bar.set_length(3 * source.estimated_rows(&migration.plan).await?);
        migration.bar.set_draw_target(ProgressDrawTarget::stderr());
        Ok(Self {
            migration,
            source,
            reader,
            lease: Lease::take(migration).await?,
            state,
            jobs,
            schema_version: None,
            position: 0,
            marked: Instant::now(),
            rest: Duration::ZERO,
        })
    }

    pub fn tables(&self) -> Vec<&Table> {
        self.jobs.iter().map(|job| &job.table).collect()
    }

    pub fn is_scanning(&self) -> bool {
        self.jobs.iter().any(|job| job.progress.phase != Phase::Done)
    }

    pub fn verify_again(&mut self) {
        self.jobs.iter_mut().for_each(|job| job.progress.restart());
    }

    /// Scans for a moment if there is a need, and then follows every commit so far.
    pub async fn round(&mut self) -> Result<()> {
        Box::pin(self.scan()).await?;
        let (source, started) = (self.source, Instant::now());
        if self.marked.elapsed() > MARK_EVERY {
            (self.position, self.marked) = (0, started);
        }
        let (now, mark) = (source.now().await?, slot::mark(source, self.position).await?);
        Box::pin(self.refresh()).await?;
        self.rest = 3 * started.elapsed();
        loop {
            let end = if self.position < mark { Box::pin(self.follow(mark)).await? } else { mark };
            if end >= mark {
                for job in &mut self.jobs {
                    Box::pin(job.settle(self.migration, &self.lease, source)).await?;
                }
                self.state.followed_until = Some(now);
            }
            self.save().await?;
            if end > self.position {
                slot::advance(source, end).await?;
                self.position = end;
            }
            if end >= mark {
                return Ok(());
            }
        }
    }

    /// Copies all tables before it verifies any.
    async fn scan(&mut self) -> Result<()> {
        let (Migration { client, bar, .. }, started) = (self.migration, Instant::now());
        while let Some(time) = SCAN_STEP.max(self.rest).checked_sub(started.elapsed())
            && let Some(job) = self
                .jobs
                .iter_mut()
                .filter(|job| job.progress.phase != Phase::Done)
                .min_by_key(|job| !job.progress.is_copying())
        {
            let Job { table, progress, suspects, .. } = job;
            let was_copying = progress.is_copying();
            bar.set_message(format!("{}: {}", table.collection, progress.phase.name()));
            suspects.extend(scan::step(client, Some(&self.lease), self.source, table, progress, time).await?);
            if was_copying && !progress.is_copying() {
                self.migration.note(&format!(
                    "{}: copied {}",
                    table.collection,
                    counted(progress.total, "row")
                ));
            }
            if !suspects.is_empty() {
                break;
            }
        }
        bar.set_position(self.jobs.iter().map(|job| job.progress.work_done()).sum());
        if !self.is_scanning() {
            bar.set_length(bar.position());
            bar.set_message("following changes");
        }
        Ok(())
    }

    /// Notices what the slot does not report: changes of the schema, and of the slot itself. It must precede the first round.
    pub async fn refresh(&mut self) -> Result<()> {
        let Self { migration, source, .. } = *self;
        let (version, status) = (Table::schema_version(source).await?, slot::status(source).await?);
        let is_same_slot = status.retained_bytes.is_some() && status.history == self.state.history;
        if is_same_slot && self.schema_version == Some(version) {
            return Ok(());
        }
        let (tables, status) = (load_tables(migration, source).await?, slot::status(source).await?);
        ensure!(
            status.history.is_some() || self.state.history.is_none(),
            "the publication was dropped; use `borough migrate abort` and start again"
        );
        // Any earlier, it would come back after an abort that could not reach Borough.
        if migration.plan.guard_schema {
            guard::create(source).await?;
        } else {
            guard::remove(source).await?;
        }
        if !status.continues(self.state.history.as_deref(), &tables) {
            if self.state.history.take().is_some() {
                migration.note(
                    "the slot was lost, or the publication or primary changed: comparing everything again",
                );
            }
            self.verify_again();
            self.save().await?;
            slot::create(source, &self.reader, &tables, |text| migration.note(text)).await?;
            self.state.history = slot::status(source).await?.history;
            self.save().await?;
        }
        for (job, table) in self.jobs.iter_mut().zip(tables) {
            let fingerprint = table.fingerprint();
            if job.progress.fingerprint != fingerprint {
                migration
                    .note(&format!("{} was altered or rewritten: comparing it again", table.mapping.table));
                job.progress.restart();
                job.failures.clear();
                (job.progress.fingerprint, job.table) = (fingerprint, table);
            }
        }
        self.schema_version = Some(version);
        Ok(())
    }

    /// Applies one look at the slot, and returns how far that reached.
    async fn follow(&mut self, mark: u64) -> Result<u64> {
        let Self { migration, source, .. } = *self;
        let (started, mut peek) = (Instant::now(), Peek::start(&self.reader, mark).await?);
        // Advancing decodes the same WAL again.
        self.rest += 2 * 3 * started.elapsed();
        while let Some(changes) = peek.next(source, &self.tables(), |text| migration.note(text)).await? {
            let lease = &self.lease;
            stream::iter(self.jobs.iter_mut().zip(changes).map(anyhow::Ok))
                .try_for_each_concurrent(TABLES_AT_ONCE, |(job, changed)| async move {
                    if changed.everything {
                        job.progress.restart();
                    }
                    job.sync(migration, lease, source, changed.keys).await
                })
                .await?;
        }
        Ok(peek.end())
    }

    pub async fn save(&mut self) -> Result<()> {
        let progress = |job: &Job| {
            let incomplete = job.progress.incomplete || !job.failures.is_empty() || !job.suspects.is_empty();
            (job.table.collection.clone(), Progress { incomplete, ..job.progress.clone() })
        };
        self.state.collections = self.jobs.iter().map(progress).collect();
        let failures = self.jobs.iter().flat_map(|Job { table, failures, .. }| {
            failures
                .iter()
                .map(|(key, failure)| format!("{}, row {key}: {}", table.mapping.table, failure.reason))
        });
        self.state.failures = failures.take(FAILURES_SHOWN).collect();
        self.state.save(self.migration).await
    }
}

impl Job {
    async fn sync(
        &mut self,
        migration: &Migration,
        lease: &Lease,
        source: &Source,
        keys: BTreeSet<Key>,
    ) -> Result<()> {
        self.suspects.retain(|key| !keys.contains(key));
        self.failures.retain(|key, _| !keys.contains(key));
        for (key, failure) in Box::pin(sync(lease, source, &self.table, Vec::from_iter(keys))).await? {
            if !failure.taken && self.failures.len() < FAILURES_SHOWN {
                migration.note(&format!(
                    "cannot store {}, row {key}: {}",
                    self.table.mapping.table, failure.reason
                ));
            }
            if self.failures.len() < FAILURES_MAX {
                self.failures.insert(key, failure);
            } else {
                self.progress.incomplete = true;
            }
        }
        Ok(())
    }

    /// Finishes a round, once the slot has been followed past the scan.
    async fn settle(&mut self, migration: &Migration, lease: &Lease, source: &Source) -> Result<()> {
        let mut different = take(&mut self.suspects);
        different.retain(|key| !self.failures.contains_key(key));
        if let Some(key) = different.first() {
            let count = counted(different.len() as u64, "difference");
            migration.note(&format!("{}: correcting {count}, such as {key}", self.table.collection));
        }
        self.sync(migration, lease, source, different).await?;
        let taken =
            self.failures.iter().filter(|(_, failure)| failure.taken).map(|(key, _)| key.clone()).collect();
        self.sync(migration, lease, source, taken).await?;
        if self.progress.phase == Phase::Done && self.progress.incomplete && self.failures.is_empty() {
            self.progress.restart();
        }
        if !self.indexed && !self.progress.is_copying() {
            Box::pin(self.define_indexes(migration)).await?;
            self.indexed = true;
        }
        Ok(())
    }

    /// Also replaces and deletes indexes, because the plan may have been edited since the last run.
    async fn define_indexes(&mut self, migration: &Migration) -> Result<()> {
        let (admin, collection) = (migration.client.admin(), &self.table.collection);
        let wanted = &self.table.mapping.indexes;
        for index in admin.indexes(collection).await? {
            let is_outdated = match wanted.get(&index.name) {
                Some(definition) => !is_same_index(definition, &index.definition()),
                None => self.progress.indexes.contains(&index.name),
            };
            if is_outdated {
                migration.note(&format!(
                    "{collection}: deleting index {}, which differs from the plan",
                    index.name
                ));
                admin.delete_index(collection, &index.name).await?;
            }
        }
        self.progress.indexes = wanted.keys().cloned().collect();
        for (name, index) in wanted {
            for warning in admin.start_index(collection, name, index).await?.warnings {
                migration.note(&format!("warning: {collection}: {warning}"));
            }
        }
        Ok(())
    }
}

async fn load_tables(migration: &Migration, source: &Source) -> Result<Vec<Table>> {
    let tables = Table::load(source, &migration.plan).await;
    if tables.is_err() {
        slot::unpublish_keyless(source).await?;
    }
    tables
}

/// A migration deletes documents that have no row, so it takes over only empty collections.
async fn create_collections(migration: &Migration, state: &State, tables: &[Table]) -> Result<()> {
    let (Migration { client, plan, .. }, mut missing) = (migration, Vec::new());
    let own = [Plan::PROGRESS.to_owned(), plan.sequences()].map(|name| (name, CollectionOptions::default()));
    for (name, options) in
        tables.iter().map(|table| (table.collection.clone(), scan::options(table))).chain(own)
    {
        let is_ours = state.collections.contains_key(&name);
        let Some(found) = client.admin().collection(&name).await? else {
            ensure!(!is_ours, "collection {name} was deleted; use `borough migrate abort` and start again");
            missing.push((name, options));
            continue;
        };
        let remedy = "delete it, or choose another name in the plan";
        ensure!(
            found.sort_key == options.sort_key && found.default_ttl.is_none() && !found.require_preconditions,
            "collection {name} has a default TTL, required preconditions or another kind of key; {remedy}"
        );
        ensure!(
            is_ours || !plan.collections.contains_key(&name) || is_empty(client, &name).await?,
            "collection {name} is not empty; {remedy}"
        );
        Box::pin(references::require_unenforced(migration, &name)).await?;
    }
    for (name, options) in missing {
        client.admin().put_collection(&name, &options).await?;
    }
    Ok(())
}
