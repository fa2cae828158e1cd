//! Takes the incremental backups that a restore needs.
//!
//! A restore needs one to reach a moment after the last cut ([`Worker::reach`]), to save the state that it is about
//! to overwrite ([`Worker::cover`]), or to save its result ([`Worker::back_up_restored`]). These backups never start a
//! chain, and leave the recording of changes as the backup job has set it.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use borough_proto::rest::http_api::format_time;

use super::{Worker, is_lost, lease};
use crate::chains::plan::refuse_closed;
use crate::format::Cut;
use crate::hinted::{has_hint, hinted};
use crate::{Chain, cluster_time_ms, without_hint};

/// A shard's clock may be this far behind that of the node which tells the time.
const CLOCK_MARGIN: Duration = Duration::from_millis(250);
const LEFT_OUT: &str = "the chain leaves out a restored collection";

impl Worker<'_> {
    /// Returns once the backups have a cut at or after `time_ms`. With `needs_all`, it takes none that lacks the
    /// collections of an earlier restore.
    pub(crate) async fn reach(&self, time_ms: u64, needs_all: bool) -> Result<()> {
        // The last cut is checked before each wait for the lease. A backup job may hold that for hours, and may store
        // the needed cut meanwhile.
        while let Some((chain, _)) = self.chain_short_of(time_ms).await? {
            if needs_all {
                refuse_closed(self.gap(&chain.name).await?.and_then(|gap| gap.closed_ms), time_ms)?;
            }
            match self.lease.hold(self.observer, Box::pin(self.extend(time_ms))).await {
                Err(error) if has_hint(&error, lease::BUSY) => {}
                result => return result.map(drop),
            }
        }
        Ok(())
    }

    /// Takes a cut before these live collections are overwritten, because the changes that the cluster holds may be
    /// dropped. Returns the time that restores their present state, and fails if this location cannot do that.
    pub(crate) async fn cover(&self, collections: &[u32]) -> Result<u64> {
        let (chain, last) = self.chain_short_of(u64::MAX).await?.context("there is no finished backup")?;
        // Otherwise a restore in place would first wait for a copy of whole collections.
        let gap = self.gap(&chain.name).await?.unwrap_or_default();
        ensure!(!collections.iter().all(|id| gap.collections.contains(id)), LEFT_OUT);
        // An unfinished full backup, or any that is running, stores the changes itself.
        let taken = if chain.cuts.is_empty() {
            None
        } else {
            match self.lease.impatient().hold(self.observer, Box::pin(self.extend(u64::MAX))).await {
                Err(error) if has_hint(&error, lease::BUSY) => None,
                taken => taken?,
            }
        };
        let time_ms = match &taken {
            Some(cut) => cut.time_ms,
            None => self.time_before_writes().await?,
        };
        let cut = taken.unwrap_or(last);
        ensure!(collections.iter().all(|&id| cut.collections.iter().any(|known| known.id == id)), LEFT_OUT);
        Ok(time_ms)
    }

    /// Takes a cut if the chain lacks some of these live collections because a restore has installed them. Returns whether
    /// it did. Fails if it cannot and they have had writes, which nothing could restore once they are replaced.
    pub(crate) async fn cover_restored(&self, collections: &[u32]) -> Result<bool> {
        let Some(chain) = Chain::newest(self.storage).await? else { return Ok(false) };
        let mut lacking = self.gap(&chain.name).await?.unwrap_or_default().collections;
        // An unfinished full backup has taken over the gap of the previous chain.
        lacking.extend(chain.head.iter().flat_map(|head| &head.gap).flat_map(|gap| &gap.collections));
        lacking.retain(|id| collections.contains(id));
        if lacking.is_empty() || !self.client.map().await?.wire().backup_chains.contains_key(&chain.name) {
            return Ok(false);
        }
        let save = || Box::pin(self.extend_with_restored());
        let mut saved = self.lease.impatient().hold(self.observer, save()).await;
        if saved.is_err() && !Box::pin(self.has_writes(&chain, &lacking)).await.unwrap_or(true) {
            return Ok(false);
        }
        if saved.as_ref().is_err_and(|error| has_hint(error, lease::BUSY)) {
            saved = self.lease.hold(self.observer, save()).await;
        }
        saved.map(|()| true).map_err(|error| {
            anyhow!(
                "a collection to replace is in no backup since it was restored, so its writes would be lost for good, and \
                 backing it up failed: {}; nothing was changed\nhint: let `borough backup run` finish first, or delete the collection",
                without_hint(&error)
            )
        })
    }

    /// Whether any of these collections has changed since the chain's last cut.
    async fn has_writes(&self, chain: &Chain, collections: &[u32]) -> Result<bool> {
        let (last, _) = chain.cut(self.storage, chain.last().context("the chain has no backup")?).await?;
        let now = Box::pin(self.client.positions()).await?;
        let mut held = self.client.changes(&chain.name, 0..=u64::MAX, &last.positions, &now);
        while let Some(batch) = Box::pin(held.next_batch()).await? {
            if batch.iter().any(|record| collections.contains(&record.collection)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Takes a cut that has all restored collections. The caller must hold the lease.
    async fn extend_with_restored(&self) -> Result<()> {
        let chain = Chain::newest(self.storage).await?.context("there is no backup")?;
        ensure!(
            self.can_continue(&chain).await?,
            "until `borough cluster upgrade`, that takes a full backup"
        );
        Box::pin(self.extend(u64::MAX)).await.map(drop)
    }

    /// Takes a cut with the collections that restores have installed, if this location's chain lacks any. It leaves them to
    /// a backup that is running, and fails where only a full backup would do.
    pub async fn back_up_restored(&self) -> Result<()> {
        let Some(chain) = Chain::newest(self.storage).await? else { return Ok(()) };
        let work = async {
            if self.gap(&chain.name).await?.is_some() {
                Box::pin(self.extend_with_restored()).await?;
            }
            anyhow::Ok(())
        };
        if self.gap(&chain.name).await?.is_none() {
            return Ok(());
        }
        match self.lease.impatient().hold(self.observer, Box::pin(work)).await {
            Err(error) if has_hint(&error, lease::BUSY) => Ok(()),
            result => result,
        }
    }

    /// Returns the present time, once every shard would give a new write a later one.
    async fn time_before_writes(&self) -> Result<u64> {
        let time_ms = cluster_time_ms(self.client).await?;
        tokio::time::sleep(CLOCK_MARGIN).await;
        Ok(time_ms)
    }

    /// Returns the newest chain and the last cut if that cut is before `time_ms`, and otherwise `None`. Fails if the
    /// cluster lacks the changes since that cut.
    async fn chain_short_of(&self, time_ms: u64) -> Result<Option<(Chain, Cut)>> {
        let chains = Chain::list(self.storage).await?;
        let finished = chains.iter().rfind(|chain| !chain.cuts.is_empty());
        let Some((finished, newest)) = finished.zip(chains.last()) else { return Ok(None) };
        let (last, _) = finished.cut(self.storage, finished.cuts.end - 1).await?;
        if last.time_ms >= time_ms {
            return Ok(None);
        }
        ensure!(self.client.map().await?.wire().backup_chains.contains_key(&newest.name), lost(&last));
        // A missing private key must be reported before a cut is added.
        Ok(Some((newest.clone(), self.storage.unseal(last).await?)))
    }

    /// Takes a cut and returns it, unless the backups already reach `time_ms`. The caller must hold the lease.
    async fn extend(&self, time_ms: u64) -> Result<Option<Cut>> {
        let Some((chain, last)) = self.chain_short_of(time_ms).await? else { return Ok(None) };
        ensure!(
            !chain.cuts.is_empty(),
            hinted(
                "the changes since the last finished backup are in an unfinished full backup",
                "finish it with `borough backup run`"
            )
        );
        let head = chain.head.clone()?;
        // A restore may also have the keys of older chains.
        let storage = self.storage.encrypting_to(&head.keys).ok_or_else(|| {
            hinted(
                "that time is after the last backup, and an incremental one needs all the keys of its chain",
                "give those with --key-file, or wait for the job's next backup",
            )
        })?;
        head.authenticate(&storage.keys, &chain.name)?;
        let worker = Box::new(Worker {
            lease: self.lease.impatient(),
            ..Worker::new(self.client, &storage, self.options.clone(), self.observer)
        });
        match Box::pin(worker.store_cut(&chain, true)).await {
            Err(error) if is_lost(&error) => Err(lost(&last)),
            stored => stored.map(|(cut, _)| Some(cut)),
        }
    }
}

fn lost(last: &Cut) -> anyhow::Error {
    let (number, time) = (last.number, format_time(last.time_ms));
    anyhow!(
        "this cluster does not have the changes since backup {number} of {time}; nothing was changed\nhint: restore that \
         backup with --cut {number}"
    )
}
