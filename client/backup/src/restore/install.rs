//! Sends the records of a cut to the shards: pages in parallel slices, then changes in order.
//!
//! Shards remember the last step of each slice, so a resumed restore must form the same batches. Erased data is therefore
//! taken out only after they are formed: the resumed restore may know of more erasures.

mod claims;

use std::collections::{HashMap, HashSet};

use anyhow::Result;
use borough_net::exchange::backup::BackupClient;
use borough_proto::data::positions::Positions;
use borough_proto::wire::{self, CopyRecord};
use borough_proto::{ClusterMap, CollectionId};
use futures::future::try_join_all;
use prost::Message as _;

use crate::chains::plan::Plan;
use crate::erasures::Erasures;
use crate::format::DataFile;
use crate::{Event, Observer, Storage};
pub use claims::Claims;

const PAGE_SLICES: usize = 8;
const BATCH_BYTES: usize = 512 << 10;
const BATCH_RECORDS: usize = 1000;
/// A restore resumes only if these are unchanged.
pub const LAYOUT: [usize; 3] = [PAGE_SLICES, BATCH_BYTES, BATCH_RECORDS];
/// A step is the file's number, followed by this many bits for the batch.
const BATCH_BITS: u32 = 20;

pub struct Installer<'a> {
    pub client: &'a BackupClient,
    pub storage: &'a Storage,
    pub observer: Observer<'a>,
    pub plan: &'a Plan,
    pub restore: u64,
    /// Collection ids in the backup and in the cluster.
    pub ids: HashMap<u32, u32>,
    /// Likewise for subscriptions.
    pub subscription_ids: HashMap<u64, u64>,
    /// The collections that have any, by their id in the backup.
    pub subscribed: HashSet<u32>,
    /// By hash, the time up to which documents had expired at the cut.
    pub shard_times: Positions,
    /// If set, documents get the time to live that they had left at the cut, counted from then.
    pub remaining_from_ms: Option<u64>,
    pub with_keys: bool,
    /// The files that the same restore has installed before this plan.
    pub files_before: u64,
    pub claims: Claims,
    pub erasures: &'a Erasures,
}

impl Installer<'_> {
    pub async fn run(&self) -> Result<()> {
        let plan = self.plan;
        // Neighbouring files belong to one shard, so each slice takes a run of them.
        let runs = plan.pages.chunks(plan.pages.len().div_ceil(PAGE_SLICES).max(1));
        let slices: Vec<_> = runs.zip(1..).map(|(files, slice)| self.install(slice, files)).collect();
        try_join_all(slices).await?;
        self.install(0, &plan.changes).await
    }

    async fn install(&self, slice: u64, files: &[DataFile]) -> Result<()> {
        if files.is_empty() {
            return Ok(());
        }
        let Self { client, storage, observer, .. } = *self;
        let resume_at = client.progress(self.restore, slice).await?;
        for (file, number) in files.iter().zip(self.files_before + 1..) {
            if number >= resume_at >> BATCH_BITS {
                let records = self.plan.read(storage, file).await?;
                let mut claims = Vec::new();
                let documents = batches(records.into_iter().filter_map(|record| {
                    let time_ms = self.shard_times.at(*record.hashes().start());
                    claims.extend(self.claims.of(&record, time_ms));
                    self.translate(record, time_ms)
                }));
                // Claims come last, because a claim whose owner lacks the value may be deleted.
                for (batch, step) in documents.into_iter().chain(batches(claims)).zip(number << BATCH_BITS..)
                {
                    if step >= resume_at {
                        let count = batch.iter().filter(|record| !record.claim).count();
                        Box::pin(self.send(slice, step, batch)).await?;
                        observer(Event::Records(count));
                    }
                }
            }
            observer(Event::Step);
        }
        Ok(())
    }

    async fn send(&self, slice: u64, step: u64, mut records: Vec<CopyRecord>) -> Result<()> {
        let map = self.client.map().await?;
        if !self.erasures.is_empty() {
            records.retain_mut(|record| self.redact(record, &map));
        }
        let mut batch = wire::Install { fill: self.restore, slice, step, records, ..Default::default() };
        if batch.records.iter().any(|record| record.idempotency.is_some()) {
            batch.collection_ids = self.ids.iter().map(|(&old, &new)| (old, new)).collect();
            batch.is_own_backup = self.plan.cluster.as_deref() == Some(map.cluster_id());
        }
        Ok(self.client.install(batch).await?)
    }

    /// Removes erased data from a translated record. Returns whether anything is left to install.
    fn redact(&self, record: &mut CopyRecord, map: &ClusterMap) -> bool {
        if let Some(key) = &mut record.idempotency {
            self.erasures.redact_response(key);
            return true;
        }
        if let Some(change) = &mut record.backlog {
            return self.erasures.redact_event(change);
        }
        let (erasures, id) = (self.erasures, record.id.as_str());
        // A copy also lacks what was erased from an earlier copy of its name.
        let is_erased = erasures.has(id)
            && (self
                .ids
                .iter()
                .any(|(&old, &new)| new == record.collection && erasures.covers_saved(old, id))
                || map
                    .collection_by_id(CollectionId(record.collection))
                    .is_some_and(|own| erasures.covers(&own.name, id)));
        !is_erased
    }

    /// The record as the cluster should hold it, unless it is not part of this restore. `time_ms` is its shard's.
    fn translate(&self, mut record: CopyRecord, time_ms: u64) -> Option<CopyRecord> {
        record.origin = None;
        if record.idempotency.is_some() {
            return self.with_keys.then_some(record);
        }
        if let Some(change) = &mut record.backlog {
            change.events.retain_mut(|event| {
                self.subscription_ids.get(&event.subscription).map(|&id| event.subscription = id).is_some()
            });
            return (!change.events.is_empty()).then_some(record);
        }
        let is_subscribed = self.subscribed.contains(&record.collection);
        record.collection = *self.ids.get(&record.collection)?;
        // What had expired at the cut stays expired: its unique values may belong to another document.
        if record.expires_ms.is_some_and(|at| at <= time_ms) {
            if is_subscribed {
                // It has yet to give its `expired` event. This deadline has passed by any clock.
                return Some(CopyRecord { expires_ms: Some(1), ..record });
            }
            record.removed = true;
            record.body.clear();
        }
        if let Some(from_ms) = self.remaining_from_ms {
            record.expires_ms =
                record.expires_ms.map(|at| at.saturating_add(from_ms).saturating_sub(time_ms));
        }
        Some(record)
    }
}

fn batches(records: impl IntoIterator<Item = CopyRecord>) -> Vec<Vec<CopyRecord>> {
    let (mut batches, mut bytes) = (Vec::<Vec<_>>::new(), 0);
    for record in records {
        let size = record.encoded_len();
        bytes += size;
        match batches.last_mut() {
            Some(batch) if bytes <= BATCH_BYTES && batch.len() < BATCH_RECORDS => batch.push(record),
            _ => {
                batches.push(vec![record]);
                bytes = size;
            }
        }
    }
    batches
}
