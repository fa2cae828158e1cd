//! Tells a backup job when it must not wait for its next scheduled run.

use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use super::Worker;
use crate::Chain;
use crate::chains::chain::cut_file;

const POLL_EVERY: Duration = Duration::from_secs(1);
/// A bucket charges for each request.
const POLLS_PER_FILE_CHECK: u32 = 10;

impl Worker<'_> {
    /// Returns when waiting would leave a gap in the backups, or hide one: a restore has ended, the held changes are half
    /// full or no longer recorded, or the last cut is gone. After a failed run, it never returns.
    pub async fn wait_until_needed(&mut self) {
        let Some(stored) = self.stored.as_ref().filter(|_| self.succeeded) else {
            return std::future::pending().await;
        };
        let (mut chain, file) = (stored.chain.clone(), cut_file(&stored.chain, stored.cut));
        // The shards take this long to report that the last run has made room.
        sleep(POLL_EVERY).await;
        for polls in (1..=POLLS_PER_FILE_CHECK).cycle() {
            sleep(POLL_EVERY).await;
            let is_gone =
                polls == POLLS_PER_FILE_CHECK && !matches!(self.storage.size(&file).await, Ok(Some(_)));
            // If the cluster stays out of reach, the scheduled run reports that.
            if is_gone || self.is_needed(&mut chain).await.unwrap_or(false) {
                break;
            }
        }
        self.follows_restore = self.gap(&chain).await.is_ok_and(|gap| gap.is_some());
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
