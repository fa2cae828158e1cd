//! Tells a backup job when it must not wait for its next scheduled run.

use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use super::Worker;
use crate::Chain;

const POLL_EVERY: Duration = Duration::from_secs(1);

impl Worker<'_> {
    /// Returns when waiting would leave a gap in the backups: a restore has ended, the held changes are half full, or
    /// the cluster has stopped recording them. After a failed run, it never returns.
    pub async fn wait_until_needed(&mut self) {
        let Some(mut chain) = self.stored.as_ref().filter(|_| self.succeeded).map(|cut| cut.chain.clone())
        else {
            return std::future::pending().await;
        };
        // The shards take this long to report that the last run has made room.
        sleep(POLL_EVERY).await;
        loop {
            sleep(POLL_EVERY).await;
            // If the failure lasts, the scheduled run reports it.
            if self.is_needed(&mut chain).await.unwrap_or(false) {
                self.follows_restore = self.gap(&chain).await.is_ok_and(|gap| gap.is_some());
                return;
            }
        }
    }

    /// Moves on to a newer `chain`, if another worker has started one.
    async fn is_needed(&self, chain: &mut String) -> Result<bool> {
        if !self.client.map().await?.wire().backup_chains.contains_key(chain.as_str()) {
            match Chain::newest(self.storage).await? {
                Some(newest) if newest.name != *chain && newest.cuts.is_empty() => return Ok(false),
                Some(newest) if newest.name != *chain => *chain = newest.name,
                _ => return Ok(true),
            }
        }
        Ok(self.gap(chain).await?.is_some() || self.client.is_half_full(chain).await?)
    }
}
