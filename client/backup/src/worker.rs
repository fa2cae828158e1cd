//! One backup run: continues the newest chain if it can, and starts a new one otherwise.
//!
//! All state is in the storage and the cluster, so any worker can continue where another stopped.

mod bridge;
mod cut;
mod drain;
mod history;
mod lease;
mod lost;
mod pages;
mod pipeline;
mod reach;
mod restored;
mod wake;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use borough_net::exchange::backup::{BackupClient, BackupError};
use borough_proto::cluster::format::Feature;
use borough_proto::text::age::is_future;
use borough_proto::wire::ChainGap;
use tokio::time::Instant;

use crate::chains::chain::CUTS_MAX;
use crate::chains::retention;
use crate::format::{Damage, Head};
use crate::hinted::hinted;
use crate::storage::is_full;
use crate::{Chain, CutSummary, Event, Observer, Storage, cluster_time_ms, now_ms};
use lease::Lease;
pub use pages::Part;
use pipeline::Pipeline;

const DAY: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone)]
pub struct BackupOptions {
    /// Start a new chain in the first run.
    pub full: bool,
    pub full_every: Duration,
    /// Delete the chains that restore no moment of this period.
    pub keep: Option<Duration>,
    /// How long the cluster keeps recording changes for the next run.
    pub record_for: Duration,
    /// Stop recording after the run.
    pub one_off: bool,
    pub part: Part,
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self {
            full: false,
            full_every: 7 * DAY,
            keep: None,
            record_for: 3 * DAY,
            one_off: false,
            part: Part::ALL,
        }
    }
}

/// Backs up one cluster to one location.
pub struct Worker<'a> {
    client: &'a BackupClient,
    storage: &'a Storage,
    options: BackupOptions,
    observer: Observer<'a>,
    lease: Lease<'a>,
    pipeline: Pipeline<'a>,
    /// Held while changes are stored during a full backup.
    draining: tokio::sync::Mutex<()>,
    /// The last run succeeded.
    succeeded: bool,
    /// When a chain's files are checked again.
    next_check: tokio::sync::Mutex<Instant>,
    /// The last cut that this worker has stored.
    stored: Option<CutSummary>,
    /// The next run is early because of a restore.
    follows_restore: bool,
}

impl<'a> Worker<'a> {
    pub fn new(
        client: &'a BackupClient,
        storage: &'a Storage,
        options: BackupOptions,
        observer: Observer<'a>,
    ) -> Self {
        Self {
            client,
            storage,
            options,
            observer,
            lease: Lease::new(client, storage),
            pipeline: Pipeline::new(storage),
            draining: tokio::sync::Mutex::default(),
            succeeded: false,
            next_check: Instant::now().into(),
            stored: None,
            follows_restore: false,
        }
    }

    /// Stores one cut. Parts other than the first only copy documents, and return `None`.
    pub async fn run(&mut self) -> Result<Option<CutSummary>> {
        ensure!(self.client.map().await?.standby().is_none(), borough_proto::cluster::standby::NO_COPY);
        if !self.options.part.is_first() {
            Box::pin(self.assist()).await?;
            (self.succeeded, self.options.full) = (true, false);
            return Ok(None);
        }
        let mut restoring = self.restoring().await?;
        let result = self.lease.hold(self.observer, Box::pin(self.back_up_making_room())).await;
        self.succeeded = result.is_ok();
        let cut = result?;
        (self.options.full, self.follows_restore) = (false, false);
        self.stored = Some(cut.clone());
        restoring.extend(self.restoring().await?);
        restoring.retain(|name| !cut.collections.contains(name));
        for name in &restoring {
            self.notice(format!(
                "this backup lacks collection {name}, which is being restored; the next backup afterwards includes it"
            ));
        }
        // An old chain may hold the only copy of those collections.
        if let Some(keep) = self.options.keep.filter(|_| restoring.is_empty()) {
            self.prune(keep).await?;
        }
        Ok(Some(cut))
    }

    /// After a run was dropped, lets the next worker start without waiting for the lease to expire.
    pub async fn release(&self) {
        self.lease.release().await;
    }

    /// The collections of unfinished restores, which cuts leave out.
    async fn restoring(&self) -> Result<BTreeSet<String>> {
        let map = self.client.map().await?;
        let closed = map.wire().collections.iter().filter(|info| map.restore_of(info.id).is_some());
        Ok(closed.map(|info| info.name.clone()).collect())
    }

    /// What restores have installed since the last cut of `chain`, if anything.
    async fn gap(&self, chain: &str) -> Result<Option<ChainGap>> {
        let gap = self.client.map().await?.wire().chain_gaps.get(chain).cloned();
        Ok(gap.filter(|gap| !gap.collections.is_empty() || gap.closed_ms.is_some()))
    }

    /// False if the chain has a gap that only a new chain can close, as in a cluster below data format 8.
    async fn can_continue(&self, chain: &Chain) -> Result<bool> {
        let can_close = self.client.map().await?.has(Feature::RestoredPages);
        Ok(can_close || self.gap(&chain.name).await?.is_none())
    }

    async fn check_gap(&self, chain: &Chain) -> Result<()> {
        ensure!(self.can_continue(chain).await?, BackupError::ChainLost);
        Ok(())
    }

    fn notice(&self, text: String) {
        (self.observer)(Event::Notice(text));
    }

    /// Backs up, and if the storage is full, deletes expired chains and tries once more. Old chains are usually deleted
    /// only after a cut is stored, which a full disk would prevent for ever.
    async fn back_up_making_room(&self) -> Result<CutSummary> {
        let (error, keep) = match (Box::pin(self.back_up()).await, self.options.keep) {
            (Err(error), Some(keep)) if is_full(&error) => (error, keep),
            (result, _) => return result,
        };
        if !self.restoring().await?.is_empty() || !self.prune(keep).await? {
            return Err(error);
        }
        Box::pin(self.back_up()).await
    }

    async fn prune(&self, keep: Duration) -> Result<bool> {
        let now_ms = cluster_time_ms(self.client).await?.min(now_ms());
        Box::pin(retention::prune(self.storage, keep, now_ms, self.observer)).await
    }

    async fn back_up(&self) -> Result<CutSummary> {
        if let Some(chain) = self.open_chain().await? {
            match Box::pin(self.continue_chain(chain)).await {
                Err(error) if is_lost(&error) || error.is::<Damage>() => {
                    self.notice(format!("starting a new chain with a full backup: {error}"));
                }
                result => return result,
            }
        }
        let chain = Box::pin(self.start_chain()).await?;
        match Box::pin(self.add_cut(&chain)).await {
            Err(error) if is_lost(&error) => Err(hinted(
                "the cluster dropped changes made during the full backup",
                "run it again; unless a restore ended meanwhile, the writes were faster than this worker, so first \
                 give it more CPU or faster storage, or raise limits.changes-held-bytes-max",
            )),
            result => result,
        }
    }

    async fn newest_chain(&self) -> Result<Option<Chain>> {
        let (newest, map) = (Chain::newest(self.storage).await?, self.client.map().await?);
        let is_damaged = newest.as_ref().is_some_and(|chain| chain.head.is_err());
        let others = if is_damaged { Chain::all(self.storage).await? } else { Vec::new() };
        let mut is_encrypted = false;
        if let Some(head) = others.iter().chain(&newest).rev().find_map(|chain| chain.head.as_ref().ok()) {
            // Otherwise an empty replacement cluster would bury, and with --keep delete, the backup that it needs.
            ensure!(
                head.deleted || head.cluster_id() == map.cluster_id(),
                hinted(
                    format!(
                        "{} holds backups of cluster {}, but this is cluster {}",
                        self.storage,
                        head.cluster_id(),
                        map.cluster_id()
                    ),
                    "give each cluster its own directory or prefix"
                )
            );
            is_encrypted = !head.keys.is_empty();
        }
        if let Some(chain) = newest.as_ref().filter(|_| self.storage.keys.is_empty())
            && (is_encrypted || chain.has_encrypted_files(self.storage).await?)
        {
            return Err(hinted(
                format!("{} holds encrypted backups, but no key was given", self.storage),
                "give the public key with --key-file; unencrypted backups need another location",
            ));
        }
        Ok(newest)
    }

    /// The chain to continue, if any.
    async fn open_chain(&self) -> Result<Option<Chain>> {
        let (newest, map) = (self.newest_chain().await?, self.client.map().await?);
        // A chain from before data format 3 goes on only while there are no subscriptions for it to miss.
        let is_outdated = |head: &Head| {
            (!head.subscriptions && !map.wire().subscriptions.is_empty()) || self.has_other_keys(head)
        };
        match newest.filter(|chain| !chain.head.as_ref().is_ok_and(is_outdated)) {
            Some(chain) if !Box::pin(self.is_closed(&chain)).await? => Ok(Some(chain)),
            _ => Ok(None),
        }
    }

    /// All files of a chain have the same keys, so that any one of them restores it.
    fn has_other_keys(&self, head: &Head) -> bool {
        head.keys != self.storage.keys.fingerprints()
    }

    /// Whether it is time for the next full backup.
    async fn is_closed(&self, chain: &Chain) -> Result<bool> {
        let now_ms = cluster_time_ms(self.client).await?;
        let started_ms = match &chain.head {
            Ok(head) if is_future(head.started_ms, now_ms) => {
                chain.first_believed_ms(self.storage, now_ms).await?
            }
            head => head.as_ref().ok().map(|head| head.started_ms),
        };
        let age = started_ms.map(|started_ms| Duration::from_millis(now_ms.saturating_sub(started_ms)));
        let is_old = age.is_some_and(|age| age >= self.options.full_every);
        let cuts = chain.cuts.end - chain.cuts.start;
        Ok(chain.is_deleted() || (cuts > 0 && (self.options.full || is_old || cuts >= CUTS_MAX)))
    }

    async fn continue_chain(&self, mut chain: Chain) -> Result<CutSummary> {
        let head = chain.head.clone()?;
        head.authenticate(&self.storage.keys, &chain.name)?;
        let map = self.client.map().await?;
        let recorded = &map.wire().backup_chains;
        ensure!(recorded.contains_key(&chain.name), BackupError::ChainLost);
        // An unfinished full backup goes on, because only its cut makes the changes since the previous chain usable.
        if !chain.cuts.is_empty() || head.bridge.is_none() {
            self.check_gap(&chain).await?;
        }
        self.check_files(&chain).await?;
        if chain.cuts.is_empty() {
            self.client.renew_chain(&chain.name, &head.start, self.options.record_for, None).await?;
            self.notice(format!("resuming the full backup of chain {}", chain.name));
            // The worker that started it may have stopped before it ended the previous one.
            let is_open = |old: &Chain| old.name != chain.name && recorded.contains_key(&old.name);
            if let Some(old) = Chain::all(self.storage).await?.into_iter().rfind(is_open) {
                self.end_chain(&old, &mut chain).await?;
            }
        }
        self.add_cut(&chain).await
    }

    /// The check reads every cut, and a bucket charges for each request. So a job repeats it only after a second per cut.
    async fn check_files(&self, chain: &Chain) -> Result<()> {
        let mut next_check = self.next_check.lock().await;
        if !self.succeeded || Instant::now() >= *next_check {
            retention::check_and_clean(self.storage, chain).await?;
            *next_check = Instant::now() + Duration::from_secs(chain.cuts.end - chain.cuts.start);
        }
        Ok(())
    }

    async fn start_chain(&self) -> Result<Chain> {
        let old = self.newest_chain().await?;
        if !self.options.full {
            self.refuse_vanished().await?;
        }
        if old.as_ref().is_some_and(|old| old.head.as_ref().is_ok_and(|head| self.has_other_keys(head))) {
            let keys = self.storage.keys.fingerprints().join(" and ");
            self.notice(format!("starting a new chain with a full backup, encrypted to key {keys}"));
        }
        let first = old.as_ref().map_or(1, Chain::next_first);
        let name = Chain::new_name(first);
        let head = self.start_recording(&name).await;
        if head.is_err() {
            // If this fails too, the chain expires.
            drop(self.client.end_chain(&name).await);
        }
        let mut chain = Chain { name, cuts: first..first, head: Ok(head?) };
        if let Some(old) = old {
            self.end_chain(&old, &mut chain).await?;
        }
        Ok(chain)
    }

    /// Fails if the location lacks the last cut that was stored there. New backups would probably fill the disk below
    /// a mount point, and be hidden once the right disk is back.
    async fn refuse_vanished(&self) -> Result<()> {
        let last = match self.client.last_cut_in(&self.storage.fingerprint()).await? {
            // Below data format 8, the cluster does not remember.
            0 => self.stored.as_ref().map_or(0, |stored| stored.cut),
            last => last,
        };
        // A run that was writing when the disk went away has left a chain without cuts.
        let found = Chain::all(self.storage).await?.iter().filter_map(Chain::last).max();
        ensure!(
            found.unwrap_or(0) >= last,
            hinted(
                format!("backups have vanished from {}, where backup {last} was stored", self.storage),
                "check the location, and that its disk is mounted; to start afresh there, run the backup once with --full"
            )
        );
        Ok(())
    }

    async fn end_chain(&self, old: &Chain, new: &mut Chain) -> Result<()> {
        if let Err(error) = Box::pin(self.add_bridge(old, new)).await {
            self.notice(format!("the times since the last backup cannot be restored, and a standby will have to load the new chain in full: {error}"));
        }
        self.client.end_chain(&old.name).await?;
        if old.cuts.is_empty() && old.head.is_ok() {
            retention::delete(self.storage, &old.name).await?;
        }
        Ok(())
    }

    async fn start_recording(&self, chain: &str) -> Result<Head> {
        let map = self.client.map().await?;
        let start = self.client.start_chain(chain, self.options.record_for).await?;
        let ranges = map.shards().iter().map(|shard| (shard.first, shard.last)).collect();
        let mut head = Head {
            started_ms: cluster_time_ms(self.client).await?,
            start,
            ranges,
            subscriptions: true,
            ..Head::new(map.cluster_id(), self.storage.keys.fingerprints())
        };
        self.write_head(chain, &mut head).await?;
        Ok(head)
    }
}

fn is_lost(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(BackupError::ChainLost))
}
