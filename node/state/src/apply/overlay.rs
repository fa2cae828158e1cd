//! A view with the changes of this batch on top, so that later entries of a batch see earlier ones (I4).
//!
//! Changes inside a unit are recorded in an undo log, so that a unit that fails can be rolled back.

use std::collections::BTreeMap;

use borough_node_storage::store::{KeyRange, StoreError, Visited, Visitor, visit_scan};
use bytes::Bytes;

use crate::View;

/// The memory of a change besides its key and value: in the map, the undo log and the batch.
pub(crate) const CHANGE_BYTES: usize = 192;

/// What a key holds in this batch: `Some(None)` is removed, `None` is not touched.
type Change = Option<Option<Bytes>>;

#[derive(Debug)]
pub(crate) struct Overlay<'v, V: View + ?Sized> {
    pub view: &'v V,
    changes: BTreeMap<Bytes, Option<Bytes>>,
    /// What was read from the view for the next entry, before that is applied.
    ahead: BTreeMap<Bytes, Option<Bytes>>,
    /// Earlier states of keys that the current unit changed, oldest first.
    undo_log: Vec<(Bytes, Change)>,
    pub in_unit: bool,
    /// While it is set, collects the changed keys, including those that are rolled back.
    pub changed: Option<Vec<Bytes>>,
    /// Of all keys and values that were changed. It depends on the batch, so apply may use only differences.
    pub changed_bytes: usize,
}

impl<'v, V: View + ?Sized> Overlay<'v, V> {
    pub fn new(view: &'v V) -> Self {
        Self {
            view,
            changes: BTreeMap::new(),
            ahead: BTreeMap::new(),
            undo_log: Vec::new(),
            in_unit: false,
            changed: None,
            changed_bytes: 0,
        }
    }

    /// Fails if the view has no memory for the changes so far, and `more_bytes` (I8).
    pub fn reserve(&self, more_bytes: usize) -> Result<(), StoreError> {
        self.view.reserve(self.changed_bytes + self.changes.len() * CHANGE_BYTES + more_bytes)
    }

    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.reserve(0)?;
        match self.changes.get(key).or_else(|| self.ahead.get(key)) {
            Some(change) => Ok(change.clone()),
            None => self.view.get(key),
        }
    }

    /// The size of the value under `key`, which is kept for [`Self::get`]. That also reports any error.
    pub fn read_ahead(&mut self, key: Bytes) -> usize {
        let Ok(value) = self.get(&key) else { return 0 };
        let bytes = value.as_ref().map_or(0, Bytes::len);
        if !self.changes.contains_key(&key) {
            self.ahead.insert(key, value);
        }
        bytes
    }

    pub fn forget_read_ahead(&mut self) {
        self.ahead.clear();
    }

    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.change(key, Some(value));
    }

    /// Puts many distinct keys outside a unit. Sorting them once costs less than a search for each.
    pub fn put_all(&mut self, records: Vec<(Bytes, Bytes)>) {
        assert!(!self.in_unit, "{} records could not be rolled back", records.len());
        self.changed_bytes += records.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        if let Some(changed) = &mut self.changed {
            changed.extend(records.iter().map(|(key, _)| key.clone()));
        }
        self.changes.append(&mut records.into_iter().map(|(key, value)| (key, Some(value))).collect());
    }

    pub fn remove(&mut self, key: Bytes) {
        self.change(key, None);
    }

    /// `None` removes the key.
    pub fn change(&mut self, key: Bytes, value: Option<Bytes>) {
        self.changed_bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        let before = self.changes.insert(key.clone(), value);
        if let Some(changed) = &mut self.changed {
            changed.push(key.clone());
        }
        if self.in_unit {
            self.undo_log.push((key, before));
        }
    }

    /// Collects a key whose meaning has changed with another record.
    pub fn note_changed(&mut self, key: Bytes) {
        if let Some(changed) = &mut self.changed {
            changed.push(key);
        }
    }

    /// Starts a unit, whose changes can be rolled back.
    pub fn begin_unit(&mut self) {
        assert!(!self.in_unit, "a unit begins inside one with {} changes", self.undo_log.len());
        self.in_unit = true;
    }

    /// Ends the unit, and keeps or rolls back all of its changes.
    pub fn end_unit(&mut self, keep: bool) {
        assert!(self.in_unit, "a unit ends that has not begun");
        self.in_unit = false;
        if keep {
            self.undo_log.clear();
            return;
        }
        for (key, before) in self.undo_log.drain(..).rev() {
            match before {
                Some(change) => self.changes.insert(key, change),
                None => self.changes.remove(&key),
            };
        }
    }

    /// Maps the first `limit` entries of `range` with `keep`, in key order. `range` must not be inverted.
    pub fn first<T>(
        &self,
        range: KeyRange,
        limit: usize,
        mut keep: impl FnMut(Bytes, Bytes) -> Result<T, StoreError>,
    ) -> Result<Vec<T>, StoreError> {
        self.scan(range).take(limit).map(|entry| entry.and_then(|(key, value)| keep(key, value))).collect()
    }

    /// The entries of `range`, in key order. `range` must not be inverted.
    pub fn scan(&self, range: KeyRange) -> impl Iterator<Item = Result<(Bytes, Bytes), StoreError>> {
        let mut below = self.view.scan(range.clone(), false).peekable();
        let mut above = self.changes.range::<Bytes, _>(range).peekable();
        std::iter::from_fn(move || {
            loop {
                let from_above = match (below.peek(), above.peek()) {
                    (None, None) => return None,
                    (Some(_), None) => false,
                    (None, Some(_)) => true,
                    (Some(Ok((lower, _))), Some((upper, _))) => {
                        if lower == *upper {
                            // Overwritten or removed in this batch.
                            below.next();
                            continue;
                        }
                        *upper < lower
                    }
                    (Some(Err(_)), Some(_)) => false,
                };
                if !from_above {
                    return below.next();
                }
                if let Some((key, Some(value))) = above.next() {
                    return Some(Ok((key.clone(), value.clone())));
                }
            }
        })
    }

    /// Lends the entries of [`Self::scan`] to `visitor`.
    pub fn visit(&self, range: KeyRange, visitor: Visitor<'_>) -> Visited {
        if self.changes.range::<Bytes, _>(range.clone()).next().is_some() {
            return visit_scan(self.scan(range), visitor);
        }
        self.view.visit(range, false, visitor)
    }

    /// The values that this batch has written in `range`, in key order.
    pub fn written(&self, range: KeyRange) -> Vec<Bytes> {
        self.changes.range::<Bytes, _>(range).filter_map(|(_, value)| value.clone()).collect()
    }

    /// All changes in key order, the last one of each key.
    pub fn into_changes(self) -> Vec<(Bytes, Option<Bytes>)> {
        self.changes.into_iter().collect()
    }
}
