//! The handle of a space, which keeps working when a conversion moves the space to the other engine.
//!
//! A *backing* is the space in one engine. Each commit of a conversion appends a backing to the handle's list, and the
//! last one is in use. Reads take no lock. They check afterwards whether their backing was replaced, and if so they
//! discard the result and read again, because the replaced backing may have been outdated or already removed.

use std::collections::HashSet;
use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::store::purge::Deletions;
use crate::store::{Batch, KeyRange, Scan, Sorted, Space, SpaceId, StoreError, Visited, Visitor};

/// The lock order is `purging`, `writes`, `deletions`.
#[derive(Debug)]
pub(super) struct ConvertibleSpace {
    id: SpaceId,
    first: Backing,
    /// Held while a batch is applied, and while a conversion needs the original and the copy to stay unchanged.
    pub writes: Mutex<WriteState>,
    pub deletions: Mutex<Deletions>,
    /// Held throughout a purge.
    pub purging: Mutex<()>,
}

/// Scans borrow their backing, so a replaced backing stays in the list. It keeps no files open once its engine has
/// dropped the space.
#[derive(Debug)]
struct Backing {
    space: Arc<dyn Space>,
    replacement: OnceLock<Box<Backing>>,
}

/// What happens to the batches of a space.
#[derive(Debug, Default)]
pub(super) struct WriteState {
    pub mirroring: Mirroring,
    /// Why this handle refuses all further batches. It is set when a commit has an unknown outcome.
    pub frozen: Option<String>,
}

/// Whether batches are applied to a conversion's copy as well as to the original.
#[derive(Debug, Default)]
pub(super) enum Mirroring {
    /// No conversion is running. A conversion that finds this state has had its space dropped.
    #[default]
    Off,
    On(Mirror),
    /// A batch failed with this error, so the copy may differ from the original and must not be committed.
    Failed(String),
}

#[derive(Debug)]
pub(super) struct Mirror {
    pub copy: Arc<dyn Space>,
    /// The keys that batches have changed since the conversion began to read its current page.
    pub written: HashSet<Bytes>,
}

impl Mirroring {
    pub fn is_on(&self) -> bool {
        matches!(self, Self::On(_))
    }

    /// Stops applying batches to the copy. An earlier failure is kept for the conversion to report.
    pub fn stop(&mut self) {
        if self.is_on() {
            *self = Self::Off;
        }
    }
}

impl Backing {
    fn new(space: Arc<dyn Space>) -> Self {
        Self { space, replacement: OnceLock::new() }
    }

    fn is_replaced(&self) -> bool {
        self.replacement.get().is_some()
    }

    fn latest(&self) -> &Self {
        let mut backing = self;
        while let Some(replacement) = backing.replacement.get() {
            backing = replacement;
        }
        backing
    }
}

impl ConvertibleSpace {
    pub fn new(id: SpaceId, space: Arc<dyn Space>, deletions: Deletions) -> Self {
        Self {
            id,
            first: Backing::new(space),
            writes: Mutex::default(),
            deletions: Mutex::new(deletions),
            purging: Mutex::default(),
        }
    }

    /// The space in the engine that owns it.
    pub fn inner(&self) -> &Arc<dyn Space> {
        &self.first.latest().space
    }

    /// Sends all further calls to `space`. The caller holds `writes`, so that no batch goes to the old backing.
    pub fn replace(&self, space: Arc<dyn Space>) {
        debug_assert!(self.writes.is_locked(), "{} was replaced while batches could be applied", self.id);
        let replaced = self.first.latest().replacement.set(Box::new(Backing::new(space)));
        assert!(replaced.is_ok(), "{} was replaced twice at once", self.id);
    }

    /// Runs `call` on the latest backing, and again if that backing was replaced meanwhile.
    fn on_latest<T>(&self, call: impl Fn(&dyn Space) -> T) -> T {
        loop {
            let backing = self.first.latest();
            let result = call(&*backing.space);
            if !backing.is_replaced() {
                return result;
            }
        }
    }
}

impl Space for ConvertibleSpace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.on_latest(|space| space.get(key))
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        let backing = self.first.latest();
        let scan = backing.space.scan(range.clone(), reverse);
        Box::new(ResumingScan { backing, scan, range, reverse, last_key: None })
    }

    fn visit(&self, mut range: KeyRange, reverse: bool, visitor: Visitor<'_>) -> Visited {
        loop {
            let backing = self.first.latest();
            let (mut last_key, mut flow) = (None::<Vec<u8>>, ControlFlow::Continue(()));
            let visited = backing.space.visit(range.clone(), reverse, &mut |key, value| {
                if backing.is_replaced() {
                    return ControlFlow::Break(());
                }
                key.clone_into(last_key.get_or_insert_default());
                flow = visitor(key, value);
                flow
            });
            if flow.is_break() || !backing.is_replaced() {
                return visited;
            }
            resume_after(&mut range, reverse, last_key);
        }
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        let mut writes = self.writes.lock();
        if let Some(detail) = writes.frozen.clone() {
            return Err(StoreError::Engine { operation: "apply", space: self.id.to_string(), detail });
        }
        self.deletions.lock().watch(&**self.inner(), &batch)?;
        let Mirroring::On(mirror) = &mut writes.mirroring else { return self.inner().apply(batch) };
        mirror.written.extend(batch.changes.iter().map(|(key, _)| key.clone()));
        if let Err(error) = self.inner().apply(batch.clone()) {
            // The original may have applied the batch despite the error.
            writes.mirroring = Mirroring::Failed(error.to_string());
            return Err(error);
        }
        // A failure of the copy ends only the conversion. The batch has succeeded, because the original has it.
        if let Err(error) = mirror.copy.apply(batch) {
            writes.mirroring = Mirroring::Failed(error.to_string());
        }
        Ok(())
    }

    fn ingest(&self, records: Sorted) -> Result<(), StoreError> {
        let writes = self.writes.lock();
        if writes.frozen.is_some() || writes.mirroring.is_on() {
            drop(writes);
            return records.apply_to(self);
        }
        self.deletions.lock().watch(&**self.inner(), records.batch())?;
        self.inner().ingest(records)
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.on_latest(|space| space.flush())
    }

    fn compaction_debt(&self) -> f64 {
        self.inner().compaction_debt()
    }
}

/// Leaves of `range` what follows the last key that was read, if there is one.
fn resume_after((low, high): &mut KeyRange, reverse: bool, last_key: Option<Vec<u8>>) {
    if let Some(last_key) = last_key {
        let start = if reverse { high } else { low };
        *start = Bound::Excluded(last_key.into());
    }
}

/// A scan that resumes in the latest backing when its own is replaced.
struct ResumingScan<'a> {
    backing: &'a Backing,
    scan: Scan<'a>,
    /// The range of `scan`.
    range: KeyRange,
    reverse: bool,
    /// The last key that was returned from `scan`. The buffer is reused for each key.
    last_key: Option<Vec<u8>>,
}

impl ResumingScan<'_> {
    /// Starts a scan of the latest backing, over the keys that have not been returned yet.
    fn resume(&mut self) {
        resume_after(&mut self.range, self.reverse, self.last_key.take());
        let backing = self.backing.latest();
        self.scan = backing.space.scan(self.range.clone(), self.reverse);
        self.backing = backing;
    }
}

impl Iterator for ResumingScan<'_> {
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut item = self.scan.next();
        while self.backing.is_replaced() {
            self.resume();
            item = self.scan.next();
        }
        if let Some(Ok((key, _))) = &item {
            let last_key = self.last_key.get_or_insert_default();
            last_key.clear();
            last_key.extend_from_slice(key);
        }
        item
    }
}
