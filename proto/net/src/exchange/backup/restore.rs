//! The calls of a restore, in the order of their use.

use std::collections::BTreeMap;
use std::time::Duration;

use borough_proto::cluster::format::Feature;
use borough_proto::wire::backup_change::Action;
use borough_proto::wire::backup_request::Call;
use borough_proto::wire::catalog_command::Change;
use borough_proto::{NodeId, wire};
use futures::future::join_all;

use super::{BackupClient, BackupError};

/// How long the end of a restore waits for a node to hear of it.
const ANNOUNCE_MAX: Duration = Duration::from_secs(2);

impl BackupClient {
    /// Whether a collection has an unexpired document.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn has_documents(&self, collection: u32) -> Result<bool, BackupError> {
        let probe = wire::ReadPage { probe: Some(collection), ..Default::default() };
        Ok(self.records(0..=u64::MAX, Call::Page(probe)).next_batch().await?.is_some())
    }

    /// Starts the next split that `bytes` of new documents need, and returns its operation. `None` if the shards are
    /// enough, or if the operator chooses their number.
    ///
    /// # Errors
    /// [`BackupError::Refused`] if the split cannot start now.
    pub async fn split_for(&self, bytes: u64) -> Result<Option<u64>, BackupError> {
        let reply = self.call(None, Call::SplitFor(bytes)).await?.catalog.unwrap_or_default();
        if !reply.refused.is_empty() {
            return Err(BackupError::Refused(reply.refused));
        }
        self.map_at(reply.epoch).await?;
        Ok(Some(reply.operation).filter(|&operation| operation != 0))
    }

    /// Creates the collections, closed to other callers, or returns the unfinished restore with this name.
    /// The result has their ids in the same order.
    ///
    /// # Errors
    /// [`BackupError::Refused`] if a name belongs to a collection that is not in `replaces`, or to a subscription of
    /// another collection.
    pub async fn begin_restore(
        &self,
        name: &str,
        begin: wire::BeginRestore,
    ) -> Result<wire::Restore, BackupError> {
        let map = self.change(name, Duration::ZERO, Action::BeginRestore(begin)).await?;
        let restore = map.wire().restores.iter().find(|restore| restore.name == name).cloned();
        restore.ok_or_else(|| BackupError::Refused("the restore was ended by another command".to_owned()))
    }

    /// Begins a standby's next round, unless the map shows afterwards that somebody else was first.
    ///
    /// # Errors
    /// [`BackupError::Refused`] if the cluster cannot become a standby.
    pub async fn begin_round(&self, begin: wire::BeginRound) -> Result<(), BackupError> {
        self.change("standby", Duration::ZERO, Action::BeginRound(begin)).await.map(drop)
    }

    /// Moves a standby to the next `phase`, if it is still in this round.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn advance_standby(&self, round: u64, phase: wire::standby::Phase) -> Result<(), BackupError> {
        let advance = wire::AdvanceStandby { round, phase: phase.into() };
        self.change("standby", Duration::ZERO, Action::AdvanceStandby(advance)).await.map(drop)
    }

    /// Begins the promotion of a standby, if it is still installing this round.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn force_promotion(&self, round: u64) -> Result<(), BackupError> {
        self.change("standby", Duration::ZERO, Action::ForcePromotion(round)).await.map(drop)
    }

    /// Creates the indexes that a forced promotion lacks. Call [`Self::raise`] first.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn build_standby_indexes(&self) -> Result<(), BackupError> {
        self.change("standby", Duration::ZERO, Action::BuildIndexes(true)).await.map(drop)
    }

    /// How far each shard has built an index.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn index_progress(&self, index: u32) -> Result<Vec<wire::IndexProgress>, BackupError> {
        let (map, mut all) = (self.map().await?, Vec::new());
        for shard in map.shards() {
            let reply = self.call(Some((shard.first, shard.last)), Call::IndexProgress(index)).await?;
            all.push(reply.index_progress.unwrap_or_default());
        }
        Ok(all)
    }

    /// The step of a slice at which to continue: all earlier ones are installed. 0 at first, and
    /// [`FILL_ENDED`](super::FILL_ENDED) once `raise` has begun.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn progress(&self, restore: u64, slice: u64) -> Result<u64, BackupError> {
        let ask = wire::Install { fill: restore, slice, ..Default::default() };
        let steps = self.call_shards(|_| Some(Call::Progress(ask.clone()))).await?;
        Ok(steps.into_iter().map(|(_, step)| step).max().unwrap_or(0))
    }

    /// Installs records in their shards. A slice's steps start above 0, grow, and are sent one at a time. A repeated
    /// step must have the same records. A document's page must be installed before its changes.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn install(&self, mut batch: wire::Install) -> Result<(), BackupError> {
        let (map, mut by_shard) = (self.map().await?, BTreeMap::<u32, Vec<_>>::new());
        for record in std::mem::take(&mut batch.records) {
            let (first, last) = record.hashes().into_inner();
            let from = map.shards().iter().skip(map.position_of_hash(first).unwrap_or(0));
            for shard in from.take_while(|shard| shard.first <= last) {
                by_shard.entry(shard.id).or_default().push(record.clone());
            }
        }
        let install = |records| Call::Install(wire::Install { records, ..batch.clone() });
        self.call_shards(|shard| by_shard.remove(&shard.id).map(install)).await.map(drop)
    }

    /// Ends the installation. New versions will be above `floor`, and the shards' time reaches `time_ms`
    /// unless that is in the future.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn raise(&self, restore: u64, floor: u64, time_ms: u64) -> Result<(), BackupError> {
        let undoes_keys =
            self.map().await?.wire().restores.iter().any(|own| own.id == restore && own.undoes_keys);
        let raise = wire::Raise { fill: restore, floor, time_ms, undoes_keys };
        self.call_shards(|_| Some(Call::Raise(raise))).await.map(drop)
    }

    /// Starts building an index unless it exists. The map shows when it is ready.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn create_index(&self, index: wire::IndexInfo) -> Result<(), BackupError> {
        self.change_catalog(Call::CreateIndex(index)).await.map(drop)
    }

    /// [`Self::set_changes`] for each of `feeds`, and [`Self::create_index`] for each of `indexes`, in few changes of the
    /// catalog if the data format allows that.
    ///
    /// # Errors
    /// [`BackupError::Refused`] names the first index or reference that the catalog refuses.
    pub async fn define(
        &self,
        feeds: &[(u32, wire::Images)],
        indexes: &[wire::IndexInfo],
    ) -> Result<(), BackupError> {
        let (map, mut done) = (self.map().await?, 0);
        if map.has(Feature::CatalogBatches) {
            let set = |&(collection, images): &(u32, wire::Images)| {
                Change::SetChanges(wire::SetChanges { collection, images: Some(images.into()) })
            };
            let create = |index: &wire::IndexInfo| {
                Change::Index(wire::IndexChange { index: Some(index.clone()), ..Default::default() })
            };
            let batches = wire::CatalogBatch::all_of(feeds.iter().map(set).chain(indexes.iter().map(create)));
            for batch in batches {
                let reply = self.call(None, Call::Definitions(batch)).await?.catalog.unwrap_or_default();
                self.map_at(reply.epoch).await?;
                done += reply.accepted as usize;
                if !reply.refused.is_empty() {
                    break;
                }
            }
        }
        // After a refusal, the first of these meets it again.
        for &(collection, images) in feeds.iter().skip(done) {
            self.set_changes(collection, images).await?;
        }
        for index in indexes.iter().skip(done.saturating_sub(feeds.len())) {
            self.create_index(index.clone()).await.map_err(|error| match error {
                BackupError::Refused(why) => {
                    BackupError::Refused(format!("cannot create {}: {why}", index.label(map.wire())))
                }
                other => other,
            })?;
        }
        Ok(())
    }

    /// Turns a collection's change feed on.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn set_changes(&self, collection: u32, images: wire::Images) -> Result<(), BackupError> {
        let set = wire::SetChanges { collection, images: Some(images.into()) };
        self.change_catalog(Call::SetChanges(set)).await.map(drop)
    }

    /// Opens the collections. This ends the cluster's backup chains, which lack the restored documents.
    /// `is_copy` marks a restore under another name, which ends none.
    ///
    /// # Errors
    /// [`BackupError`].
    pub async fn finish_restore(&self, restore: u64, is_copy: bool) -> Result<(), BackupError> {
        let change = wire::BackupChange {
            is_copy,
            action: Some(Action::FinishRestore(restore)),
            ..Default::default()
        };
        let map = self.change_catalog(Call::Catalog(change)).await?;
        let request = wire::BackupRequest { epoch: map.epoch(), ..Default::default() };
        let calls: Vec<_> =
            map.nodes().iter().map(|node| self.send(NodeId(node.id), request.clone())).collect();
        // A node that is down learns it when it returns.
        drop(tokio::time::timeout(ANNOUNCE_MAX, join_all(calls)).await);
        Ok(())
    }
}
