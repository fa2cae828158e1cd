//! Refuses units that would grow a partition or a collection past its quota. The limits come with the log entry (I5).
//!
//! A unit is judged as a whole, after its operations have run, so it may delete one document to make room for another.
//! Partitions are exact: expired documents do not count, and a unit waits if its fate depends on a prepared transaction.
//!
//! The first write that needs a partition's size measures it over several entries, and a split or restore
//! makes that necessary again. If the write reaches its deadline first, the next write continues the
//! measurement.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use borough_node_storage::store::StoreError;
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, OpStatus};
use bytes::Bytes;

use super::record::Record;
use super::size::size_of_record;
use crate::apply::refusal::{Refusal, Stop};
use crate::{Apply, View, keys, status};

/// How many expired documents are looked through before a refusal. All replicas must agree on this number.
const UNSWEPT_MAX: usize = 1000;

/// What a unit adds to the partitions and collections that have quotas.
#[derive(Debug, Default)]
pub(crate) struct UnitGrowth {
    /// The sizes, before the unit, of the partitions that it may grow.
    sizes: BTreeMap<Bytes, u64>,
    partitions: BTreeMap<Bytes, Growth>,
    collections: BTreeMap<u32, Growth>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Growth {
    stored: i64,
    /// The growth without expired documents.
    visible: i64,
    /// The last operation that added bytes.
    op: usize,
}

impl<V: View + ?Sized> Apply<'_, V> {
    fn quota_of(&self, collection: u32) -> Option<wire::Quota> {
        self.entry.quotas.iter().find(|quota| quota.collection == collection).copied()
    }

    /// Measures the partitions that `ops` may grow, and says whether that is complete. It runs before the unit, so that
    /// its progress is kept if the unit has to wait.
    pub(crate) fn prepare_quotas(&mut self, ops: &[wire::Op]) -> Result<bool, StoreError> {
        for op in ops {
            let may_grow = matches!(
                op.action,
                Some(Action::Put(_) | Action::Merge(_) | Action::Add(_) | Action::Update(_))
            );
            if !may_grow
                || self.quota_of(op.collection).is_none_or(|quota| quota.max_partition_bytes.is_none())
            {
                continue;
            }
            let partition = keys::partition(op.collection, &op.id, 0).freeze();
            let size = if op.sort.is_some() {
                self.measure_partition(op.collection, &partition)?
            } else {
                Some(size_of_record(&partition, self.stored(&partition)?.as_ref()).unsigned_abs())
            };
            let Some(size) = size else { return Ok(false) };
            self.unit.growth.sizes.insert(partition, size);
        }
        Ok(true)
    }

    /// Adds a change that the current operation makes to the growth of its unit.
    pub(crate) fn note_growth(&mut self, key: &Bytes, old: Option<&Record>, new: Option<&Record>) {
        if self.entry.quotas.is_empty() {
            return;
        }
        let Some(collection) = keys::parse_collection(key) else { return };
        let now_ms = self.header.time_ms;
        let visible =
            |record: Option<&Record>| size_of_record(key, record.filter(|record| record.is_visible(now_ms)));
        let (stored, visible) =
            (size_of_record(key, new) - size_of_record(key, old), visible(new) - visible(old));
        let partition = key.slice_ref(keys::partition_of(key));
        for growth in [
            self.unit.growth.partitions.entry(partition).or_default(),
            self.unit.growth.collections.entry(collection).or_default(),
        ] {
            let op = if visible > 0 { self.unit.op } else { growth.op };
            *growth = Growth { stored: growth.stored + stored, visible: growth.visible + visible, op };
        }
    }

    /// Refuses or blocks the unit if its growth passes a quota.
    pub(crate) fn check_quotas(&mut self) -> Result<(), Stop> {
        let refusal = |why, limit| Err(wire::OpReply { limit, ..status(why) }.into());
        for (partition, growth) in self.unit.growth.partitions.iter().filter(|(_, growth)| growth.visible > 0)
        {
            let quota = keys::parse_collection(partition).and_then(|collection| self.quota_of(collection));
            let limit = quota.and_then(|quota| quota.max_partition_bytes);
            let Some((limit, before)) = limit.zip(self.unit.growth.sizes.get(partition)) else { continue };
            let (mut least, mut most) =
                self.outcomes(partition, before.saturating_add_signed(growth.stored))?;
            if most > limit {
                let expired = self.expired_bytes(partition)?;
                (least, most) = (least.saturating_sub(expired), most.saturating_sub(expired));
            }
            if least > limit {
                self.unit.op = growth.op;
                return refusal(OpStatus::PartitionFull, limit);
            }
            if most > limit {
                return Err(Refusal::Blocked.into());
            }
        }
        for (&id, growth) in self.unit.growth.collections.iter().filter(|(_, growth)| growth.visible > 0) {
            if let Some(wire::Quota { max_bytes: Some(limit), other_bytes, .. }) = self.quota_of(id)
                && self.shard.sizes.of(id).bytes.saturating_add(other_bytes) > limit
            {
                self.unit.op = growth.op;
                return refusal(OpStatus::CollectionFull, limit);
            }
        }
        Ok(())
    }

    /// The least and the most that a partition of `bytes` can have once its prepared transactions are resolved.
    fn outcomes(&self, partition: &[u8], bytes: u64) -> Result<(u64, u64), StoreError> {
        let holders = self.shard.transactions.holders_in(keys::prefixed(partition));
        let writers: BTreeSet<_> =
            holders.into_iter().filter_map(|(txn, writes)| writes.then_some(txn)).collect();
        let (mut least, mut most) = (bytes, bytes);
        for txn in writers {
            let growth = self.prepared_growth(txn, partition)?;
            least = least.saturating_add_signed(growth.min(0));
            most = most.saturating_add_signed(growth.max(0));
        }
        Ok((least, most))
    }

    /// The bytes of a partition's expired documents. Locked ones are left out: a prepared transaction may keep them alive.
    fn expired_bytes(&self, partition: &[u8]) -> Result<u64, StoreError> {
        let mut bytes = 0;
        for entry in
            self.overlay.scan(keys::numbered_until(keys::EXPIRY, self.header.time_ms)).take(UNSWEPT_MAX)
        {
            if let Some((_, key)) = keys::parse_expiry(&entry?.0)
                && key.starts_with(partition)
                && !self.shard.transactions.conflicts(&key, true)
            {
                let expired = self.stored(&key)?.filter(|record| !record.is_visible(self.header.time_ms));
                bytes += size_of_record(&key, expired.as_ref()).unsigned_abs();
            }
        }
        Ok(bytes)
    }
}
