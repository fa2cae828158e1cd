//! Decides whether deleting one document, the root, cascades to another. It changes nothing.
//!
//! The root may have any number of referrers, so the search runs the other way: from the other document through its
//! targets, until it meets one that is known to be deleted. From format 8, all targets that the document names in one
//! reference must be deleted, and not just one. A document that names several is **shared**.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::wire::reference::OnDelete;
use bytes::Bytes;

use super::lookup::{collection_of, stored_targets};
use crate::View;
use crate::apply::overlay::Overlay;
use crate::documents::delete_all::{STEP_BYTES_MAX, STEP_DOCUMENTS_MAX};
use crate::documents::record::Record;
use crate::index::{Index, Indexes};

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
    /// The collections that lose all documents of the partition, in place of a root.
    emptied: BTreeSet<u32>,
    /// Whether a shared document stays while one of its targets does.
    pub spares_shared: bool,
    /// The shared documents among those that were read.
    pub shared: BTreeSet<Bytes>,
    known: BTreeMap<Bytes, Fate>,
    read_bytes: usize,
    pub bytes_max: usize,
}

/// A document's share of a step, in bytes.
pub(super) fn weight(record: Option<&Record>) -> usize {
    record.map_or(0, |record| record.body.len()).max(STEP_BYTES_MAX / STEP_DOCUMENTS_MAX)
}

impl Reach {
    pub fn new(indexes: &Arc<Indexes>, root: &Bytes, spares_shared: bool) -> Self {
        let all = Self::of_emptied(indexes, [collection_of(root)].into(), spares_shared);
        Self { emptied: BTreeSet::new(), known: [(root.clone(), Fate::Deleted)].into(), ..all }
    }

    /// For a deletion of all of a partition's documents in these collections.
    pub fn of_emptied(indexes: &Arc<Indexes>, emptied: BTreeSet<u32>, spares_shared: bool) -> Self {
        let (mut collections, mut due) = (BTreeSet::new(), Vec::from_iter(emptied.iter().copied()));
        while let Some(target) = due.pop() {
            if collections.insert(target) {
                let cascades = indexes.guarding(target).filter(|one| one.on_delete() == OnDelete::Cascade);
                due.extend(cascades.map(|one| one.info.collection));
            }
        }
        Self {
            indexes: Arc::clone(indexes),
            collections,
            emptied,
            spares_shared,
            shared: BTreeSet::new(),
            known: BTreeMap::new(),
            read_bytes: 0,
            bytes_max: READ_BYTES_MAX,
        }
    }

    /// Whether a referrer can stay although `reference` cascades and one of its targets is deleted.
    pub fn may_spare(&self, reference: &Index) -> bool {
        self.spares_shared && !reference.refers_by_key()
    }

    /// Notes that a cascade deletes the document.
    pub fn add(&mut self, key: Bytes) {
        self.known.insert(key, Fate::Deleted);
    }

    pub fn is_exhausted(&self) -> bool {
        self.read_bytes >= self.bytes_max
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

    /// The targets whose deletion is enough to cascade to the `record` under `key`.
    pub fn parents(&self, key: &[u8], record: &Record) -> Vec<Bytes> {
        let all = self.targets_by_reference(key, record).into_iter();
        all.filter(|targets| !self.spares_shared || targets.len() == 1).flatten().collect()
    }

    /// For each reference through which the deletion could cascade to the `record` under `key`, its targets.
    fn targets_by_reference(&self, key: &[u8], record: &Record) -> Vec<Vec<Bytes>> {
        let collection = collection_of(key);
        let references =
            self.indexes.of(collection).filter_map(|one| self.indexes.reference(collection, one.info.id));
        let counts = |target: &Bytes| {
            self.collections.contains(&collection_of(target)) && !(self.spares_shared && **target == *key)
        };
        references
            .filter(|one| one.on_delete() == OnDelete::Cascade)
            .map(|one| stored_targets(&one.info, key, record).unwrap_or_default())
            .map(|targets| Vec::from_iter(targets.into_iter().filter(counts)))
            .filter(|targets| !targets.is_empty())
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
        if self.spares_shared {
            return self.fate_by_all_targets(overlay, key, is_locked);
        }
        // Each ancestor, and the document through which it was found.
        let mut found = BTreeMap::from([(key.clone(), None::<Bytes>)]);
        let mut due = VecDeque::from([key.clone()]);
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

    /// Documents that name each other keep each other, so a cascade never spreads through mutual links.
    fn fate_by_all_targets<V: View + ?Sized>(
        &mut self,
        overlay: &Overlay<'_, V>,
        key: &Bytes,
        is_locked: impl Fn(&[u8]) -> bool,
    ) -> Result<Fate, StoreError> {
        // For each reference of each document that was read: the document, and how many of its targets may stay.
        let mut fields = Vec::<(Bytes, usize)>::new();
        // Each ancestor whose fate is open, and the places in `fields` that name it.
        let mut waiting = BTreeMap::from([(key.clone(), Vec::<usize>::new())]);
        let mut due = VecDeque::from([key.clone()]);
        while let Some(child) = due.pop_front() {
            if self.is_exhausted() {
                return Ok(Fate::Unknown);
            }
            if is_locked(&child) {
                return Ok(Fate::Locked);
            }
            let Some(record) = self.read(overlay, &child)? else { continue };
            let mut is_deleted = self.emptied.contains(&collection_of(&child));
            for mut targets in self.targets_by_reference(&child, &record) {
                if targets.len() > 1 {
                    self.shared.insert(child.clone());
                }
                targets.iter().for_each(|target| self.count_link(target));
                targets.retain(|target| self.known.get(target) != Some(&Fate::Deleted));
                is_deleted |= targets.is_empty();
                for target in targets.iter().filter(|&target| !self.known.contains_key(target)) {
                    if !waiting.contains_key(target) {
                        due.push_back(target.clone());
                    }
                    waiting.entry(target.clone()).or_default().push(fields.len());
                }
                fields.push((child.clone(), targets.len()));
            }
            let mut deleted = Vec::from_iter(is_deleted.then_some(child));
            while let Some(target) = deleted.pop() {
                for place in waiting.remove(&target).unwrap_or_default() {
                    let Some((document, left)) = fields.get_mut(place) else { continue };
                    *left -= 1;
                    deleted.extend((*left == 0).then(|| document.clone()));
                }
                self.add(target);
            }
            if self.known.contains_key(key) {
                return Ok(Fate::Deleted);
            }
        }
        self.known.extend(waiting.into_keys().map(|key| (key, Fate::Stays)));
        Ok(Fate::Stays)
    }
}
