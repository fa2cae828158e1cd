//! Stores what lies between two chains, so that a new full backup discards no history and makes no standby reload.
//!
//! A *bridge* usually has only the changes from the last cut of the old chain to the start of the new one. Restored
//! documents leave no change records, so after a restore the new head also notes a [`Gap`]. No standby crosses such a
//! bridge until the restored copies are added to it, and none crosses it if live collections were replaced.

use anyhow::{Result, ensure};

use super::Worker;
use crate::chains::chain::head_file;
use crate::format::{Bridge, Cut, Gap, Head};
use crate::standby::followed_cut;
use crate::{Chain, now_ms};

impl Worker<'_> {
    /// Stores the changes between the last cut of the `old` chain and the start of the `new` one.
    pub(super) async fn add_bridge(&self, old: &Chain, new: &mut Chain) -> Result<()> {
        let (Some(cut), Ok(head)) = (old.last(), &mut new.head) else { return Ok(()) };
        let map = self.client.map().await?;
        if head.bridge.is_some() || !map.wire().backup_chains.contains_key(&old.name) {
            return Ok(());
        }
        let (last, _) = old.cut(self.storage, cut).await?;
        ensure!(last.keys == self.storage.keys.fingerprints(), "the job's keys have changed");
        last.authenticate(&self.storage.keys)?;
        ensure!(last.subscriptions.is_some() == head.subscriptions, "the old chain lacks the subscriptions");
        let span = Cut { after: last.positions.clone(), positions: head.start.clone(), ..last };
        let (stem, mut changes) = (format!("{}/bridge/changes", new.name), Vec::new());
        // No erasure matters here, because the new chain's first cut is taken later.
        let copied = self.copy_changes(&span, &span.after, head, &stem, &mut changes, self.observer).await?;
        if let Some(lacks) = self.gap(&old.name).await? {
            let is_needed = lacks.closed_ms.is_none()
                && followed_cut(self.storage, head.started_ms.min(now_ms())).await?.is_some();
            let followed = is_needed.then(|| old.name.clone());
            head.gap = Some(Gap { collections: lacks.collections, closed_ms: lacks.closed_ms, followed });
        }
        let chain = if head.gap.is_some() { String::new() } else { old.name.clone() };
        (head.bridge, head.bridge_has_times) = (Some(Bridge { chain, cut, changes }), copied.has_times);
        self.write_head(&new.name, head).await
    }

    /// Adds the copies that the previous chain left out. Like any pages, they are made exact by the changes that follow.
    pub(super) async fn complete_bridge(&self, chain: &Chain, head: &mut Head) -> Result<()> {
        let (Some(gap), Some(bridge)) = (&mut head.gap, &mut head.bridge) else { return Ok(()) };
        let Some(followed) = gap.followed.take() else { return Ok(()) };
        let stem = format!("{}/bridge/pages", chain.name);
        self.copy_collections(&gap.collections, false, &stem, &mut bridge.changes).await?;
        bridge.chain = followed;
        self.write_head(&chain.name, head).await
    }

    pub(super) async fn write_head(&self, chain: &str, head: &mut Head) -> Result<()> {
        head.mac = head.expected_mac(&self.storage.keys, chain);
        self.storage.write_json(&head_file(chain), &*head).await
    }
}
