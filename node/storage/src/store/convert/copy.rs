//! Moves one space to the other engine while it stays in use.
//!
//! 1. The copy is filled page by page. Every batch goes to both meanwhile.
//! 2. Both are read again and compared, page by page.
//! 3. The copy durably loses its [`UNFINISHED`] key, and takes over. This is the commit.
//! 4. The original is removed.
//!
//! Batches wait while a page is written, and for the commit's flush. They go on while a page is read, because that may
//! pass any number of deleted keys. Reads never wait.

use std::collections::HashSet;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::space::{ConvertibleSpace, Mirror, Mirroring, WriteState};
use super::{ConvertibleEngine, UNFINISHED};
use crate::config::EngineKind;
use crate::store::{Batch, DamageLatch, KeyRange, Space, SpaceId, StoreError, Watched};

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

type Items = Vec<(Bytes, Option<Bytes>)>;

/// A range of keys with their values.
#[derive(Default)]
pub(super) struct Page {
    original: Items,
    /// Read only for a comparison.
    copy: Items,
    /// The range's last key, unless no more follow.
    last: Option<Bytes>,
}

/// Also returns the last key if it has stopped at `bytes_max`.
fn read_items(
    space: &dyn Space,
    range: KeyRange,
    bytes_max: usize,
) -> Result<(Items, Option<Bytes>), StoreError> {
    let (mut items, mut bytes) = (Vec::new(), 0);
    for item in space.scan(range, false) {
        let (key, value) = item?;
        if key == UNFINISHED {
            continue;
        }
        bytes += key.len() + value.len() + KEY_BYTES;
        let last = (bytes >= bytes_max).then(|| key.clone());
        items.push((key, Some(value)));
        if last.is_some() {
            return Ok((items, last));
        }
    }
    Ok((items, None))
}

fn set_unfinished(copy: &dyn Space, unfinished: bool) -> Result<(), StoreError> {
    let value = unfinished.then(|| Bytes::from_static(b"1"));
    copy.apply(Batch { changes: vec![(Bytes::from_static(UNFINISHED), value)] })
}

fn dropped(id: SpaceId) -> StoreError {
    StoreError::Dropped { operation: "convert", space: id.to_string() }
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
        let (slot, to) = (engine.slots.enter(id), engine.target());
        let space = slot.open().filter(|_| engine.owner(id) != to);
        let space = space.ok_or_else(|| dropped(id))?;
        let target = engine.engine(to)?;
        target.drop_space(id)?;
        let copy = target.open_space(id)?;
        set_unfinished(&*copy, true)?;
        let mirror = Mirror { copy: Arc::clone(&copy), written: HashSet::new() };
        space.writes.lock().mirroring = Mirroring::On(mirror);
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
        let page = self.read();
        self.finish(page)
    }

    /// The part of a step that batches do not wait for.
    pub(super) fn read(&self) -> Result<Page, StoreError> {
        if let Mirroring::On(mirror) = &mut self.space.writes.lock().mirroring {
            mirror.written.clear();
        }
        let start = match &self.next {
            Step::Fill(start) | Step::Compare(start) => start,
            // This leaves little to sync while batches wait.
            Step::Commit => return self.copy.flush().map(|()| Page::default()),
            Step::End => return Ok(Page::default()),
        };
        let (original, last) = read_items(&*self.original, (start.clone(), Bound::Unbounded), PAGE_BYTES)?;
        let mut page = Page { original, copy: Vec::new(), last };
        if matches!(self.next, Step::Compare(_)) {
            let end = page.last.clone().map_or(Bound::Unbounded, Bound::Included);
            page.copy = read_items(&*self.copy, (start.clone(), end), usize::MAX)?.0;
        }
        Ok(page)
    }

    pub(super) fn finish(&mut self, page: Result<Page, StoreError>) -> Result<(), StoreError> {
        let space = Arc::clone(&self.space);
        let mut guard = space.writes.lock();
        let writes = &mut *guard;
        let mirror = match &writes.mirroring {
            Mirroring::On(mirror) => mirror,
            Mirroring::Failed(cause) => return Err(self.error(format!("the copy missed a write: {cause}"))),
            Mirroring::Off => return Err(dropped(self.id)),
        };
        let Page { mut original, mut copy, last } = page?;
        // What was read of these keys may be outdated, and the copy has their new values.
        for items in [&mut original, &mut copy] {
            items.retain(|(key, _)| !mirror.written.contains(key));
        }
        self.next = match self.next {
            Step::Fill(_) => {
                let values = original.iter().flat_map(|(_, value)| value);
                self.copied_bytes += values.map(|value| value.len() as u64).sum::<u64>();
                self.copy.apply(Batch { changes: original })?;
                last.map_or(Step::Compare(Bound::Unbounded), |last| Step::Fill(Bound::Excluded(last)))
            }
            Step::Compare(_) if original != copy => {
                return Err(self.error("the copy differs from the original".to_owned()));
            }
            Step::Compare(_) => last.map_or(Step::Commit, |last| Step::Compare(Bound::Excluded(last))),
            Step::Commit => self.commit(writes).map(|()| Step::End)?,
            Step::End => Step::End,
        };
        Ok(())
    }

    fn commit(&self, writes: &mut WriteState) -> Result<(), StoreError> {
        let target = self.engine.engine(self.to)?;
        if let Some((_, damage)) = target.damaged().into_iter().find(|(id, _)| *id == self.id) {
            return Err(damage);
        }
        writes.mirroring.stop();
        if let Err(error) = set_unfinished(&*self.copy, false).and_then(|()| self.copy.flush()) {
            // The next start might find the copy complete, so the original must not get ahead of it.
            if target.drop_space(self.id).is_err() {
                writes.frozen = Some(format!("its conversion failed while committing: {error}"));
            }
            return Err(error);
        }
        self.space.replace(Arc::clone(&self.copy));
        self.engine.state.lock().owners.insert(self.id, self.to);
        Ok(())
    }

    /// Removes the original after the commit, and the copy before it. Blocks.
    ///
    /// # Errors
    /// [`StoreError`] when files cannot be removed. [`ConvertibleEngine::set_target`] and the next start try again.
    pub fn end(self) -> Result<(), StoreError> {
        self.space.writes.lock().mirroring.stop();
        self.engine.remove_leftovers()
    }

    fn error(&self, detail: String) -> StoreError {
        StoreError::Engine { operation: "convert", space: self.id.to_string(), detail }
    }
}
