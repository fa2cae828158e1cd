//! Moves one space to the other engine while it stays in use.
//!
//! 1. The copy is filled page by page. Changes of the keys that it has go to both.
//! 2. Both are read again and compared, page by page.
//! 3. The copy durably loses its [`UNFINISHED`] key, and takes over. This is the commit.
//! 4. The original is removed.
//!
//! Batches wait for one page at a time, and for the commit's flush. Reads never wait.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::space::{ConvertibleSpace, Mirror, Writes};
use super::{ConvertibleEngine, UNFINISHED};
use crate::config::EngineKind;
use crate::store::{Batch, DamageLatch, Space, SpaceId, StoreError, Watched};

/// With [`KEY_BYTES`] for each key, a page is a batch that sled takes whole.
const PAGE_BYTES: usize = 64 << 10;
const KEY_BYTES: usize = 64;

/// The move of one space. Call [`Self::step`] until [`Self::is_committed`] or an error, and then [`Self::end`].
#[derive(Debug)]
pub struct Conversion {
    engine: Arc<ConvertibleEngine>,
    id: SpaceId,
    to: EngineKind,
    space: Arc<ConvertibleSpace>,
    original: Arc<dyn Space>,
    copy: Arc<dyn Space>,
    next: Step,
    copied_bytes: u64,
}

#[derive(Debug, Clone, PartialEq)]
enum Step {
    /// With the start of the page.
    Fill(Bound<Bytes>),
    Compare(Bound<Bytes>),
    Commit,
    End,
}

/// Keys with their values, and the range's end: the last key, or none if no more follow.
#[derive(PartialEq)]
struct Page(Vec<(Bytes, Option<Bytes>)>, Option<Bytes>);

impl Page {
    fn read(space: &dyn Space, start: Bound<Bytes>) -> Result<Self, StoreError> {
        let (mut items, mut bytes) = (Vec::new(), 0);
        for item in space.scan((start, Bound::Unbounded), false) {
            let (key, value) = item?;
            if key == UNFINISHED {
                continue;
            }
            bytes += key.len() + value.len() + KEY_BYTES;
            let last = (bytes >= PAGE_BYTES).then(|| key.clone());
            items.push((key, Some(value)));
            if last.is_some() {
                return Ok(Self(items, last));
            }
        }
        Ok(Self(items, None))
    }
}

fn set_unfinished(copy: &dyn Space, unfinished: bool) -> Result<(), StoreError> {
    let value = unfinished.then(|| Bytes::from_static(b"1"));
    copy.apply(Batch { changes: vec![(Bytes::from_static(UNFINISHED), value)] })
}

impl Conversion {
    /// Starts to move an open space to the directory's current engine. Only one conversion may run at a time. Damage
    /// in the original sets `latch`.
    ///
    /// # Errors
    /// [`StoreError::Dropped`] if the space is not open, otherwise as the engine fails.
    pub fn begin(
        engine: &Arc<ConvertibleEngine>,
        id: SpaceId,
        latch: &DamageLatch,
    ) -> Result<Self, StoreError> {
        let (slot, to) = (engine.slots.enter(id), engine.current());
        let space = slot.open().filter(|_| engine.home(id) != to);
        let space =
            space.ok_or_else(|| StoreError::Dropped { operation: "convert", space: id.to_string() })?;
        let target = engine.engine(to)?;
        target.drop_space(id)?;
        let copy = target.open_space(id)?;
        set_unfinished(&*copy, true)?;
        let mirror = Mirror { copy: Arc::clone(&copy), end: Bound::Excluded(Bytes::new()) };
        let mut writes = space.writes.lock();
        (writes.mirror, writes.missed) = (Some(mirror), None);
        drop(writes);
        let (original, next) =
            (Watched::wrap(Arc::clone(space.inner()), latch), Step::Fill(Bound::Unbounded));
        Ok(Self { engine: Arc::clone(engine), id, to, space, original, copy, next, copied_bytes: 0 })
    }

    /// The values' bytes in the pages that were copied.
    pub fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    pub fn is_committed(&self) -> bool {
        self.next == Step::End
    }

    /// Copies or compares one page, or commits. Blocks.
    ///
    /// # Errors
    /// [`StoreError`]. The space stays in its engine.
    pub fn step(&mut self) -> Result<(), StoreError> {
        if self.next == Step::Commit {
            // This leaves little to sync while batches wait.
            self.copy.flush()?;
        }
        let space = Arc::clone(&self.space);
        let mut guard = space.writes.lock();
        let writes = &mut *guard;
        let Some(mirror) = &mut writes.mirror else {
            return Err(match &writes.missed {
                Some(cause) => self.error(format!("the copy missed a write: {cause}")),
                None => StoreError::Dropped { operation: "convert", space: self.id.to_string() },
            });
        };
        self.next = match self.next.clone() {
            Step::Fill(start) => {
                let Page(changes, last) = Page::read(&*self.original, start)?;
                let values = changes.iter().flat_map(|(_, value)| value);
                self.copied_bytes += values.map(|value| value.len() as u64).sum::<u64>();
                self.copy.apply(Batch { changes })?;
                mirror.end = last.clone().map_or(Bound::Unbounded, Bound::Included);
                last.map_or(Step::Compare(Bound::Unbounded), |last| Step::Fill(Bound::Excluded(last)))
            }
            Step::Compare(start) => {
                let page = Page::read(&*self.original, start.clone())?;
                if page != Page::read(&*self.copy, start)? {
                    return Err(self.error("the copy differs from the original".to_owned()));
                }
                page.1.map_or(Step::Commit, |last| Step::Compare(Bound::Excluded(last)))
            }
            Step::Commit => self.commit(writes).map(|()| Step::End)?,
            Step::End => Step::End,
        };
        Ok(())
    }

    fn commit(&self, writes: &mut Writes) -> Result<(), StoreError> {
        let target = self.engine.engine(self.to)?;
        if let Some((_, damage)) = target.damaged().into_iter().find(|(id, _)| *id == self.id) {
            return Err(damage);
        }
        writes.mirror = None;
        if let Err(error) = set_unfinished(&*self.copy, false).and_then(|()| self.copy.flush()) {
            // The next start might find the copy complete, so the original must not get ahead of it.
            if target.drop_space(self.id).is_err() {
                writes.frozen = Some(format!("its conversion failed while committing: {error}"));
            }
            return Err(error);
        }
        self.space.replace(Arc::clone(&self.copy));
        self.engine.state.lock().homes.insert(self.id, self.to);
        Ok(())
    }

    /// Removes the original after the commit, and the copy before it. Blocks.
    ///
    /// # Errors
    /// [`StoreError`] when files cannot be removed. [`ConvertibleEngine::convert_to`] and the next start try again.
    pub fn end(self) -> Result<(), StoreError> {
        self.space.writes.lock().mirror = None;
        self.engine.remove_leftovers()
    }

    fn error(&self, detail: String) -> StoreError {
        StoreError::Engine { operation: "convert", space: self.id.to_string(), detail }
    }
}
