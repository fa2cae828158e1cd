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

use borough_proto::wire::{self, OpStatus, op::Action};
use bytes::Bytes;

use super::record::Record;
use super::size::{PARTITIONS_STEP_BYTES, size_of_record};
use crate::store::StoreError;
use crate::{Apply, View, keys, refused_at, status};

/// Expired documents that are looked through before a refusal. All replicas must agree on it.
const UNSWEPT_MAX: usize = 1000;

/// The quotas of the current entry, and what its current unit does to them.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    limits: Vec<wire::Quota>,
    /// What the entry may still read to measure partitions.
    budget: u64,
    /// Stored bytes before the unit, of the partitions that it may grow.
    sizes: BTreeMap<Bytes, u64>,
    partitions: BTreeMap<Bytes, Growth>,
    collections: BTreeMap<u32, Growth>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Growth {
    stored: i64,
    /// The same without expired documents.
    visible: i64,
    /// The last operation that added bytes.
    op: usize,
}

impl Quotas {
    pub fn begin_entry(&mut self, limits: &[wire::Quota]) {
        self.limits.clear();
        self.limits.extend_from_slice(limits);
        self.budget = PARTITIONS_STEP_BYTES;
    }

    fn of(&self, collection: u32) -> Option<wire::Quota> {
        self.limits.iter().find(|quota| quota.collection == collection).copied()
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Measures the partitions that `ops` may grow, and says whether that is complete. It runs before the unit, so that
    /// its progress is kept if the unit has to wait.
    pub(crate) fn prepare_quotas(&mut self, ops: &[wire::Op]) -> Result<bool, StoreError> {
        if self.quotas.limits.is_empty() {
            return Ok(true);
        }
        self.quotas.sizes.clear();
        self.quotas.partitions.clear();
        self.quotas.collections.clear();
        for op in ops {
            let may_grow = matches!(
                op.action,
                Some(Action::Put(_) | Action::Merge(_) | Action::Add(_) | Action::Update(_))
            );
            if !may_grow
                || self.quotas.of(op.collection).is_none_or(|quota| quota.max_partition_bytes.is_none())
            {
                continue;
            }
            let partition = keys::partition(op.collection, &op.id, 0).freeze();
            let size = if op.sort.is_some() {
                let mut budget = self.quotas.budget;
                let size = self.measure_partition(op.collection, &partition, &mut budget)?;
                self.quotas.budget = budget;
                size
            } else {
                Some(size_of_record(&partition, self.stored(&partition)?.as_ref()).unsigned_abs())
            };
            let Some(size) = size else { return Ok(false) };
            self.quotas.sizes.insert(partition, size);
        }
        Ok(true)
    }

    /// Called for each change that the `op`th operation of a unit makes.
    pub(crate) fn note_growth(&mut self, op: usize, key: &Bytes, old: Option<&Record>, new: Option<&Record>) {
        if self.quotas.limits.is_empty() {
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
            self.quotas.partitions.entry(partition).or_default(),
            self.quotas.collections.entry(collection).or_default(),
        ] {
            let op = if visible > 0 { op } else { growth.op };
            *growth = Growth { stored: growth.stored + stored, visible: growth.visible + visible, op };
        }
    }

    /// The replies to the unit's `count` operations, if it must be refused or has to wait.
    pub(crate) fn check_quotas(&self, count: usize) -> Result<Option<Vec<wire::OpReply>>, StoreError> {
        if self.quotas.limits.is_empty() {
            return Ok(None);
        }
        let refuse = |growth: &Growth, why, limit| {
            Ok(Some(refused_at(count, growth.op, wire::OpReply { limit, ..status(why) })))
        };
        for (partition, growth) in self.quotas.partitions.iter().filter(|(_, growth)| growth.visible > 0) {
            let quota = keys::parse_collection(partition).and_then(|collection| self.quotas.of(collection));
            let limit = quota.and_then(|quota| quota.max_partition_bytes);
            let Some((limit, before)) = limit.zip(self.quotas.sizes.get(partition)) else { continue };
            let (mut least, mut most) =
                self.outcomes(partition, before.saturating_add_signed(growth.stored))?;
            if most > limit {
                let expired = self.expired_bytes(partition)?;
                (least, most) = (least.saturating_sub(expired), most.saturating_sub(expired));
            }
            if least > limit {
                return refuse(growth, OpStatus::PartitionFull, limit);
            }
            if most > limit {
                return Ok(Some(vec![status(OpStatus::Blocked); count]));
            }
        }
        for (&id, growth) in self.quotas.collections.iter().filter(|(_, growth)| growth.visible > 0) {
            if let Some(wire::Quota { max_bytes: Some(limit), other_bytes, .. }) = self.quotas.of(id)
                && self.sizes.of(id).bytes.saturating_add(other_bytes) > limit
            {
                return refuse(growth, OpStatus::CollectionFull, limit);
            }
        }
        Ok(None)
    }

    /// The least and the most that a partition of `bytes` can have once its prepared transactions are resolved.
    fn outcomes(&self, partition: &[u8], bytes: u64) -> Result<(u64, u64), StoreError> {
        let holders = self.transactions.holders_in(keys::prefixed(partition));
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

    /// Locked documents are left out: a prepared transaction may keep them alive.
    fn expired_bytes(&self, partition: &[u8]) -> Result<u64, StoreError> {
        let mut bytes = 0;
        for entry in
            self.overlay.scan(keys::numbered_until(keys::EXPIRY, self.header.time_ms)).take(UNSWEPT_MAX)
        {
            if let Some((_, key)) = keys::parse_expiry(&entry?.0)
                && key.starts_with(partition)
                && !self.transactions.conflicts(&key, true)
            {
                let expired = self.stored(&key)?.filter(|record| !record.is_visible(self.header.time_ms));
                bytes += size_of_record(&key, expired.as_ref()).unsigned_abs();
            }
        }
        Ok(bytes)
    }
}
