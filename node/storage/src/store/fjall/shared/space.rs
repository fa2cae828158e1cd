//! Reads and writes the keys of one space.

use std::fmt;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use fjall::{PersistMode, Slice};
use parking_lot::{Mutex, RwLock};

use super::{Fault, Open, PREFIX_BYTES, Store, next_prefix, prefix};
use crate::store::value::{self, WHOLE};
use crate::store::{Batch, KeyRange, Scan, Space, SpaceId, StoreError, is_empty_range, unsynced};

/// A scan's iterator. `None` after the database was reopened.
type Cursor = Mutex<Option<fjall::Iter>>;

/// The iterators of running scans. One that outlived its database could delete a table of the next.
#[derive(Default)]
pub(super) struct Cursors(Mutex<Vec<Weak<Cursor>>>);

impl Cursors {
    fn add(&self, cursor: &Arc<Cursor>) {
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|cursor| cursor.strong_count() > 0);
        }
        all.push(Arc::downgrade(cursor));
    }
}

impl Drop for Cursors {
    fn drop(&mut self) {
        for cursor in self.0.get_mut().iter().filter_map(Weak::upgrade) {
            *cursor.lock() = None;
        }
    }
}

pub(super) struct SharedSpace {
    id: SpaceId,
    prefix: [u8; PREFIX_BYTES],
    dir: PathBuf,
    /// `None` once the space was dropped.
    store: RwLock<Option<Arc<Store>>>,
}

impl fmt::Debug for SharedSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedSpace").field("id", &self.id).finish_non_exhaustive()
    }
}

impl SharedSpace {
    pub(super) fn new(id: SpaceId, store: Arc<Store>) -> Self {
        Self { id, prefix: prefix(id), dir: store.dir.clone(), store: RwLock::new(Some(store)) }
    }

    /// Waits for running calls, then releases the database. Later calls fail.
    pub(super) fn close(&self) {
        *self.store.write() = None;
    }

    fn run<T>(
        &self,
        operation: &'static str,
        work: impl FnMut(&Open) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        match &*self.store.read() {
            Some(store) => store.run_for(operation, &self.id, work),
            None => Err(StoreError::Dropped { operation, space: self.id.to_string() }),
        }
    }

    fn key(&self, key: &[u8]) -> Vec<u8> {
        let mut stored = Vec::with_capacity(PREFIX_BYTES + key.len());
        stored.extend_from_slice(&self.prefix);
        stored.extend_from_slice(key);
        stored
    }

    fn bounds(&self, range: KeyRange) -> (Bound<Slice>, Bound<Slice>) {
        let stored = |key: Bytes| Slice::from(self.key(&key));
        let low = match range.0 {
            Bound::Unbounded => Bound::Included(Slice::new(&self.prefix)),
            low => low.map(stored),
        };
        let high = match range.1 {
            Bound::Unbounded => {
                next_prefix(self.id).map_or(Bound::Unbounded, |next| Bound::Excluded(Slice::new(&next)))
            }
            high => high.map(stored),
        };
        (low, high)
    }
}

impl Space for SharedSpace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let stored_key = self.key(key);
        self.run("get", |open| {
            let only = Bound::Included(stored_key.as_slice());
            open.refuse_gaps(self.id, only, only)?;
            let Some(stored) = open.data.get(&stored_key)? else { return Ok(None) };
            Ok(Some(Bytes::copy_from_slice(value::decode_whole(key, &stored)?)))
        })
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }
        let (rest, cursor) = (self.bounds(range), Arc::default());
        let scan = SharedScan { space: self, rest, cursor, reverse, ended: false };
        match self.run("scan", |open| {
            *scan.cursor.lock() = Some(scan.begin(open));
            Ok(())
        }) {
            Ok(()) => Box::new(scan),
            Err(e) => Box::new(std::iter::once(Err(e))),
        }
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        let applied = self.run("apply", |open| {
            let mut changes = open.database.batch();
            for (key, value) in &batch.changes {
                match value {
                    Some(value) => {
                        changes.insert(&open.data, self.key(key), value::encode(WHOLE, key, value));
                    }
                    None => changes.remove(&open.data, self.key(key)),
                }
            }
            Ok(changes.commit()?)
        });
        // fjall's background failures also surface here.
        unsynced::mark_parent_on_failure(&self.dir, applied)
    }

    fn flush(&self) -> Result<(), StoreError> {
        let flushed = self.run("flush", |open| Ok(open.database.persist(PersistMode::SyncAll)?));
        unsynced::mark_parent_on_failure(&self.dir, flushed)
    }
}

struct SharedScan<'a> {
    space: &'a SharedSpace,
    /// The stored keys that are left to read.
    rest: (Bound<Slice>, Bound<Slice>),
    cursor: Arc<Cursor>,
    reverse: bool,
    ended: bool,
}

impl SharedScan<'_> {
    fn begin(&self, open: &Open) -> fjall::Iter {
        open.cursors.add(&self.cursor);
        open.data.range::<Slice, _>(self.rest.clone())
    }

    fn step(&mut self, open: &Open) -> Result<Option<(Bytes, Bytes)>, Fault> {
        let next = {
            let mut cursor = self.cursor.lock();
            let found = cursor.get_or_insert_with(|| self.begin(open));
            if self.reverse { found.next_back() } else { found.next() }
        };
        let next = next.map(fjall::Guard::into_inner).transpose()?;
        let (mut low, mut high) = (self.rest.0.as_ref(), self.rest.1.as_ref());
        if let Some((key, _)) = &next {
            *(if self.reverse { &mut low } else { &mut high }) = Bound::Included(key);
        }
        open.refuse_gaps(self.space.id, low.map(|key| &**key), high.map(|key| &**key))?;
        let Some((stored_key, stored)) = next else { return Ok(None) };
        let key = stored_key.get(PREFIX_BYTES..).ok_or_else(|| "key has no prefix".to_owned())?;
        let found = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value::decode_whole(key, &stored)?));
        *(if self.reverse { &mut self.rest.1 } else { &mut self.rest.0 }) = Bound::Excluded(stored_key);
        Ok(Some(found))
    }
}

impl Iterator for SharedScan<'_> {
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let space = self.space;
        let item = space.run("scan", |open| self.step(open)).transpose();
        self.ended = !matches!(item, Some(Ok(_)));
        item
    }
}
