//! Copies the collections that a restore has installed, whose documents leave no change records.
//!
//! From data format 8 on, the next cut of each chain has their pages, and the chain goes on. Like the pages of a full
//! backup, they are read before the cut, and made exact by the changes.

use anyhow::Result;
use borough_proto::wire::{self, CopyRecord};
use futures::{StreamExt as _, stream};

use super::Worker;
use super::cut::fill_files;
use crate::format::{Cut, DataFile};

impl Worker<'_> {
    /// Takes a cut, once `cut` has the pages of all restored collections that its chain lacks. `copied` lists those that
    /// it has.
    pub(super) async fn cut_with_restored(&self, cut: &mut Cut, copied: &mut Vec<u32>) -> Result<wire::Cut> {
        loop {
            let taken = self.client.cut(&cut.chain).await?;
            let lacking = Vec::from_iter(taken.installed.iter().copied().filter(|id| !copied.contains(id)));
            if lacking.is_empty() {
                cut.restores.has_restored = taken.left_out.is_empty() && taken.closed_ms.is_some();
                return Ok(taken);
            }
            // This fetches the current map. By an older one, a node would take the collections for closed, and skip them.
            self.lease.renew().await?;
            // Only a copy is sure to have installed no idempotency records.
            let (stem, with_keys) = (cut.restored_stem(), taken.closed_ms.is_some());
            self.copy_collections(&lacking, with_keys, &stem, &mut cut.pages).await?;
            cut.restores.installed.extend(&lacking);
            copied.extend(lacking);
        }
    }

    /// Stores the documents of `collections` and their subscriptions' events, and adds their files to `files`.
    pub(super) async fn copy_collections(
        &self,
        collections: &[u32],
        with_keys: bool,
        stem: &str,
        files: &mut Vec<DataFile>,
    ) -> Result<()> {
        let map = self.client.map().await?;
        let is_wanted =
            |id| map.subscription_by_id(id).is_some_and(|info| collections.contains(&info.collection));
        let keep = &|record: &mut CopyRecord| match &mut record.backlog {
            Some(change) => {
                change.events.retain(|event| is_wanted(event.subscription));
                !change.events.is_empty()
            }
            None => with_keys || record.idempotency.is_none(),
        };
        let pages =
            self.client.pages(0..=u64::MAX, Vec::new()).with_backlogs(true).of_collections(collections);
        let batches = stream::try_unfold(pages, move |mut pages| async move {
            let Some(mut batch) = pages.next_batch().await? else { return anyhow::Ok(None) };
            batch.retain_mut(keep);
            Ok(Some((batch, pages)))
        });
        self.store_files(fill_files(batches.boxed()), stem, files).await
    }
}
