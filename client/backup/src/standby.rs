//! A warm standby: a restore that stays open, and moves from cut to cut in rounds.
//!
//! The catalog holds the round and its phase, and the shards hold its progress. Each step starts from there, so any
//! process can continue where another has stopped, or work beside it.

mod mark;
mod promote;
mod rounds;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use borough_net::exchange::backup::BackupClient;
use borough_proto::ClusterMap;
use borough_proto::cluster::format;
use borough_proto::data::positions::HashRange;
use borough_proto::rest::http_api::StandbyInfo;
use borough_proto::wire::standby::Phase::{Installed, Installing, Promoting};
use borough_proto::wire::{self, StandbyRound};
use serde::Serialize;
use tokio::time::Instant;

use crate::chains::plan::Plan;
use crate::erasures::Erasures;
use crate::format::{Cut, Damage};
use crate::restore::install::{Claims, Installer};
use crate::restore::wait_for_index;
use crate::verify::check_files;
use crate::{Chain, Event, Observer, Phase, Storage, cluster_time_ms};
use mark::Mark;
pub(crate) use mark::followed_cut;
pub use promote::Promoted;

const MARK_EVERY: Duration = Duration::from_secs(600);
const NO_STANDBY: &str =
    "this cluster is not a standby: it has been promoted, or `borough standby run` has not started on it";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StandbyState {
    /// It is loading a full backup.
    Loading,
    Installing,
    Installed,
    Promoting,
}

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StandbyStatus {
    pub state: StandbyState,
    /// The cut that is installed or being installed.
    pub cut: u64,
    #[serde(rename = "time", serialize_with = "crate::event::rfc3339")]
    pub time_ms: u64,
    /// The age of the last cut that was installed completely, unless it is dated in the future.
    pub lag_seconds: Option<f64>,
    /// In the backup, if that can be read.
    pub newest_cut: Option<u64>,
}

/// The cluster's view of a standby at one moment.
struct View {
    map: Arc<ClusterMap>,
    restore: wire::Restore,
    standby: wire::Standby,
    round: StandbyRound,
}

/// Works on one cluster as the standby of a backup.
pub struct Standby<'a> {
    client: &'a BackupClient,
    observer: Observer<'a>,
    /// The chain that the mark names, and when it was written.
    marked: Option<(String, Instant)>,
    /// The last round that the observer was told of.
    reported: u64,
    /// The collections that it was last told are missing.
    lacking: Vec<String>,
    /// It was last told that a cut has a time in the future.
    is_ahead: bool,
    was_standby: bool,
}

impl<'a> Standby<'a> {
    pub fn new(client: &'a BackupClient, observer: Observer<'a>) -> Self {
        Self {
            client,
            observer,
            marked: None,
            reported: 0,
            lacking: Vec::new(),
            is_ahead: false,
            was_standby: false,
        }
    }

    async fn view(&self) -> Result<Option<View>> {
        let map = self.client.map().await?;
        Ok(map.standby().map(|(restore, standby)| View {
            map: Arc::clone(&map),
            restore: restore.clone(),
            standby: standby.clone(),
            round: standby.round.clone().unwrap_or_default(),
        }))
    }

    /// Fails unless the cluster is a standby or can become one. Returns the time of its last whole cut, if any.
    pub async fn check(&mut self, storage: &Storage) -> Result<Option<u64>> {
        let Some(view) = self.view().await? else { return self.unused_collections().await.map(|_| None) };
        self.was_standby = true;
        rounds::chains(storage, &view.round).await?;
        Ok(Some(view.standby.installed_time_ms).filter(|&time_ms| time_ms > 0))
    }

    /// Without a `storage`, the newest cut is unknown.
    pub async fn status(&self, storage: Option<&Storage>) -> Result<StandbyStatus> {
        let View { map, standby, round, .. } = self.view().await?.context(NO_STANDBY)?;
        let state = match standby.phase() {
            Installing if round.full => StandbyState::Loading,
            Installing => StandbyState::Installing,
            Installed => StandbyState::Installed,
            Promoting => StandbyState::Promoting,
        };
        let info = StandbyInfo::of(map.wire(), cluster_time_ms(self.client).await?);
        let lag_seconds = info.and_then(|info| info.lag_seconds);
        let chains = match storage {
            Some(storage) => rounds::chains(storage, &round).await,
            None => Ok(Vec::new()),
        };
        let chains = chains.inspect_err(|error| (self.observer)(Event::Notice(error.to_string())));
        let newest_cut = chains.ok().and_then(|chains| chains.last()?.last());
        Ok(StandbyStatus { state, cut: round.cut, time_ms: round.time_ms, lag_seconds, newest_cut })
    }

    /// Whether a promotion has begun and not ended.
    pub async fn is_promoting(&self) -> Result<bool> {
        Ok(self.view().await?.is_some_and(|view| view.standby.phase() == Promoting))
    }

    /// Installs the cuts that the backup has now, and makes an empty cluster a standby first. Returns `false` once
    /// a promotion has begun.
    pub async fn follow(&mut self, storage: &Storage) -> Result<bool> {
        let mut chains = None;
        loop {
            let view = self.view().await?;
            if view.as_ref().map_or(self.was_standby, |view| view.standby.phase() == Promoting) {
                return Ok(false);
            }
            let last = view.as_ref().map(|view| view.round.clone()).unwrap_or_default();
            // One listing bounds the work. It is outdated only if another process has gone further.
            let has_last = |chains: &Vec<Chain>| {
                chains.iter().any(|chain| chain.name == last.chain && chain.cuts.contains(&last.cut))
            };
            let chains = match chains.take().filter(has_last) {
                Some(known) => chains.insert(known),
                None => chains.insert(rounds::chains(storage, &last).await?),
            };
            if let Some(view) = &view {
                self.was_standby = true;
                self.mark(storage, &last).await?;
                if view.standby.phase() == Installed && last.number > self.reported {
                    self.reported = last.number;
                    (self.observer)(Event::Installed { cut: last.cut, time_ms: last.time_ms });
                }
            }
            let step = match view.filter(|view| view.standby.phase() == Installing) {
                Some(view) => Box::pin(self.install(storage, chains, &view)).await,
                None => match rounds::next(chains, &last, cluster_time_ms(self.client).await?) {
                    Some(next) => Box::pin(self.begin(storage, chains, &last, next)).await,
                    None => return Ok(true),
                },
            };
            match (step, rounds::reload(chains, &last)) {
                (Err(error), Some(next)) if error.is::<Damage>() && last.number > 0 => {
                    (self.observer)(Event::Notice(error.to_string()));
                    Box::pin(self.begin(storage, chains, &last, next)).await.map_err(with_remedy)?;
                }
                (step, _) => step.map_err(with_remedy)?,
            }
        }
    }

    /// The collections of a cluster that is to become a standby. Fails if it holds anything.
    async fn unused_collections(&self) -> Result<Vec<u32>> {
        const HINT: &str =
            "nothing was changed\nhint: a standby needs an empty cluster of its own; check --router";
        let map = self.client.map().await?;
        ensure!(map.wire().restores.is_empty(), "the cluster has an unfinished restore; {HINT}");
        if let Some(info) = map.wire().subscriptions.first() {
            bail!("the cluster has subscription {}; {HINT}", info.name);
        }
        for info in &map.wire().collections {
            ensure!(
                !self.client.has_documents(info.id).await?,
                "collection {} is not empty; {HINT}",
                info.name
            );
        }
        Ok(map.wire().collections.iter().map(|info| info.id).collect())
    }

    async fn mark(&mut self, storage: &Storage, round: &StandbyRound) -> Result<()> {
        if self.marked.as_ref().is_some_and(|(chain, at)| *chain == round.chain && at.elapsed() < MARK_EVERY)
        {
            return Ok(());
        }
        let file = mark::file(self.client.map().await?.cluster_id());
        if let (Err(error), None) = (storage.write_json(&file, &Mark { cut: round.cut }).await, &self.marked)
        {
            let text =
                format!("without write access, the standby may have to load a new chain in full: {error}");
            (self.observer)(Event::Notice(text));
        }
        self.marked = Some((round.chain.clone(), Instant::now()));
        Ok(())
    }

    /// The verified files of the `next` round, and the id of their cluster.
    async fn verify(
        &self,
        storage: &Storage,
        chains: &[Chain],
        last: &StandbyRound,
        next: &StandbyRound,
    ) -> Result<(Plan, String)> {
        let (plan, primary) = rounds::plan(storage, chains, next).await?;
        ensure!(
            primary != self.client.map().await?.cluster_id(),
            "{storage} holds the backups of this very cluster\nhint: give the standby's address with --router"
        );
        ensure!(
            !next.full || plan.cut.positions.highest(HashRange::ALL) >= last.floor,
            "the newest backup in {storage} is older than the standby's; nothing was changed"
        );
        let observer = if next.full { self.observer } else { &drop };
        check_files(storage, &plan, false, observer).await?.pop().map_or(Ok(()), Err)?;
        Ok((plan, primary))
    }

    /// Begins the `next` round, or a part of it whose files are intact. So damage leaves the installed cut whole, and the
    /// standby gets every cut before it.
    async fn begin(
        &mut self,
        storage: &Storage,
        chains: &[Chain],
        last: &StandbyRound,
        mut next: StandbyRound,
    ) -> Result<()> {
        let (plan, primary) = loop {
            match self.verify(storage, chains, last, &next).await {
                Err(error) if error.is::<Damage>() && next.cut > next.first_cut => {
                    // Every attempt at a full round reads all pages, so there is only one more.
                    next.cut = if next.full { next.first_cut } else { next.first_cut.midpoint(next.cut) };
                }
                verified => break verified?,
            }
        };
        self.wait_for_claims().await?;
        let now_ms = cluster_time_ms(self.client).await?;
        self.report_defects(&plan.cut, now_ms);
        let reloads = next.full && last.number > 0;
        let mut begin = rounds::begin(StandbyRound { primary, ..next }, &plan, now_ms);
        if last.number == 0 {
            match self.unused_collections().await {
                Ok(ids) => begin.replaces = ids,
                // Another process may have been faster.
                Err(error) => return self.view().await?.map(drop).ok_or(error),
            }
        } else if reloads {
            let text = format!(
                "backup {} cannot be continued, so chain {} is loaded in full",
                last.cut, plan.cut.chain
            );
            (self.observer)(Event::Notice(text));
        }
        // A meta leader of release 0.7 would drop the options that it does not know.
        let needed = plan.cut.data_format();
        format::check_definitions(self.client.map().await?.wire(), needed).map_err(anyhow::Error::msg)?;
        Ok(self.client.begin_round(begin).await?)
    }

    /// A build claims values in transactions, which installed records would overtake.
    async fn wait_for_claims(&self) -> Result<()> {
        let Some(View { map, .. }) = self.view().await? else { return Ok(()) };
        for index in map.wire().indexes.iter().filter(|index| index.has_claims()) {
            wait_for_index(self.client, index).await?;
        }
        Ok(())
    }

    async fn install(&self, storage: &Storage, chains: &[Chain], view: &View) -> Result<()> {
        let View { map, restore, standby, round } = view;
        let (plan, _) = rounds::plan(storage, chains, round).await?;
        self.wait_for_claims().await?;
        let ids: HashMap<_, _> =
            standby.collections.iter().copied().zip(restore.collections.clone()).collect();
        let mut indexes = HashMap::<_, Vec<_>>::new();
        for (&old, &id) in &ids {
            for index in map.indexes_of(id).filter(|index| index.has_claims()) {
                indexes.entry(old).or_default().push(index.clone());
            }
        }
        let observer = if round.full { self.observer } else { &drop };
        observer(Event::Phase(Phase::Restore, plan.files().count()));
        // A standby gets the erasures as changes.
        let erasures = &Erasures::default();
        let installer = Installer {
            erasures,
            client: self.client,
            storage,
            observer,
            plan: &plan,
            restore: restore.id,
            ids,
            subscription_ids: standby
                .subscriptions
                .iter()
                .copied()
                .zip(restore.subscriptions.clone())
                .collect(),
            subscribed: plan
                .cut
                .subscriptions
                .iter()
                .flatten()
                .map(|old| old.definition.collection)
                .collect(),
            shard_times: plan.cut.shard_times(round.time_ms),
            remaining_from_ms: None,
            with_keys: true,
            files_before: round.files_before,
            claims: Claims::read(storage, &plan.changes, indexes).await?,
        };
        if let Err(error) = installer.run().await {
            // The nodes refuse the records of a round that another process has finished.
            let is_current =
                |now: View| now.round.number == round.number && now.standby.phase() == Installing;
            return if self.view().await?.is_some_and(is_current) { Err(error) } else { Ok(()) };
        }
        Ok(self.client.advance_standby(round.number, Installed).await?)
    }

    fn report_defects(&mut self, cut: &Cut, now_ms: u64) {
        let warning = cut.time_warning(now_ms);
        let was_ahead = std::mem::replace(&mut self.is_ahead, warning.is_some());
        if let Some(warning) = warning.filter(|_| !was_ahead) {
            (self.observer)(Event::Warning(warning));
        }
        for name in cut.restoring.iter().filter(|name| !self.lacking.contains(name)) {
            (self.observer)(Event::Notice(format!(
                "backup {} lacks collection {name}, because of a restore on the primary; if you promote the standby now, restore the collection from an earlier backup, and create any references to it again",
                cut.number
            )));
        }
        self.lacking.clone_from(&cut.restoring);
    }
}

fn with_remedy(error: anyhow::Error) -> anyhow::Error {
    if !error.is::<Damage>() {
        return error;
    }
    anyhow::anyhow!(
        "{error}\nhint: replace the file from a copy, or start a new chain with `borough backup run --full`; \
         `borough standby promote --installed` needs no files"
    )
}
