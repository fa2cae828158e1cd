//! A shard's indexes and document counts. Definitions are part of its state, so that apply never reads the map (I5).

pub mod audit;
mod backfill;
mod claim_rows;
mod coverage;
mod inherit;
mod misfits;
mod query;
mod references;
mod replaced;
mod rows;
mod select;
mod table;
mod tally;
mod tasks;
mod total;

use std::sync::Arc;

use borough_proto::wire;
use bytes::Bytes;
use prost::Message;

pub use backfill::{next_backfill, next_remote_claims};
pub(crate) use claim_rows::can_have_claim_rows;
pub use claim_rows::{ClaimRow, document_or_claim, is_claim_row};
pub use query::{Cursor, Watch};
pub(crate) use references::{Cascaded, Notes};
pub use references::{HiddenSearch, Survey};
pub use replaced::{Earlier, Replaced, may_expire_between};
pub(crate) use rows::owner_of_row;
pub use select::{Merge, Selector};
pub use tally::Tallies;
pub use tasks::{progress, released_claims, stored_types, violations, with_released_claims};

use borough_node_storage::store::StoreError;

use self::table::Table;
use crate::maintenance::closed::Closed;
use crate::{View, damaged, keys, load_all};

/// One shard's state of an index.
#[derive(Clone, PartialEq, Message)]
pub struct Index {
    #[prost(message, required, tag = "1")]
    pub info: wire::IndexInfo,
    /// The log index from which writes maintain the index, or from which they had to fit in the latest even round.
    #[prost(uint64, tag = "2")]
    pub defined_at: u64,
    /// The storage key that the backfill has reached.
    #[prost(bytes = "bytes", tag = "3")]
    pub cursor: Bytes,
    #[prost(bool, tag = "4")]
    pub built: bool,
    /// Bytes of documents that the backfill has read.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
    /// How many documents wait for repair.
    #[prost(uint64, tag = "6")]
    pub violations: u64,
    /// The index's rows are being removed.
    #[prost(bool, tag = "7")]
    pub dropped: bool,
}

impl Index {
    /// The definition that maintains a collection's document count.
    pub fn counter(collection: u32) -> wire::IndexInfo {
        wire::IndexInfo { id: collection, collection, ..Default::default() }
    }

    pub fn is_counter(&self) -> bool {
        self.info.fields.is_empty()
    }

    /// Whether the index's rows cover all documents.
    pub(crate) fn is_complete(&self) -> bool {
        self.built && !self.dropped && !self.may_lack_documents()
    }
}

/// All indexes of a shard, by collection and id, and the deleted definitions that it has closed.
#[derive(Debug, Clone, Default)]
pub struct Indexes {
    by_collection: Table<Arc<Index>>,
    /// The collection of each index, by its id and 0.
    owners: Table<u32>,
    closed: Closed,
    /// The collection of each enforced reference, by its target and its id.
    by_target: Table<u32>,
    revision: u64,
}

impl Indexes {
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn load<V: View + ?Sized>(view: &V) -> Result<Self, StoreError> {
        let mut indexes = Self { closed: Closed::load(view)?, ..Self::default() };
        for index in load_all(view, keys::INDEX, "index definition") {
            indexes.insert(index?);
        }
        Ok(indexes)
    }

    pub fn is_empty(&self) -> bool {
        self.by_collection.is_empty()
    }

    /// All indexes, including dropped ones.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Index>> {
        self.by_collection.values()
    }

    /// The indexes that writes to `collection` maintain.
    pub fn of(&self, collection: u32) -> impl Iterator<Item = &Arc<Index>> {
        self.by_collection.of(collection).map(|(_, index)| index).filter(|index| !index.dropped)
    }

    /// The index with this id, if writes to `collection` maintain it.
    pub fn get(&self, collection: u32, id: u32) -> Option<&Arc<Index>> {
        self.by_collection.get(collection, id).filter(|index| !index.dropped)
    }

    /// The index with this id, even if it is dropped.
    pub fn by_id(&self, id: u32) -> Option<&Arc<Index>> {
        self.by_collection.get(*self.owners.get(id, 0)?, id)
    }

    /// Whether the index covers all documents.
    pub fn is_built(&self, collection: u32, id: u32) -> bool {
        self.get(collection, id).is_some_and(|index| index.is_complete())
    }

    /// Whether it also has the rows of every document, which a reference that lists orphans may not.
    pub fn has_all_rows(&self, collection: u32, id: u32) -> bool {
        self.get(collection, id).is_some_and(|index| index.is_complete() && index.violations == 0)
    }

    /// The index with this id, if it is global and not closed.
    pub(crate) fn serving_global_rows(&self, id: u32) -> Option<&Index> {
        let is_open = |index: &&Index| index.info.global && !index.info.closed && !index.dropped;
        self.by_id(id).map(Arc::as_ref).filter(is_open)
    }

    /// The storage key of the row that may stand for the claim under `key`. `None` for a document.
    pub fn claim_row_key(&self, key: &wire::DocumentKey) -> Option<Bytes> {
        let index = self.by_id(key.collection).filter(|index| can_have_claim_rows(&index.info))?;
        (index.info.state() == wire::IndexState::Ready).then(|| claim_rows::row_key(key))?
    }

    pub fn closed(&self) -> &Closed {
        &self.closed
    }

    /// The latest revision of any reference.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether the shard has yet to define `info`, or this revision of it.
    pub fn lacks(&self, info: &wire::IndexInfo) -> bool {
        self.get(info.collection, info.id).is_none_or(|own| own.info.revision < info.revision)
            && !self.closed.contains(info.id)
    }

    pub(super) fn set_closed(&mut self, closed: Closed) {
        self.closed = closed;
    }

    /// Whether the scan's collection and index are open, and that index is built.
    fn can_scan(&self, scan: &wire::IndexScan) -> bool {
        !self.closed.contains(scan.collection)
            && !self.closed.contains(scan.index)
            && (scan.index == 0 || self.is_built(scan.collection, scan.index))
    }

    fn remove(&mut self, info: &wire::IndexInfo) {
        self.by_collection.remove(info.collection, info.id);
        self.owners.remove(info.id, 0);
        if let Some(reference) = info.reference {
            self.by_target.remove(reference.target, info.id);
        }
        if info.revision > 0 && info.revision == self.revision {
            let revision = self.all().map(|index| index.info.revision).max();
            self.revision = revision.unwrap_or(0);
        }
    }

    fn insert(&mut self, index: Index) {
        self.revision = self.revision.max(index.info.revision);
        if let Some(reference) = index.info.enforced() {
            self.by_target.insert(reference.target, index.info.id, index.info.collection);
        }
        if self.owners.get(index.info.id, 0).is_none() {
            self.owners.insert(index.info.id, 0, index.info.collection);
        }
        self.by_collection.insert(index.info.collection, index.info.id, Arc::new(index));
    }
}

/// Whether this storage key is that of an index row.
pub fn is_row(key: &[u8]) -> bool {
    key.first() == Some(&keys::ROW)
}

/// The id of the collection or index, if this is the storage key of a document or claim, or a long enough prefix of one.
pub fn collection_of(key: &[u8]) -> Option<u32> {
    keys::parse_collection(key)
}

/// Decodes a count or a log index. A missing one is 0.
fn number(value: Option<Bytes>) -> Result<u64, StoreError> {
    value.map_or(Ok(0), |bytes| u64::decode(bytes).map_err(|error| damaged("stored number", &error)))
}
