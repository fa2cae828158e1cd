//! Decides whether deleting one document, the root, cascades to another. It changes nothing.
//!
//! The root may have any number of referrers, so the search runs the other way: from the other document through its
//! targets, until it meets one that is known to be deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borough_proto::wire::reference::OnDelete;
use bytes::Bytes;

use super::lookup::{collection_of, stored_targets};
use crate::View;
use crate::apply::overlay::Overlay;
use crate::documents::delete_all::{STEP_BYTES_MAX, STEP_DOCUMENTS_MAX};
use crate::documents::record::Record;
use crate::index::Indexes;
use crate::store::StoreError;

/// What one step may read besides the documents that it changes.
const READ_BYTES_MAX: usize = 64 << 20;
/// Following a link counts as reading this much, besides its key.
const LINK_BYTES: usize = 128;

/// What the deletion does to a document.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Deleted,
    Stays,
    /// It depends on a document that a transaction is changing.
    Locked,
    /// Finding out would read too much.
    Unknown,
}

/// What is known so far about the cascades of one root, and how much was read to learn it.
#[derive(Debug)]
pub(super) struct Reach {
    indexes: Arc<Indexes>,
    /// The collections that the cascades can reach, and the document's own.
    pub collections: BTreeSet<u32>,
    known: BTreeMap<Bytes, Fate>,
    read_bytes: usize,
}

/// A document's share of a step, in bytes.
pub(super) fn weight(record: Option<&Record>) -> usize {
    record.map_or(0, |record| record.body.len()).max(STEP_BYTES_MAX / STEP_DOCUMENTS_MAX)
}

impl Reach {
    pub fn new(indexes: &Arc<Indexes>, root: &Bytes) -> Self {
        let (mut collections, mut due) = (BTreeSet::new(), vec![collection_of(root)]);
        while let Some(target) = due.pop() {
            if collections.insert(target) {
                let cascades = indexes.guarding(target).filter(|one| one.on_delete() == OnDelete::Cascade);
                due.extend(cascades.map(|one| one.info.collection));
            }
        }
        let known = [(root.clone(), Fate::Deleted)].into();
        Self { indexes: Arc::clone(indexes), collections, known, read_bytes: 0 }
    }

    /// Notes that a cascade reaches the document. Returns false if its fate was already known.
    pub fn add(&mut self, key: Bytes) -> bool {
        self.known.insert(key, Fate::Deleted).is_none()
    }

    pub fn is_exhausted(&self) -> bool {
        self.read_bytes >= READ_BYTES_MAX
    }

    pub fn count_link(&mut self, key: &[u8]) {
        self.read_bytes += LINK_BYTES + key.len();
    }

    pub fn read<V: View + ?Sized>(
        &mut self,
        overlay: &Overlay<'_, V>,
        key: &[u8],
    ) -> Result<Option<Record>, StoreError> {
        let record = overlay.get(key)?.as_ref().map(Record::decode).transpose()?;
        self.read_bytes += weight(record.as_ref());
        Ok(record)
    }

    /// The targets through which the deletion could cascade to the `record` under `key`.
    pub fn parents(&self, key: &[u8], record: &Record) -> Vec<Bytes> {
        let collection = collection_of(key);
        let references =
            self.indexes.of(collection).filter_map(|one| self.indexes.reference(collection, one.info.id));
        references
            .filter(|one| one.on_delete() == OnDelete::Cascade)
            .flat_map(|one| stored_targets(&one.info, key, record).unwrap_or_default())
            .filter(|target| self.collections.contains(&collection_of(target)))
            .collect()
    }

    /// What the deletion does to the document under `key`. Searches its ancestors breadth first, and remembers the
    /// result.
    pub fn fate<V: View + ?Sized>(
        &mut self,
        overlay: &Overlay<'_, V>,
        key: &Bytes,
        is_locked: impl Fn(&[u8]) -> bool,
    ) -> Result<Fate, StoreError> {
        if !self.collections.contains(&collection_of(key)) {
            return Ok(Fate::Stays);
        }
        if let Some(&fate) = self.known.get(key) {
            return Ok(fate);
        }
        // Each ancestor, and the document through which it was found.
        let mut found = BTreeMap::from([(key.clone(), None::<Bytes>)]);
        let mut due = std::collections::VecDeque::from([key.clone()]);
        while let Some(child) = due.pop_front() {
            if self.is_exhausted() {
                return Ok(Fate::Unknown);
            }
            if is_locked(&child) {
                return Ok(Fate::Locked);
            }
            let Some(record) = self.read(overlay, &child)? else { continue };
            for parent in self.parents(&child, &record) {
                self.count_link(&parent);
                match self.known.get(&parent) {
                    Some(Fate::Deleted) => {
                        let path =
                            std::iter::successors(Some(child), |key| found.get(key).cloned().flatten());
                        self.known.extend(path.map(|key| (key, Fate::Deleted)));
                        return Ok(Fate::Deleted);
                    }
                    None if !found.contains_key(&parent) => {
                        found.insert(parent.clone(), Some(child.clone()));
                        due.push_back(parent);
                    }
                    Some(_) | None => {}
                }
            }
        }
        self.known.extend(found.into_keys().map(|key| (key, Fate::Stays)));
        Ok(Fate::Stays)
    }
}
