//! A migration's progress: one document in Borough, written with compare-and-set.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use borough_client::{Error, Etag};
use borough_postgres::migration::plan::Plan;
use borough_postgres::migration::source::Source;
use futures::{TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use super::{CONCURRENCY, Migration};

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    pub stage: Stage,
    /// The source's identity.
    pub database: String,
    /// The history that the slot belongs to. `None` until the slot is known to exist.
    pub history: Option<String>,
    /// Every commit before this time of the source has been followed.
    pub followed_until: Option<f64>,
    /// Some of the rows that could not be stored, with the reasons.
    pub failures: Vec<String>,
    /// Those that a cutover may have created.
    pub subscriptions: Vec<String>,
    /// After the switch, whether the plan's rules are still to be created.
    #[serde(default)]
    pub lacks_rules: bool,
    /// Likewise, its references.
    #[serde(default)]
    pub lacks_references: bool,
    pub collections: BTreeMap<String, Progress>,
    #[serde(skip)]
    pub etag: Option<Etag>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    #[default]
    Moving,
    /// The collections belong to the application, and must never be written again.
    Switched,
    Aborting,
}

#[derive(Debug, Default, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    pub fingerprint: String,
    pub phase: Phase,
    /// Rows read in this phase.
    pub rows: u64,
    /// Rows read in the previous phase.
    pub total: u64,
    /// There are failed rows that only another scan can find.
    pub incomplete: bool,
    /// The indexes that came from the plan. Only these are deleted when they leave it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub indexes: Vec<String>,
}

/// The id and sort key of the last row read.
pub type Cursor = Option<(String, Option<String>)>;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    Copy(Cursor),
    /// Looks for documents without a row, from a page token on.
    Sweep(Option<String>),
    /// Compares each row with its document.
    Verify(Cursor),
    Done,
}

impl Default for Phase {
    fn default() -> Self {
        Self::Copy(None)
    }
}

impl Phase {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Copy(_) => "copying",
            Self::Sweep(_) => "checking keys",
            Self::Verify(_) => "verifying",
            Self::Done => "verified",
        }
    }
}

impl Progress {
    /// Rows read in all phases, roughly.
    pub fn work_done(&self) -> u64 {
        match self.phase {
            Phase::Copy(_) => self.rows,
            Phase::Sweep(_) => self.total + self.rows,
            Phase::Verify(_) | Phase::Done => 2 * self.total + self.rows,
        }
    }

    pub fn is_copying(&self) -> bool {
        matches!(self.phase, Phase::Copy(_))
    }

    /// Makes sure that every row and document is looked at again.
    pub fn restart(&mut self) {
        self.phase = if self.is_copying() { Phase::Copy(None) } else { Phase::Sweep(None) };
        (self.rows, self.incomplete) = (0, false);
    }
}

impl State {
    pub async fn load(migration: &Migration, source: &Source) -> Result<Option<Self>> {
        let name = &migration.plan.name;
        let found = match migration.client.collection::<Self>(Plan::PROGRESS).get(name).await {
            Err(Error::CollectionNotFound(_)) => None,
            found => found?,
        };
        let Some(found) = found else { return Ok(None) };
        ensure!(
            found.database == source.identity().await?,
            "the cluster's migration {name} is from another database; change the plan's name"
        );
        Ok(Some(Self { etag: Some(found.etag), ..found.value }))
    }

    pub async fn load_started(migration: &Migration, source: &Source) -> Result<Self> {
        Self::load(migration, source)
            .await?
            .context("the migration has not started; use `borough migrate run`")
    }

    pub async fn save(&mut self, migration: &Migration) -> Result<()> {
        let put = migration.client.collection::<Self>(Plan::PROGRESS).put(&migration.plan.name, self);
        let put = match &self.etag {
            Some(etag) => put.if_match(etag),
            None => put.if_absent(),
        };
        self.etag = Some(put.await.context("save the progress")?.etag);
        Ok(())
    }

    pub async fn delete_subscriptions(&mut self, migration: &Migration) -> Result<()> {
        stream::iter(std::mem::take(&mut self.subscriptions).into_iter().map(anyhow::Ok))
            .try_for_each_concurrent(CONCURRENCY, |name| async move {
                migration.client.admin().delete_subscription(&name).await?;
                anyhow::Ok(())
            })
            .await
    }
}
