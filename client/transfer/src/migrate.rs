//! `borough migrate`: moves tables from a running PostgreSQL. `borough_postgres::migration` has that side.
//!
//! One `worker` at a time follows the slot, and in between continues a `scan` that copies or verifies a table.
//! Changed rows go through `sync`, and all writes through the `lease`. The `state` is saved before the slot advances,
//! so any step can be repeated.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use borough_client::Client;
use borough_postgres::connection::Database;
use borough_postgres::migration::fence;
pub use borough_postgres::migration::plan::Plan;
use borough_postgres::migration::propose::propose;
use borough_postgres::migration::source::{Lock, Source};
use indicatif::ProgressBar;
use tokio::time::{sleep, timeout};

use crate::cli::Target;
use crate::import::REQUEST_DEADLINE;
use crate::stdio::{print_data, say};

pub mod abort;
pub mod cutover;
pub mod follow;
mod lease;
mod references;
mod rules;
mod scan;
mod state;
pub mod status;
mod sync;
mod worker;

pub use abort::run as abort;
pub use cutover::run as cutover;
pub use follow::run as follow;
pub use status::run as status;

const POLL_EVERY: Duration = Duration::from_millis(200);
/// Time for another command to release its lock.
const STEP_BACK_MAX: Duration = Duration::from_secs(5);
/// Requests in flight.
const CONCURRENCY: usize = 32;
/// Tables whose round trips overlap. Each can hold a page of rows in memory.
const TABLES_AT_ONCE: usize = 8;
/// After a failure, the database may not answer at all.
const FENCE_CHECK_MAX: Duration = Duration::from_secs(5);

/// Prints a [`Plan`] for the database at `from`, after testing `rows` rows of each table.
///
/// # Errors
/// When the database cannot be read.
pub async fn plan(from: &str, name: Option<String>, rows: usize) -> Result<()> {
    let proposal = Box::pin(propose(&Database::parse(from)?, name, rows)).await?;
    proposal.warnings.iter().for_each(|warning| say(warning));
    print_data(&proposal.text)
}

/// A plan with its two ends, which every step takes.
pub struct Migration {
    plan: Plan,
    database: Database,
    client: Client,
    /// Hidden until a worker starts.
    bar: ProgressBar,
}

impl Migration {
    /// # Errors
    /// When the router's or the database's address is invalid.
    pub fn new(plan: Plan, target: &Target) -> Result<Self> {
        // Without idempotency keys, the client never resends a write that may still be applied.
        let client = target.builder().deadline(REQUEST_DEADLINE).idempotency_keys(false).build()?;
        Ok(Self { database: Database::parse(&plan.from)?, plan, client, bar: ProgressBar::hidden() })
    }

    fn note(&self, text: &str) {
        self.bar.suspend(|| say(text));
    }

    async fn connect(&self) -> Result<Source> {
        Source::connect(&self.database, &self.plan.name).await
    }

    /// Takes the work over from `run`. Returns the session for the work, and one that keeps all other commands away.
    async fn take_over(&self) -> Result<(Source, Source)> {
        let (source, guard, started) = (self.connect().await?, self.connect().await?, Instant::now());
        while !guard.try_lock(Lock::Priority).await? {
            ensure!(started.elapsed() < STEP_BACK_MAX, "another cutover or abort is running");
            sleep(POLL_EVERY).await;
        }
        while !source.try_lock(Lock::Work).await? {
            if started.elapsed() > STEP_BACK_MAX {
                source.evict_worker().await?;
            }
            sleep(POLL_EVERY).await;
        }
        Ok((source, guard))
    }

    /// Tells the way out if the step has failed, unless the tables are known to accept writes.
    async fn conclude(&self, idle: &Source, step: Result<()>) -> Result<()> {
        let Err(error) = step else { return Ok(()) };
        let refuse = match timeout(FENCE_CHECK_MAX, fence::is_raised(idle)).await {
            Ok(Ok(false)) => return Err(error),
            Ok(Ok(true)) => "refuse",
            Ok(Err(_)) | Err(_) => "may refuse",
        };
        self.note(&format!(
            "warning: the tables {refuse} writes. Correct the error below, and repeat the command. Or run \
             `borough migrate abort --force`, which lets them accept writes at once, but without the changes that only \
             Borough has"
        ));
        Err(error)
    }

    async fn way_back_problems(&self, source: &Source) -> Result<Vec<String>> {
        if !self.plan.way_back {
            return Ok(Vec::new());
        }
        source.way_back_problems(self.plan.collections.values().map(|mapping| &mapping.table)).await
    }

    /// Fails with the remedies if the server or the role cannot replicate, or cannot keep the way back.
    async fn check_source(&self, source: &Source) -> Result<()> {
        let problems = [source.problems().await?, self.way_back_problems(source).await?].concat();
        ensure!(problems.is_empty(), "{}", problems.join("\n"));
        Ok(())
    }
}
