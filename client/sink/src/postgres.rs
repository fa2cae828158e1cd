//! Keeps a PostgreSQL table equal to a collection.
//!
//! Events only say which keys changed. A worker locks the table against other workers, reads those documents, and writes
//! them in the same transaction. So no duplicate, late event or paused worker can bring an old version back.
//!
//! A pull is handled as a whole. Taking an id's events one by one would block two of its items that swap a unique value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_client::{Change, Client, Error, Job, Subscription};
use borough_postgres::connection::Database;
use borough_postgres::errors::{DataError, without_values};
use borough_postgres::key::Key;
use borough_postgres::sql::TableName;
use borough_proto::limits::PULL_EVENTS_MAX;
use futures::FutureExt as _;
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::config::{self, Config, Mode};
use crate::{PAUSE_MAX, RETRY, backoff};

mod columns;
mod documents;
mod history;
mod layout;
mod pool;
mod rejects;
mod rows;
mod session;

use columns::Columns;
use documents::Documents;
use history::{LossDetector, NEW_GENERATION};
use layout::Mapping;
use pool::Pool;
use rows::{Refusals, Source};

/// How soon an idle sink notices that its table must be loaded again.
const WAIT: Duration = Duration::from_secs(5);
/// A sink that stops lets its pull finish, because events in an abandoned response would each lose an attempt.
const PULL_WAIT: Duration = Duration::from_secs(1);

pub struct Postgres {
    pub subscription: String,
    collection: Option<String>,
    pool: Arc<Pool>,
    table: TableName,
    mode: Mode,
    mapping: Mapping,
    timeout: Duration,
    lease: Duration,
}

impl Postgres {
    pub fn all(file: &Config) -> Result<Vec<Self>> {
        let mut sinks = Vec::new();
        for sink in &file.tables.postgres {
            sinks.push(Self::new(file, sink, &sinks)?);
        }
        Ok(sinks)
    }

    /// Shares connections with those of `others` that use the same database.
    fn new(file: &Config, sink: &config::Postgres, others: &[Self]) -> Result<Self> {
        let mut database = file.check(&sink.url, |url| Database::parse(url))?;
        if let Some(path) = &sink.password_file {
            let password = file.check(path, |path| file.read(path))?;
            database = database.with_password(password.trim_end_matches(['\r', '\n']));
        }
        let url = database.to_string();
        let neighbours = || others.iter().filter(|other| other.pool.database.to_string() == url);
        let table = file.check(&sink.table, |name| {
            let table: TableName = name.parse()?;
            ensure!(neighbours().all(|other| other.table != table), "two sinks write this table");
            Ok(table)
        })?;
        let mode = file.check(&sink.mode, |&mode| {
            let is_mapped = !sink.key.is_empty() || !sink.rename.is_empty();
            ensure!(mode == Mode::Columns || !is_mapped, r#"key and rename need mode = "columns""#);
            Ok(mode)
        })?;
        let shared = neighbours().next().map(|other| Arc::clone(&other.pool));
        Ok(Self {
            subscription: sink.subscription.get_ref().clone(),
            collection: sink.collection.clone(),
            pool: shared.unwrap_or_else(|| Arc::new(Pool::new(database))),
            table,
            mode,
            mapping: Mapping { key: sink.key.clone(), rename: sink.rename.clone() },
            timeout: sink.timeout.0,
            lease: file.tables.lease.0,
        })
    }

    /// Runs until `stop`, or until the subscription cannot be used. Everything else is logged and retried.
    pub async fn run(&self, client: &Client, stop: &CancellationToken) -> Result<()> {
        let mut worker = Worker {
            sink: self,
            client,
            subscription: client.subscription(&self.subscription).lease(self.lease),
            collection: self.collection.clone(),
            generation: None,
            loss_detector: LossDetector::default(),
        };
        // `None` until a round has succeeded. Nothing is pulled meanwhile, so no lease can end during an outage.
        let (mut wait, mut failures) = (None, 0);
        while !stop.is_cancelled() {
            let pulled = match wait {
                Some(wait) => worker.pull(wait, stop).boxed().await,
                None => stop
                    .run_until_cancelled(worker.check().boxed())
                    .await
                    .unwrap_or(Ok(()))
                    .map(|()| Vec::new()),
            };
            let has_jobs = pulled.as_ref().is_ok_and(|jobs| !jobs.is_empty());
            if stop.is_cancelled() && !has_jobs {
                break;
            }
            let round = match pulled {
                Ok(jobs) => {
                    let round = tokio::select! {
                        round = worker.deliver(&jobs).boxed() => round.map_err(without_values),
                        // A server that hangs must not keep the process from stopping.
                        () = stop.cancelled().then(|()| sleep(self.timeout)) => {
                            worker.give_back(&jobs, false).boxed().await;
                            break;
                        }
                    };
                    if let Err(error) = &round {
                        worker.give_back(&jobs, error.is::<DataError>()).boxed().await;
                    }
                    round
                }
                Err(error) if error.downcast_ref().is_some_and(Error::is_retryable) => Err(error),
                // A restore replaces the subscription under a waiting pull. The next check tells whether it is gone.
                Err(error)
                    if wait.is_some()
                        && matches!(error.downcast_ref::<Error>(), Some(Error::NotFound(_))) =>
                {
                    Err(error)
                }
                Err(error) => return Err(error),
            };
            match round {
                Ok(next) => {
                    if wait.replace(next).is_none() {
                        tracing::info!(subscription = self.subscription, table = %self.table, "connected");
                    } else {
                        failures = 0;
                    }
                }
                Err(error) => {
                    tracing::warn!(subscription = self.subscription, table = %self.table, "{error:#}; retrying");
                    (wait, failures) = (None, failures + 1);
                    stop.run_until_cancelled(sleep(backoff(failures).min(PAUSE_MAX))).await;
                }
            }
        }
        Ok(())
    }
}

struct Worker<'a> {
    sink: &'a Postgres,
    client: &'a Client,
    subscription: Subscription,
    collection: Option<String>,
    /// For mode `columns`, which has no place to store it.
    generation: Option<String>,
    /// For mode `documents`.
    loss_detector: LossDetector,
}

impl Worker<'_> {
    async fn pull(&self, wait: Duration, stop: &CancellationToken) -> Result<Vec<Job>> {
        let end = Instant::now() + wait;
        loop {
            let jobs = self.subscription.pull(PULL_EVENTS_MAX, wait.min(PULL_WAIT)).await?;
            if !jobs.is_empty() || stop.is_cancelled() || Instant::now() >= end {
                return Ok(jobs);
            }
        }
    }

    /// Checks that the subscription can keep the table equal to its collection.
    async fn check(&mut self) -> Result<()> {
        // A load that began before the subscription would miss changes.
        self.subscription.acknowledge(&[]).await?;
        match self.client.admin().subscription(&self.sink.subscription).await {
            Ok(status) => {
                let has = |kind: &&str| status.types.is_empty() || status.types.iter().any(|has| has == kind);
                let is_complete = ["created", "replaced", "merged", "deleted", "expired"].iter().all(has);
                ensure!(
                    is_complete,
                    "the subscription leaves out some changes; create it again with `--all-types`"
                );
                self.expect_collection(status.collection)?;
            }
            Err(Error::Forbidden(_)) => ensure!(
                self.collection.is_some() || self.sink.mode == Mode::Columns,
                "only a monitor, schema or admin token can look up the collection to load; set `collection` in the sinks file"
            ),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn expect_collection(&mut self, actual: String) -> Result<()> {
        let expected = self.collection.get_or_insert_with(|| actual.clone());
        ensure!(*expected == actual, "the subscription belongs to collection {actual}, not {expected}");
        Ok(())
    }

    /// Returns how long the next pull may wait.
    async fn deliver(&mut self, jobs: &[Job]) -> Result<Duration> {
        let mut keys = Vec::new();
        for job in jobs {
            let change: Change<IgnoredAny> =
                serde_json::from_str(job.event.get()).context("cannot decode the event")?;
            self.expect_collection(change.collection)?;
            keys.push(Key::new(change.id, change.sort));
        }
        let ack_ids: Vec<_> = jobs.iter().map(|job| job.ack_id.clone()).collect();
        let (subscription, lease) = (self.subscription.clone(), self.sink.lease);
        // A lease that is lost only repeats or delays its event.
        let keep_leases = async {
            loop {
                sleep(lease / 3).await;
                let _ = subscription.extend_lease(&ack_ids, lease).await;
            }
        };
        let written = tokio::select! {
            written = self.write(keys.iter().cloned().collect()).boxed() => written,
            never = keep_leases => never,
        };
        let (refusals, is_loaded) = written?;
        self.settle(jobs, &keys, &refusals).await?;
        Ok(if is_loaded { WAIT } else { Duration::ZERO })
    }

    /// It costs an attempt only if one of the documents may be at fault.
    async fn give_back(&self, jobs: &[Job], is_fault: bool) {
        let ack_ids: Vec<_> = jobs.iter().map(|job| job.ack_id.clone()).collect();
        // If this fails, the events return when their leases end.
        let _ = match is_fault {
            _ if jobs.is_empty() => return,
            true => self.subscription.extend_lease(&ack_ids, Duration::ZERO).await,
            false => self.subscription.release_unstarted(&ack_ids).await,
        };
    }

    /// Also says whether the initial load is complete. That advances by a page each time, so no backlog builds up.
    async fn write(&mut self, keys: BTreeSet<Key>) -> Result<(Refusals, bool)> {
        // Before any document is read, so that the next round notices a restore during this one.
        let generation = self.subscription.generation().boxed().await?;
        if self.sink.mode == Mode::Columns {
            self.warn_of_new_generation(generation.as_deref());
        }
        let mut loss_detector = self.loss_detector.clone();
        let Postgres { pool, table, mode, mapping, timeout, .. } = self.sink;
        // The collection is unknown only while there is nothing to read.
        let source =
            Source { client: self.client, collection: self.collection.as_deref().unwrap_or_default() };
        let keys = Vec::from_iter(keys);
        let (session, _slot) = pool.take().await?;
        session::begin(&session, table, *timeout).await?;
        let result = match mode {
            Mode::Documents => {
                let documents = Documents::open(&session, table, source).await?;
                let doubt = loss_detector.inspect(&session, table, generation).boxed().await?;
                (Refusals::new(), documents.update(&keys, doubt).await?)
            }
            Mode::Columns => {
                let mut refusals =
                    Columns::open(&session, table, mapping).await?.update(source, &keys).await?;
                if refusals.values().any(|refusal| refusal.is_conflict) {
                    // Waiting for the table's lock while holding those of rows could deadlock with the application.
                    session.batch_execute("COMMIT").await?;
                    session::begin(&session, table, *timeout).await?;
                    let columns = Columns::open(&session, table, mapping).await?;
                    for key in columns.untangle(source).await? {
                        refusals.remove(&key);
                    }
                }
                (refusals, true)
            }
        };
        session.batch_execute("COMMIT").await?;
        pool.put_back(session);
        self.loss_detector = loss_detector;
        Ok(result)
    }

    /// Mode `columns` cannot load the table again, because it may have rows that never were documents.
    fn warn_of_new_generation(&mut self, generation: Option<&str>) {
        let Some(generation) = generation else { return };
        if self.generation.replace(generation.to_owned()).is_some_and(|old| old != generation) {
            let Postgres { subscription, table, .. } = self.sink;
            tracing::warn!(subscription, %table, "{NEW_GENERATION}, so rows may be wrong until their documents change");
        }
    }

    /// Acknowledges each id's events up to its first refused one, and holds the others back for a while.
    async fn settle(&self, jobs: &[Job], keys: &[Key], refusals: &Refusals) -> Result<()> {
        let (mut delays, mut groups) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        for (job, key) in jobs.iter().zip(keys) {
            if let Some(cause) = refusals.get(key).filter(|_| !delays.contains_key(&job.id)) {
                let (subscription, attempt) = (&self.sink.subscription, job.attempt);
                tracing::warn!(subscription, %key, attempt, "{cause}; the event is kept, and borough_rejects has the details");
                // A conflict usually ends by itself, with the event of the other row.
                let longest = if cause.is_conflict { PAUSE_MAX } else { RETRY.1 };
                delays.insert(&job.id, backoff(attempt).min(longest));
            }
            groups.entry(delays.get(&job.id).copied()).or_default().push(job.ack_id.clone());
        }
        for (delay, ack_ids) in groups {
            match delay {
                None => self.subscription.acknowledge(&ack_ids).await?,
                Some(delay) => self.subscription.extend_lease(&ack_ids, delay).await?,
            };
        }
        Ok(())
    }
}
