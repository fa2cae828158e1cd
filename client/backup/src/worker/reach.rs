//! The incremental backups that a restore takes. They never start a chain, and leave the recording as the backup job has
//! set it.

use anyhow::{Result, anyhow, ensure};
use borough_proto::http_api::format_time;

use super::{Worker, is_lost, lease};
use crate::format::Cut;
use crate::hinted::{has_hint, hinted};
use crate::plan::refuse_closed;
use crate::{Chain, Event, without_hint};

impl Worker<'_> {
    /// Returns once the backups have a cut at or after `time_ms`.
    pub(crate) async fn reach(&self, time_ms: u64) -> Result<()> {
        // Also before taking the lease, which a backup job may hold for hours.
        while self.chain_short_of(time_ms).await?.is_some() {
            match self.lease.hold(self.observer, Box::pin(self.extend(time_ms))).await {
                Err(error) if has_hint(&error, lease::BUSY) => {}
                result => return result,
            }
        }
        Ok(())
    }

    /// For a cluster whose data format lets a restore end all chains. A restore is urgent, so a failure only warns.
    pub(crate) async fn save_changes(&self) -> Result<()> {
        let own = Chain::newest(self.storage).await?.map(|chain| chain.name);
        for name in self.client.map().await?.wire().backup_chains.keys() {
            let saved = if own.as_ref() == Some(name) {
                self.lease.hold(self.observer, Box::pin(self.extend(u64::MAX))).await
            } else {
                Err(anyhow!("it is not in {}", self.storage))
            };
            if let Err(error) = saved {
                (self.observer)(Event::Warning(format!(
                    "this restore ends chain {name}, and cannot save its latest changes there: {}; after `borough cluster \
                     upgrade`, chains outlive a restore",
                    without_hint(&error)
                )));
            }
        }
        Ok(())
    }

    /// The newest chain, and the last cut if that is before `time_ms`. Fails if the cluster lacks the changes since.
    async fn chain_short_of(&self, time_ms: u64) -> Result<Option<(Chain, Cut)>> {
        let chains = Chain::list(self.storage).await?;
        let finished = chains.iter().rfind(|chain| !chain.cuts.is_empty());
        let Some((finished, newest)) = finished.zip(chains.last()) else { return Ok(None) };
        let (last, _) = finished.cut(self.storage, finished.cuts.end - 1).await?;
        if last.time_ms >= time_ms {
            return Ok(None);
        }
        ensure!(self.client.map().await?.wire().backup_chains.contains_key(&newest.name), lost(&last));
        refuse_closed(self.closed_ms(newest).await?, time_ms)?;
        // A missing private key must be reported before a cut is added.
        Ok(Some((newest.clone(), self.storage.unseal(last).await?)))
    }

    async fn extend(&self, time_ms: u64) -> Result<()> {
        let Some((chain, last)) = self.chain_short_of(time_ms).await? else { return Ok(()) };
        ensure!(
            !chain.cuts.is_empty(),
            hinted(
                "the changes since the last cut are in an unfinished full backup",
                "finish it with `borough backup run`"
            )
        );
        let head = chain.head.clone()?;
        ensure!(
            !self.has_other_keys(&head),
            hinted(
                "that time is after the last cut, and an incremental backup needs exactly the keys of its chain",
                "give those with --key-file, or wait for the backup job's next cut"
            )
        );
        head.authenticate(&self.storage.keys, &chain.name)?;
        match Box::pin(self.store_cut(&chain, true)).await {
            Err(error) if is_lost(&error) => Err(lost(&last)),
            stored => stored.map(drop),
        }
    }
}

fn lost(last: &Cut) -> anyhow::Error {
    let (number, time) = (last.number, format_time(last.time_ms));
    anyhow!(
        "this cluster does not have the changes since cut {number} of {time}; nothing was changed\nhint: restore that \
         cut with --cut {number}"
    )
}
