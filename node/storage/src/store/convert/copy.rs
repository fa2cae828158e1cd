//! Converts one space to the target engine while the space stays in use.
//!
//! A *page* is a range of keys with about [`PAGE_BYTES`] of data. *Mirroring* applies every batch to both the original
//! and the copy, from the start of the conversion until its commit. The parent module defines the other terms.
//!
//! 1. The copy gets the [`UNFINISHED`] key, and is then filled page by page.
//! 2. The original and the copy are read again and compared, page by page.
//! 3. The [`UNFINISHED`] key is durably removed, and the copy replaces the original. This is the commit.
//! 4. The original is removed.
//!
//! Batches wait while a page is written or compared, and for the commit's flush. They do not wait while a page is read,
//! because a scan may have to skip any number of deleted keys. Reads never wait.

use std::collections::HashSet;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::space::{ConvertibleSpace, Mirror, Mirroring, WriteState};
use super::{ConvertibleEngine, UNFINISHED, other};
use crate::config::EngineKind;
use crate::store::{Batch, DamageLatch, KeyRange, Space, SpaceId, StoreError, Watched};

/// The size of a page, counting [`KEY_OVERHEAD_BYTES`] for each key. sled takes a batch of this size whole.
const PAGE_BYTES: usize = 64 << 10;
const KEY_OVERHEAD_BYTES: usize = 64;

/// The conversion of one space. Call [`Self::step`] until [`Self::is_committed`] or an error, and then [`Self::end`].
#[derive(Debug)]
pub struct SpaceConversion {
    engines: Arc<ConvertibleEngine>,
    id: SpaceId,
    target: EngineKind,
    space: Arc<ConvertibleSpace>,
    original: Arc<dyn Space>,
    copy: Arc<dyn Space>,
    phase: CopyPhase,
    copied_bytes: u64,
}

/// What the next step of a conversion does.
#[derive(Debug, Clone, PartialEq)]
enum CopyPhase {
    /// It copies the page that starts at this bound.
    Fill(Bound<Bytes>),
    /// It compares the page that starts at this bound.
    Compare(Bound<Bytes>),
    /// It replaces the original with the copy.
    Commit,
    /// No step is left.
    Committed,
}

/// Keys and values, in the form of a batch's changes.
type Items = Vec<(Bytes, Option<Bytes>)>;

/// A page as it was read while batches went on.
#[derive(Default)]
pub(super) struct CopyPage {
    original: Items,
    /// The same range of the copy. It is read only in [`CopyPhase::Compare`].
    copy: Items,
    /// The page's last key, or `None` if the page extends to the end of the space.
    last_key: Option<Bytes>,
}

struct ScannedItems {
    items: Items,
    /// The key that reached the size limit, or `None` if the whole range was read.
    stopped_at: Option<Bytes>,
}

/// Reads `range`, without the [`UNFINISHED`] key, until the items have `bytes_max`.
fn read_items(space: &dyn Space, range: KeyRange, bytes_max: usize) -> Result<ScannedItems, StoreError> {
    let mut items = Vec::new();
    let mut bytes = 0;
    for item in space.scan(range, false) {
        let (key, value) = item?;
        if key == UNFINISHED {
            continue;
        }
        bytes += key.len() + value.len() + KEY_OVERHEAD_BYTES;
        if bytes >= bytes_max {
            items.push((key.clone(), Some(value)));
            return Ok(ScannedItems { items, stopped_at: Some(key) });
        }
        items.push((key, Some(value)));
    }
    Ok(ScannedItems { items, stopped_at: None })
}

fn mark_unfinished(copy: &dyn Space) -> Result<(), StoreError> {
    copy.apply(Batch { changes: vec![(Bytes::from_static(UNFINISHED), Some(Bytes::from_static(b"1")))] })
}

/// Durably removes the [`UNFINISHED`] key. From then on, a start chooses the copy over the original.
fn mark_complete(copy: &dyn Space) -> Result<(), StoreError> {
    copy.apply(Batch { changes: vec![(Bytes::from_static(UNFINISHED), None)] })?;
    copy.flush()
}

fn dropped(id: SpaceId) -> StoreError {
    StoreError::Dropped { operation: "convert", space: id.to_string() }
}

impl SpaceConversion {
    /// Starts to convert an open space to the directory's target engine. Only one conversion may run at a time. Damage
    /// in the original sets `latch`.
    ///
    /// # Errors
    /// [`StoreError::Dropped`] if the space is not open or the target engine already owns it, otherwise as the engine
    /// fails.
    pub fn begin(
        engines: &Arc<ConvertibleEngine>,
        id: SpaceId,
        latch: &DamageLatch,
    ) -> Result<Self, StoreError> {
        // The slot is held until mirroring is on. Dropping the space then stops the mirroring, and so the conversion.
        let slot = engines.slots.enter(id);
        let target = engines.target();
        let Some(space) = slot.open() else { return Err(dropped(id)) };
        if engines.owner(id) == target {
            return Err(dropped(id));
        }
        let target_engine = engines.engine(target)?;
        // An earlier attempt may have left a copy, which has missed the batches since then.
        target_engine.drop_space(id)?;
        let copy = target_engine.open_space(id)?;
        // The mark precedes all data, or a start after a crash would take a partial copy for a complete one.
        mark_unfinished(&*copy)?;
        let mirror = Mirror { copy: Arc::clone(&copy), written: HashSet::new() };
        space.writes.lock().mirroring = Mirroring::On(mirror);
        let original = Watched::wrap(Arc::clone(space.inner()), latch);
        Ok(Self {
            engines: Arc::clone(engines),
            id,
            target,
            space,
            original,
            copy,
            phase: CopyPhase::Fill(Bound::Unbounded),
            copied_bytes: 0,
        })
    }

    /// The bytes of the values in the pages that were copied.
    pub fn copied_bytes(&self) -> u64 {
        self.copied_bytes
    }

    pub fn is_committed(&self) -> bool {
        self.phase == CopyPhase::Committed
    }

    /// Copies or compares one page, or commits. Blocks.
    ///
    /// # Errors
    /// [`StoreError`]. The original keeps serving the space.
    pub fn step(&mut self) -> Result<(), StoreError> {
        let page = self.prepare_step();
        self.finish_step(page)
    }

    /// The first half of a step, which batches do not wait for. The page is empty in phases that need none.
    pub(super) fn prepare_step(&self) -> Result<CopyPage, StoreError> {
        if let Mirroring::On(mirror) = &mut self.space.writes.lock().mirroring {
            mirror.written.clear();
        }
        match &self.phase {
            CopyPhase::Fill(start) => self.read_original(start),
            CopyPhase::Compare(start) => self.read_both(start),
            CopyPhase::Commit => {
                // This flush leaves little for the commit's own flush, which batches wait for.
                self.copy.flush()?;
                Ok(CopyPage::default())
            }
            CopyPhase::Committed => Ok(CopyPage::default()),
        }
    }

    fn read_original(&self, start: &Bound<Bytes>) -> Result<CopyPage, StoreError> {
        let scanned = read_items(&*self.original, (start.clone(), Bound::Unbounded), PAGE_BYTES)?;
        Ok(CopyPage { original: scanned.items, copy: Vec::new(), last_key: scanned.stopped_at })
    }

    fn read_both(&self, start: &Bound<Bytes>) -> Result<CopyPage, StoreError> {
        let mut page = self.read_original(start)?;
        let end = page.last_key.clone().map_or(Bound::Unbounded, Bound::Included);
        page.copy = read_items(&*self.copy, (start.clone(), end), usize::MAX)?.items;
        Ok(page)
    }

    /// The second half of a step, during which no batch is applied.
    pub(super) fn finish_step(&mut self, page: Result<CopyPage, StoreError>) -> Result<(), StoreError> {
        let space = Arc::clone(&self.space);
        let mut writes = space.writes.lock();
        // These errors take precedence over an error in `page`, which a dropped space or a failed copy may have caused.
        let mirror = match &writes.mirroring {
            Mirroring::On(mirror) => mirror,
            Mirroring::Failed(cause) => return Err(self.error(format!("the copy missed a write: {cause}"))),
            Mirroring::Off => return Err(dropped(self.id)),
        };
        let mut page = page?;
        // The page may have outdated values for keys that were written while it was read. Mirroring has given the copy
        // their new values, which the page must neither overwrite nor be compared with.
        page.original.retain(|(key, _)| !mirror.written.contains(key));
        page.copy.retain(|(key, _)| !mirror.written.contains(key));
        self.phase = match self.phase {
            CopyPhase::Fill(_) => self.fill(page)?,
            CopyPhase::Compare(_) => self.compare(page)?,
            CopyPhase::Commit => {
                self.commit(&mut writes)?;
                CopyPhase::Committed
            }
            CopyPhase::Committed => CopyPhase::Committed,
        };
        Ok(())
    }

    /// Writes `page` to the copy, and returns the next phase.
    fn fill(&mut self, page: CopyPage) -> Result<CopyPhase, StoreError> {
        let values = page.original.iter().flat_map(|(_, value)| value);
        self.copied_bytes += values.map(|value| value.len() as u64).sum::<u64>();
        self.copy.apply(Batch { changes: page.original })?;
        Ok(match page.last_key {
            Some(key) => CopyPhase::Fill(Bound::Excluded(key)),
            None => CopyPhase::Compare(Bound::Unbounded),
        })
    }

    /// Checks that `page` is the same in the original and in the copy, and returns the next phase.
    fn compare(&self, page: CopyPage) -> Result<CopyPhase, StoreError> {
        if page.original != page.copy {
            return Err(self.error("the copy differs from the original".to_owned()));
        }
        Ok(match page.last_key {
            Some(key) => CopyPhase::Compare(Bound::Excluded(key)),
            None => CopyPhase::Commit,
        })
    }

    /// Makes the target engine the owner, first on disk and then in memory.
    fn commit(&self, writes: &mut WriteState) -> Result<(), StoreError> {
        let target_engine = self.engines.engine(self.target)?;
        if let Some((_, damage)) = target_engine.damaged().into_iter().find(|(id, _)| *id == self.id) {
            return Err(damage);
        }
        writes.mirroring.stop();
        if let Err(error) = mark_complete(&*self.copy) {
            // The commit may have reached the disk, in which case the next start would choose the copy and lose all
            // later batches. So either the copy is removed, or the space takes no more batches.
            let removed = target_engine.drop_space(self.id);
            if removed.is_err() {
                writes.frozen = Some(format!("its conversion failed while committing: {error}"));
            }
            return Err(error);
        }
        self.space.replace(Arc::clone(&self.copy));
        let previous_owner = self.engines.state.lock().owners.insert(self.id, self.target);
        // Dropping the space stops the mirroring before it forgets the owner, and the mirroring was still on.
        debug_assert_eq!(
            previous_owner,
            Some(other(self.target)),
            "the owner of {} before its commit",
            self.id
        );
        Ok(())
    }

    /// Removes the original if the conversion has committed, and otherwise the copy. Blocks.
    ///
    /// # Errors
    /// [`StoreError`] when files cannot be removed. [`ConvertibleEngine::set_target`] and the next start try again.
    pub fn end(self) -> Result<(), StoreError> {
        self.space.writes.lock().mirroring.stop();
        self.engines.remove_leftovers()
    }

    fn error(&self, detail: String) -> StoreError {
        StoreError::Engine { operation: "convert", space: self.id.to_string(), detail }
    }
}
