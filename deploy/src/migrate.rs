//! `borough migrate`: moves tables from a running PostgreSQL. `borough_postgres::migration` has that side.
//!
//! One [`worker`] at a time follows the slot, and in between continues a [`scan`] that copies or verifies a table.
//! Changed rows go through [`sync`], and all writes through the [`lease`]. The [`state`] is saved before the slot advances,
//! so any step can be repeated.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use borough_client::Client;
use borough_postgres::connection::Database;
use borough_postgres::migration::plan::Plan;
use borough_postgres::migration::propose::propose;
use borough_postgres::migration::source::{Lock, Source};
use indicatif::ProgressBar;
use tokio::time::sleep;

use crate::cli::{MigrateCommand, MigrationArgs};
use crate::documents::builder;
use crate::exit::{mask_password, print, say};
use crate::import::REQUEST_DEADLINE;

mod abort;
mod cutover;
mod follow;
mod lease;
mod scan;
mod state;
mod status;
mod sync;
mod worker;

const POLL_EVERY: Duration = Duration::from_millis(200);
/// Time for another command to release its lock.
const STEP_BACK_MAX: Duration = Duration::from_secs(5);
/// Requests in flight.
const CONCURRENCY: usize = 32;

/// # Errors
/// When the command fails, or `status` finds that it is not safe to switch.
pub async fn run(command: MigrateCommand) -> Result<()> {
    match command {
        MigrateCommand::Plan { from, name, rows } => {
            let proposal = Box::pin(propose(&Database::parse(from.reveal())?, name, rows)).await?;
            proposal.warnings.iter().for_each(|warning| say(warning));
            print(&proposal.text)
        }
        MigrateCommand::Run(migration) => Box::pin(follow::run(&Migration::load(&migration)?)).await,
        MigrateCommand::Status(migration) => Box::pin(status::run(&Migration::load(&migration)?)).await,
        MigrateCommand::Cutover { migration, no_verify, pause_seconds } => {
            Box::pin(cutover::run(
                &Migration::load(&migration)?,
                !no_verify,
                Duration::from_secs(pause_seconds),
            ))
            .await
        }
        MigrateCommand::Abort { migration, go_back, force } => {
            Box::pin(abort::run(&Migration::load(&migration)?, go_back, force)).await
        }
    }
}

struct Migration {
    plan: Plan,
    database: Database,
    client: Client,
    /// Hidden until a worker starts.
    bar: ProgressBar,
}

impl Migration {
    fn load(args: &MigrationArgs) -> Result<Self> {
        let path = args.plan.to_string_lossy();
        let masked = mask_password(&path);
        ensure!(
            masked == path || args.plan.exists(),
            "cannot read {masked}: expected the file from `borough migrate plan`"
        );
        let plan = Plan::parse(&crate::text::read_file(&args.plan)?)
            .with_context(|| args.plan.display().to_string())?;
        // Without idempotency keys, the client never resends a write that may still be applied.
        let client = builder(&args.target).deadline(REQUEST_DEADLINE).idempotency_keys(false).build()?;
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
