//! The sizes of collections and partitions, kept in the batch that changes their documents. Format 3. Since format 8, also
//! the number of a collection's documents.
//!
//! Collections are counted in memory and stored once per batch. Documents from before format 3 are added in key order,
//! by entries that the leader proposes. A partition has a record only once a quota has needed its size. Splits and
//! merges copy neither kind: a target counts documents as it installs them, and measures partitions again.
//!
//! A record for every partition would add a read and a write to every write, which is why partitions are
//! measured on demand.

use std::collections::BTreeMap;
use std::ops::Bound;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use bytes::Bytes;
use prost::Message;

use super::record::{CLAIM, Record};
use crate::apply::overlay::Overlay;
use crate::apply::{Apply, bytes_u64};
use crate::{Header, View, damaged, keys};

// All replicas must agree on these limits: they are part of the log's meaning.
/// What one entry reads to measure collections, and to measure partitions.
const COLLECTIONS_STEP_BYTES: u64 = 512 << 10;
pub(crate) const PARTITIONS_STEP_BYTES: u64 = 8 << 20;
/// Reading a document costs as much as this many of its bytes.
const READ_OVERHEAD_BYTES: u64 = 1 << 10;

/// The kinds of lasting records whose bytes the [`Header`] does not count, in key order.
const UNCOUNTED: [u8; 7] = [
    keys::RESERVED_CHANGE,
    keys::PARTITION_SIZE,
    keys::RELEASED,
    keys::SUBSCRIPTION,
    keys::ROW,
    keys::VIOLATION,
    keys::EXPIRY,
];
const UNCOUNTED_STEP_BYTES: u64 = 256 << 10;

/// Adds up the records that the [`Header`] does not count, such as index rows and backlogs. Writes go on meanwhile, so
/// the sum is an estimate, which apply must not use (I5).
#[derive(Debug, Default)]
pub struct Uncounted {
    /// The size of the keys and values read so far.
    pub bytes: u64,
    after: Bytes,
}

impl Uncounted {
    /// Reads the next records, and returns whether they were the last.
    ///
    /// # Errors
    /// [`StoreError`] of the engine.
    pub fn step<V: View + ?Sized>(&mut self, view: &V) -> Result<bool, StoreError> {
        let until = self.bytes + UNCOUNTED_STEP_BYTES;
        for kind in UNCOUNTED {
            if self.after.first().is_some_and(|&reached| reached > kind) {
                continue;
            }
            let from = self.after.clone().max(Bytes::copy_from_slice(&[kind]));
            for entry in view.scan((Bound::Excluded(from), keys::after_prefix(&[kind])), false) {
                let (key, value) = entry?;
                self.bytes += bytes_u64(key.len() + value.len());
                if self.bytes >= until {
                    self.after = key;
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

/// What a collection has in a shard.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Usage {
    /// The size of its documents, including expired ones that no sweep has removed yet.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// How many of the collection's partitions have a record. Without any, writes do not look for one.
    #[prost(uint64, tag = "2")]
    partitions: u64,
    /// The size of the collection's change records of format 3 that are not trimmed yet.
    #[prost(uint64, tag = "3")]
    pub changes_bytes: u64,
    /// The number of its documents. It stays 0 for as long as it has had any since before [`Feature::Counts`].
    #[prost(uint64, tag = "4")]
    pub documents: u64,
}

/// The record of a partition.
#[derive(Clone, PartialEq, Message)]
struct PartitionSize {
    #[prost(uint64, tag = "1")]
    bytes: u64,
    /// While the partition is being measured: the last document key that `bytes` includes.
    #[prost(bytes = "bytes", optional, tag = "2")]
    through: Option<Bytes>,
}

/// The decoded `S` and `T` records.
#[derive(Debug, Default)]
pub struct Sizes {
    collections: BTreeMap<u32, Usage>,
    /// Until [`Header::measured`]: the last document key that the sizes include.
    through: Bytes,
    /// The collections that this batch has changed.
    changed: Vec<u32>,
    /// What the current unit has replaced, oldest first.
    undo_log: Vec<(u32, Usage)>,
    pub(crate) in_unit: bool,
}

impl Sizes {
    pub fn load<V: View + ?Sized>(view: &V, header: &Header) -> Result<Self, StoreError> {
        let mut sizes = Self::default();
        if !header.has(Feature::Sizes) {
            return Ok(sizes);
        }
        for entry in view.scan(keys::prefixed(&[keys::COLLECTION_SIZE]), false) {
            let (key, value) = entry?;
            let id = key.last_chunk().ok_or_else(|| damaged("size record", &"missing collection id"))?;
            sizes.collections.insert(u32::from_be_bytes(*id), decode(value)?);
        }
        sizes.through = view.get(&keys::MEASURED_THROUGH)?.unwrap_or_default();
        Ok(sizes)
    }

    /// Each collection with its size.
    pub fn all(&self) -> impl Iterator<Item = (u32, u64)> {
        self.collections.iter().map(|(&id, usage)| (id, usage.bytes))
    }

    pub(crate) fn changed(&self) -> impl Iterator<Item = (u32, u64)> {
        self.changed.iter().map(|&id| (id, self.of(id).bytes))
    }

    pub(crate) fn of(&self, collection: u32) -> Usage {
        self.collections.get(&collection).copied().unwrap_or_default()
    }

    pub(crate) fn edit(&mut self, collection: u32) -> &mut Usage {
        if !self.changed.contains(&collection) {
            self.changed.push(collection);
        }
        let usage = self.collections.entry(collection).or_default();
        if self.in_unit {
            self.undo_log.push((collection, *usage));
        }
        usage
    }

    pub(crate) fn begin_unit(&mut self) {
        self.in_unit = true;
    }

    pub(crate) fn end_unit(&mut self, keep: bool) {
        if !keep {
            self.collections.extend(self.undo_log.iter().rev().copied());
        }
        self.undo_log.clear();
        self.in_unit = false;
    }

    pub(crate) fn write_back<V: View + ?Sized>(&mut self, overlay: &mut Overlay<'_, V>) {
        for &id in &self.changed {
            let (key, usage) = (collection_key(id), self.of(id));
            if usage == Usage::default() {
                self.collections.remove(&id);
                overlay.remove(key);
            } else {
                overlay.put(key, usage.encode_to_vec().into());
            }
        }
    }

    pub(crate) fn begin_batch(&mut self) {
        self.changed.clear();
    }
}

fn decode<M: Message + Default>(value: Bytes) -> Result<M, StoreError> {
    M::decode(value).map_err(|error| damaged("size record", &error))
}

fn collection_key(collection: u32) -> Bytes {
    keys::scoped(keys::COLLECTION_SIZE, collection, &[])
}

fn partition_key(partition: &[u8]) -> Bytes {
    keys::with_prefix(keys::PARTITION_SIZE, partition)
}

/// Bytes of a document's id, sort key and body.
pub(crate) fn document_bytes(key: &[u8], body_bytes: usize) -> u64 {
    bytes_u64(key.len().saturating_sub(keys::BEFORE_ID) + body_bytes)
}

/// What `record` adds to the size of its collection. Signed, because callers take differences.
pub(crate) fn size_of_record(key: &[u8], record: Option<&Record>) -> i64 {
    let document = record.filter(|record| record.flags & CLAIM == 0);
    document.map_or(0, |document| document_bytes(key, document.body.len()).cast_signed())
}

/// The recorded size of a collection or of the [`keys::partition`] within it, if it is complete.
pub(crate) fn recorded<V: View + ?Sized>(
    view: &V,
    collection: u32,
    partition: Option<&[u8]>,
) -> Result<Option<u64>, StoreError> {
    if let Some(partition) = partition {
        let size = view.get(&partition_key(partition))?.map(decode::<PartitionSize>).transpose()?;
        return Ok(size.filter(|size| size.through.is_none()).map(|size| size.bytes));
    }
    Ok(usage(view, collection)?.map(|usage| usage.bytes))
}

/// The recorded number of a collection's documents, if there is one.
pub(crate) fn recorded_documents<V: View + ?Sized>(
    view: &V,
    collection: u32,
) -> Result<Option<u64>, StoreError> {
    let counted = usage(view, collection)?.filter(|usage| usage.documents > 0 || usage.bytes == 0);
    Ok(counted.map(|usage| usage.documents))
}

/// `None` until the shard is measured.
fn usage<V: View + ?Sized>(view: &V, collection: u32) -> Result<Option<Usage>, StoreError> {
    if !crate::load_header(view)?.measured {
        return Ok(None);
    }
    decode(view.get(&collection_key(collection))?.unwrap_or_default()).map(Some)
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Adds a change of the document under `key` to the sizes of its collection and partition. No document has size 0.
    pub(crate) fn resize(&mut self, key: &[u8], before: i64, after: i64) -> Result<(), StoreError> {
        let growth = after - before;
        if growth == 0 || !self.header.has(Feature::Sizes) {
            return Ok(());
        }
        let Some(collection) = keys::parse_collection(key) else { return Ok(()) };
        let is_counted = self.header.measured || *key <= *self.shard.sizes.through;
        let may_start = self.header.measured && self.header.has(Feature::Counts);
        let usage = self.shard.sizes.edit(collection);
        if usage.documents > 0 || (may_start && usage.bytes == 0) {
            usage.documents = usage.documents.saturating_add_signed(after.signum() - before.signum());
        }
        if is_counted {
            usage.bytes = usage.bytes.saturating_add_signed(growth);
        }
        if usage.partitions == 0 {
            return Ok(());
        }
        let partition = keys::partition_of(key);
        if let Some(mut size) = self.partition_size(partition)?
            && size.through.as_ref().is_none_or(|through| *key <= **through)
        {
            // Only writes continue a measurement, so it starts over rather than keep a deleted document's key.
            let starts_over =
                growth < 0 && size.through.as_deref() == Some(key) && self.header.has(Feature::Erasure);
            size.bytes = if starts_over { 0 } else { size.bytes.saturating_add_signed(growth) };
            self.store_partition_size(collection, partition, true, &size);
        }
        Ok(())
    }

    fn partition_size(&self, partition: &[u8]) -> Result<Option<PartitionSize>, StoreError> {
        self.overlay.get(&partition_key(partition))?.map(decode).transpose()
    }

    /// An empty partition has no record, so none outlives its documents.
    fn store_partition_size(
        &mut self,
        collection: u32,
        partition: &[u8],
        existed: bool,
        size: &PartitionSize,
    ) {
        let exists = size.bytes > 0;
        if exists {
            self.overlay.put(partition_key(partition), size.encode_to_vec().into());
        } else if existed {
            self.overlay.remove(partition_key(partition));
        }
        if exists != existed {
            let usage = self.shard.sizes.edit(collection);
            usage.partitions = usage.partitions.saturating_add_signed(if exists { 1 } else { -1 });
        }
    }

    /// The size of a partition. `None` if the entry may read no more before it is known; the next call continues there.
    pub(crate) fn measure_partition(
        &mut self,
        collection: u32,
        partition: &[u8],
    ) -> Result<Option<u64>, StoreError> {
        let mut budget = self.entry.measurable_bytes;
        let stored = self.partition_size(partition)?;
        let existed = stored.is_some();
        let (mut bytes, after) = match stored {
            Some(PartitionSize { bytes, through: None }) => return Ok(Some(bytes)),
            _ if budget == 0 => return Ok(None),
            Some(PartitionSize { bytes, through }) => (bytes, through),
            None => (0, None),
        };
        let through = self.read_sizes(partition, after, &mut budget, |_, size| bytes += size)?;
        self.entry.measurable_bytes = budget;
        let size = PartitionSize { bytes, through };
        self.store_partition_size(collection, partition, existed, &size);
        Ok(size.through.is_none().then_some(bytes))
    }

    pub(crate) fn skip_measuring_if_empty(&mut self) {
        self.header.measured |= self.header.has(Feature::Sizes)
            && self.header.document_bytes == 0
            && self.shard.sizes.through.is_empty();
    }

    /// Adds the next documents to the sizes of their collections. Leaders request that for no empty shard, which would
    /// keep the key of a deleted document unless it finished by itself.
    pub(crate) fn measure_collections(&mut self, is_requested: bool) -> Result<(), StoreError> {
        let was_emptied = self.header.document_bytes == 0
            && !self.shard.sizes.through.is_empty()
            && self.header.has(Feature::Erasure);
        if !(is_requested || was_emptied) || self.header.measured || !self.header.has(Feature::Sizes) {
            return Ok(());
        }
        let after = Some(self.shard.sizes.through.clone()).filter(|through| !through.is_empty());
        let (mut found, mut budget) = (BTreeMap::<u32, u64>::new(), COLLECTIONS_STEP_BYTES);
        let through = self.read_sizes(&[keys::DOCUMENT], after, &mut budget, |key, size| {
            *found.entry(keys::parse_collection(key).unwrap_or_default()).or_default() += size;
        })?;
        for (collection, bytes) in found {
            self.shard.sizes.edit(collection).bytes += bytes;
        }
        let key = Bytes::from_static(&keys::MEASURED_THROUGH);
        match &through {
            Some(through) => self.overlay.put(key, through.clone()),
            None => self.overlay.remove(key),
        }
        self.header.measured = through.is_none();
        self.shard.sizes.through = through.unwrap_or_default();
        Ok(())
    }

    /// Passes the documents under `prefix` to `add`. Returns the last one's key if `budget` ended the scan.
    fn read_sizes(
        &self,
        prefix: &[u8],
        after: Option<Bytes>,
        budget: &mut u64,
        mut add: impl FnMut(&[u8], u64),
    ) -> Result<Option<Bytes>, StoreError> {
        let (first, end) = keys::prefixed(prefix);
        for entry in self.overlay.scan((after.map_or(first, Bound::Excluded), end)) {
            let (key, value) = entry?;
            let size = size_of_record(&key, Some(&Record::decode(&value)?)).unsigned_abs();
            add(&key, size);
            *budget = budget.saturating_sub(size + READ_OVERHEAD_BYTES);
            if *budget == 0 {
                return Ok(Some(Bytes::copy_from_slice(&key)));
            }
        }
        Ok(None)
    }
}
