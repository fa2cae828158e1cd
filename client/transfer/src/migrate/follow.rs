//! `borough migrate run`: works whenever the lock is free, through outages of either side, until the migration ends.

use std::time::Duration;

use anyhow::Result;
use borough_client::Error;
use borough_postgres::errors::without_values;
use borough_postgres::migration::slot;
use borough_postgres::migration::source::{Lock, Source, is_database_error};
use tokio::time::sleep;

use super::state::{Stage, State};
use super::worker::Worker;
use super::{Migration, POLL_EVERY, rules};

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A statement can fail because it met a schema change. This many failures in a row have another cause.
const DATABASE_ERRORS_MAX: u32 = 5;
/// Keeps the lag bounded where polling is slow.
const REST_MAX: Duration = Duration::from_secs(2);

struct Run<'a> {
    migration: &'a Migration,
    /// Whether the migration is known to have existed.
    started: bool,
    database_errors: u32,
    last_note: String,
}

pub async fn run(migration: &Migration) -> Result<()> {
    let mut source = migration.connect().await?;
    source.warning().await?.iter().for_each(|warning| migration.note(&format!("warning: {warning}")));
    let started = State::load(migration, &source).await?.is_some();
    let mut run = Run { migration, started, database_errors: 0, last_note: String::new() };
    loop {
        match Box::pin(run.session(source)).await {
            Ok(Some(end)) => {
                migration.note(end);
                return Ok(());
            }
            Ok(None) => {}
            Err(error) if run.may_pass(&error) => run.note(&format!("retrying: {:#}", without_values(error))),
            Err(error) => {
                if run.started {
                    migration.note("stopping; the slot retains WAL until you run this again or abort");
                }
                return Err(without_values(error));
            }
        }
        source = loop {
            sleep(RETRY_PAUSE).await;
            match migration.connect().await {
                Ok(source) => break source,
                Err(error) => run.note(&format!("retrying: {error:#}")),
            }
        };
    }
}

impl Run<'_> {
    /// Says how the migration has ended, or `None` after stepping back for another command.
    async fn session(&mut self, source: Source) -> Result<Option<&'static str>> {
        while self.started && source.is_standby().await? {
            self.note("waiting for the standby to be promoted");
            sleep(RETRY_PAUSE).await;
        }
        while source.is_held_by_another(Lock::Priority).await? || !source.try_lock(Lock::Work).await? {
            self.note("waiting while another command works on this migration");
            self.started = self.started || State::load(self.migration, &source).await?.is_some();
            sleep(POLL_EVERY).await;
        }
        let state = State::load(self.migration, &source).await?;
        match state.as_ref().map(|state| state.stage) {
            Some(Stage::Switched) => {
                slot::remove(&source).await?;
                Box::pin(rules::create(self.migration, &source)).await?;
                return Ok(Some("the cutover is complete"));
            }
            None if self.started => return Ok(Some("the migration was aborted")),
            None | Some(Stage::Moving | Stage::Aborting) => {}
        }
        let mut worker = Box::pin(Worker::open(self.migration, &source, state)).await?;
        worker.save().await?;
        self.started = true;
        Box::pin(worker.refresh()).await?;
        while !source.is_held_by_another(Lock::Priority).await? {
            worker.round().await?;
            self.database_errors = 0;
            if !worker.is_scanning() {
                self.note("following changes; `borough migrate status` says when it is safe to switch");
                sleep(worker.rest.clamp(POLL_EVERY, REST_MAX)).await;
            }
        }
        Ok(None)
    }

    fn may_pass(&mut self, error: &anyhow::Error) -> bool {
        if is_database_error(error) {
            self.database_errors += 1;
            return self.database_errors < DATABASE_ERRORS_MAX;
        }
        // A repeated save of the progress fails its precondition, and a new collection takes a moment to be known.
        error.chain().filter_map(|cause| cause.downcast_ref::<Error>()).any(|error| {
            error.is_retryable()
                || matches!(
                    error,
                    Error::PreconditionFailed { .. }
                        | Error::AlreadyExists { .. }
                        | Error::CollectionNotFound(_)
                )
        })
    }

    fn note(&mut self, text: &str) {
        if self.last_note != text {
            self.migration.note(text);
            text.clone_into(&mut self.last_note);
        }
    }
}
