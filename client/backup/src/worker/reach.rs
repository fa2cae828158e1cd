//! The incremental backup that a restore takes for a moment after the last cut. It never starts a chain, and it leaves the
//! recording as the backup job has set it.

use anyhow::{Result, anyhow, ensure};
use borough_proto::http_api::format_time;

use super::{Worker, is_lost, lease};
use crate::Chain;
use crate::format::Cut;
use crate::hinted::{has_hint, hinted};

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

    /// The newest chain and its last cut, if that is before `time_ms`. Fails if the chain cannot be continued.
    async fn chain_short_of(&self, time_ms: u64) -> Result<Option<(Chain, Cut)>> {
        let mut chains = Chain::list(self.storage).await?;
        // A full backup that has begun has taken the next cut's number.
        let is_followed = chains.last().is_some_and(|chain| chain.cuts.is_empty());
        chains.retain(|chain| !chain.cuts.is_empty());
        let Some(chain) = chains.pop() else { return Ok(None) };
        let (last, _) = chain.cut(self.storage, chain.cuts.end - 1).await?;
        if last.time_ms >= time_ms {
            return Ok(None);
        }
        let is_recorded = self.client.map().await?.wire().backup_chains.contains_key(&chain.name);
        ensure!(is_recorded && !is_followed, lost(&last));
        Ok(Some((chain, last)))
    }

    async fn extend(&self, time_ms: u64) -> Result<()> {
        let Some((chain, last)) = self.chain_short_of(time_ms).await? else { return Ok(()) };
        let head = chain.head.clone()?;
        ensure!(
            !self.has_other_keys(&head),
            hinted(
                "that time is after the last cut, and an incremental backup needs exactly the keys of its chain",
                "give those with --key-file, or wait for the backup job's next cut"
            )
        );
        head.authenticate(&self.storage.keys, &chain.name)?;
        match Box::pin(self.store_cut(&chain)).await {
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
