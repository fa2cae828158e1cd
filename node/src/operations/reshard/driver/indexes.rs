//! Gives the targets their indexes: the ready ones at the start, and the others before the finish.
//!
//! `node/state/src/index/inherit.rs` says why builds may end meanwhile.

use std::collections::BTreeSet;
use std::time::Duration;

use borough_placement::catalog::reshard::unconfirmed_deletion;
use borough_placement::operations::reshard::journal::Journal;
use borough_proto::wire::reshard_task::Task;
use borough_proto::wire::{self, IndexState};
use tokio::time::{Instant, sleep, timeout};

use super::{Driver, PAUSED_POLL, Result, Stream};

/// After a pass this short, the sources have had time to complete only indexes that are small enough to be written while
/// they are sealed.
const QUICK_MAX: Duration = Duration::from_secs(1);

impl Driver<'_> {
    /// The indexes that the targets start with, once every shard has confirmed the deletion of the others (I18). A
    /// sealed source confirms nothing, so this is only for the time before the seal.
    pub(super) async fn ready_indexes(&self) -> Result<wire::CreateTarget> {
        let mut maps = self.node.map.watch();
        loop {
            let map = self.node.map.get();
            let deletion = unconfirmed_deletion(map.wire());
            self.report_wait(deletion.clone());
            if deletion.is_none() {
                let ready = map.wire().indexes.iter().filter(|index| index.state() == IndexState::Ready);
                let indexes = ready.filter(|index| index.is_in_shards()).cloned().collect();
                return Ok(wire::CreateTarget { indexes });
            }
            self.check_redundancy()?;
            let _ = timeout(PAUSED_POLL, maps.changed()).await;
        }
    }

    /// Writes the rows of all indexes while the sources still serve, and catches up again.
    pub(super) async fn index_ahead(
        &self,
        streams: &mut [Stream],
        journal: &Journal<'_>,
        indexed: &mut BTreeSet<u32>,
    ) -> Result<()> {
        loop {
            let (map, started) = (self.node.map.get(), Instant::now());
            let lacking =
                self.lacking(map.wire().indexes.iter().filter(|index| index.is_in_shards()), indexed);
            if lacking.is_empty() {
                return Ok(());
            }
            self.write_rows(lacking, Some(journal)).await?;
            self.catch_up(streams, journal).await?;
            if started.elapsed() < QUICK_MAX {
                return Ok(());
            }
        }
    }

    /// Adds the indexes that the `sealed` sources have completed since.
    pub(super) async fn index_rest(
        &self,
        sealed: &[wire::SealedSource],
        indexed: &mut BTreeSet<u32>,
    ) -> Result<()> {
        let map = self.node.map.get();
        let is_used = |index: &&wire::IndexInfo| !map.is_deleted(index.id) || map.is_closing(index.id);
        let lacking = self.lacking(sealed.iter().flat_map(|source| &source.indexes).filter(is_used), indexed);
        if lacking.is_empty() { Ok(()) } else { self.write_rows(lacking, None).await }
    }

    /// Adds `indexes` to `indexed`, and returns those that are new.
    fn lacking<'i>(
        &self,
        indexes: impl Iterator<Item = &'i wire::IndexInfo>,
        indexed: &mut BTreeSet<u32>,
    ) -> Vec<wire::IndexInfo> {
        indexes.filter(|index| self.reshard.inherits_indexes && indexed.insert(index.id)).cloned().collect()
    }

    /// Returns once the targets have built all their indexes. Like the copy, it gives way while the `journal` has room.
    async fn write_rows(
        &self,
        mut indexes: Vec<wire::IndexInfo>,
        journal: Option<&Journal<'_>>,
    ) -> Result<()> {
        loop {
            let started = Instant::now();
            let task = Task::Index(wire::IndexTarget { indexes: std::mem::take(&mut indexes), step: None });
            if self.propose_to(&self.reshard.targets, task).await?.iter().all(|reply| reply.caught_up) {
                return Ok(());
            }
            let Some(journal) = journal else { continue };
            let is_filling = journal.is_filling(&self.node.control.observed.lock());
            if !is_filling {
                self.node.admission.pacer.idle_after(started).await;
            }
            while self.is_paused() {
                self.check_disks()?;
                sleep(PAUSED_POLL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn a_deletion_delays_the_copy_until_it_is_confirmed() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let offer = |unconfirmed| {
            let old = alone.node.map.get();
            let map = wire::ClusterMap { epoch: old.epoch() + 1, unconfirmed, ..old.wire().clone() };
            assert!(alone.node.map.offer(Arc::new(map.try_into().unwrap())));
        };
        let reshard = wire::Reshard::default();
        let driver = Driver { node: &alone.node, reshard: &reshard };
        offer(vec![wire::Unconfirmed { subject: "index id of carts".to_owned(), deleted: 5, epoch: 1 }]);
        let mut waiting = Box::pin(driver.ready_indexes());
        assert!(timeout(Duration::from_secs(5), waiting.as_mut()).await.is_err());
        assert!(alone.node.control.observed.lock().waiting(0, 0).unwrap().contains("index id of carts"));
        offer(Vec::new());
        assert!(waiting.await.is_ok());
        alone.end().await;
    }
}
