//! A handle that follows its space from one engine to the other, in the middle of a scan too.

use std::collections::HashSet;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::store::purge::Deletions;
use crate::store::{Batch, KeyRange, Scan, Space, SpaceId, StoreError};

#[derive(Debug)]
pub(super) struct ConvertibleSpace {
    id: SpaceId,
    first: Link,
    /// Held while a batch is applied, and while a conversion needs the space and its copy to stand still.
    pub writes: Mutex<WriteState>,
    /// Lock it after `writes`.
    pub deletions: Mutex<Deletions>,
    /// Held throughout a purge. Lock it first.
    pub purging: Mutex<()>,
}

/// The space in one engine. Scans borrow it, so it stays when the next has replaced it. It holds no files once dropped.
#[derive(Debug)]
struct Link {
    space: Arc<dyn Space>,
    next: OnceLock<Box<Link>>,
}

/// What happens to the batches of a space.
#[derive(Debug, Default)]
pub(super) struct WriteState {
    pub mirroring: Mirroring,
    /// Why all batches are refused until the space is opened again. It is set when a commit has an unknown outcome.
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

impl Link {
    fn last(&self) -> &Self {
        let mut link = self;
        while let Some(next) = link.next.get() {
            link = next;
        }
        link
    }
}

impl ConvertibleSpace {
    pub fn new(id: SpaceId, space: Arc<dyn Space>, deletions: Deletions) -> Self {
        let (first, deletions) = (Link { space, next: OnceLock::new() }, Mutex::new(deletions));
        Self { id, first, writes: Mutex::default(), deletions, purging: Mutex::default() }
    }

    pub fn inner(&self) -> &Arc<dyn Space> {
        &self.first.last().space
    }

    /// Sends all further calls to `space`. The caller holds `writes`.
    pub fn replace(&self, space: Arc<dyn Space>) {
        let replaced = self.first.last().next.set(Box::new(Link { space, next: OnceLock::new() }));
        assert!(replaced.is_ok(), "{} was replaced twice at once", self.id);
    }

    /// Repeats `call` if the space was replaced meanwhile, because the original may be gone.
    fn run<T>(&self, call: impl Fn(&dyn Space) -> T) -> T {
        loop {
            let link = self.first.last();
            let result = call(&*link.space);
            if link.next.get().is_none() {
                return result;
            }
        }
    }
}

impl Space for ConvertibleSpace {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.run(|space| space.get(key))
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        let link = self.first.last();
        Box::new(Following {
            link,
            scan: link.space.scan(range.clone(), reverse),
            range,
            reverse,
            last: None,
        })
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

    fn flush(&self) -> Result<(), StoreError> {
        self.run(|space| space.flush())
    }
}

/// A scan that goes on in the next link.
struct Following<'a> {
    link: &'a Link,
    scan: Scan<'a>,
    range: KeyRange,
    reverse: bool,
    /// The last key that it has returned.
    last: Option<Vec<u8>>,
}

impl Iterator for Following<'_> {
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let item = self.scan.next();
            if self.link.next.get().is_none() {
                if let Some(Ok((key, _))) = &item {
                    let last = self.last.get_or_insert_default();
                    last.clear();
                    last.extend_from_slice(key);
                }
                return item;
            }
            if let Some(last) = self.last.take() {
                *(if self.reverse { &mut self.range.1 } else { &mut self.range.0 }) =
                    Bound::Excluded(last.into());
            }
            let link = self.link.last();
            (self.link, self.scan) = (link, link.space.scan(self.range.clone(), self.reverse));
        }
    }
}
