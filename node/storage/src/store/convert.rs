//! Lets a directory hold both storage engines, so that its spaces can be converted one at a time while they are in use.
//!
//! - The *root* engine has its files at the top of the directory. The directory was created with that engine.
//! - The *nested* engine is the other one. Its files are in a subdirectory with its name.
//! - The *target* engine gets new spaces, and conversions move spaces into it. It is either of the two.
//! - The *owner* of a space is the engine that serves the space's reads and writes.
//! - A *duplicate* is a space in an engine that is not its owner. A conversion makes a *copy* of the *original*. The
//!   copy is the duplicate until the conversion commits, and the original is the duplicate afterwards.
//!
//! No file records the owners, so [`ConvertibleEngine::open`] infers them. If both engines have a space, the one in
//! the target engine is the copy, and a complete copy wins. Two rules keep that inference right after any crash:
//!
//! 1. All duplicates are removed before the target changes.
//! 2. When a space is dropped, its duplicate is removed first.
//!
//! `copy` converts one space, and `space` keeps the handles of that space working meanwhile.

mod copy;
mod space;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use borough_proto::ReplicaId;
use parking_lot::Mutex;

pub use self::copy::SpaceConversion;
use self::space::ConvertibleSpace;
use super::files::{TRASH_PREFIX, create_dir, finish_removals, remove_dir};
use super::purge::{Deletions, not_yet, remove_marker};
use super::slots::Slots;
use super::{Engine, HoldsUserData, Pace, Space, SpaceId, StoreError, Verification, open};
use crate::config::EngineKind;
use crate::keeper::{Keeper, entries};

/// Marks a copy as incomplete. A conversion writes this key before any data, and removes it to commit. In a crash an
/// engine loses only its latest batches, so a copy that lacks any data either has this key or is empty.
const UNFINISHED: &[u8] = b"\xffunfinished-copy";

/// Opens an engine in a directory that exists.
pub(super) type Opener = Box<dyn Fn(EngineKind, &Path) -> Result<Arc<dyn Engine>, StoreError> + Send + Sync>;

/// The engines of a directory.
pub struct ConvertibleEngine {
    dir: PathBuf,
    opener: Opener,
    state: Arc<Mutex<EngineState>>,
    slots: Slots<ConvertibleSpace>,
    /// The engine that failed in the latest call of [`Engine::restore_files`].
    failed_to_restore: Mutex<Option<EngineKind>>,
    holds_user_data: OnceLock<HoldsUserData>,
}

#[derive(Clone)]
struct OpenEngine {
    kind: EngineKind,
    engine: Arc<dyn Engine>,
}

struct EngineState {
    root: OpenEngine,
    /// The nested engine stays open at least while it is the target or owns a space.
    nested: Option<Arc<dyn Engine>>,
    target: EngineKind,
    owners: BTreeMap<SpaceId, EngineKind>,
}

impl EngineState {
    fn nested_kind(&self) -> EngineKind {
        other(self.root.kind)
    }

    /// The engine `kind`, if it is open.
    fn find(&self, kind: EngineKind) -> Option<OpenEngine> {
        if kind == self.root.kind {
            return Some(self.root.clone());
        }
        self.nested.clone().map(|engine| OpenEngine { kind, engine })
    }

    fn uses(&self, kind: EngineKind) -> bool {
        self.target == kind || self.owners.values().any(|owner| *owner == kind)
    }

    /// Whether the space `id` that was found in the engine `kind` is a duplicate.
    fn is_duplicate(&self, id: SpaceId, kind: EngineKind) -> bool {
        self.owners.get(&id).is_some_and(|owner| *owner != kind)
    }
}

pub(super) fn other(kind: EngineKind) -> EngineKind {
    match kind {
        EngineKind::Sled => EngineKind::Fjall,
        EngineKind::Fjall => EngineKind::Sled,
    }
}

impl fmt::Debug for ConvertibleEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConvertibleEngine").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl ConvertibleEngine {
    /// Opens the engines of `dir`, and finishes or discards a conversion that a crash has interrupted.
    pub(super) fn open(
        dir: &Path,
        root: EngineKind,
        target: EngineKind,
        opener: Opener,
    ) -> Result<Self, StoreError> {
        let state = EngineState {
            root: OpenEngine { kind: root, engine: opener(root, dir)? },
            nested: None,
            target,
            owners: BTreeMap::new(),
        };
        let this = Self {
            dir: dir.to_owned(),
            opener,
            state: Arc::new(Mutex::new(state)),
            slots: Slots::default(),
            failed_to_restore: Mutex::default(),
            holds_user_data: OnceLock::new(),
        };
        let nested = other(root);
        if target == nested || dir.join(nested.name()).exists() {
            this.open_nested(nested)?;
        }
        let owners = this.infer_owners()?;
        this.state.lock().owners = owners;
        if let Err(error) = this.remove_leftovers() {
            tracing::warn!(%error, "failed to remove what an interrupted conversion has left");
        }
        Ok(this)
    }

    /// Decides which engine owns each space on disk, by the rule in the module's header.
    fn infer_owners(&self) -> Result<BTreeMap<SpaceId, EngineKind>, StoreError> {
        let target = self.target();
        let mut owners = BTreeMap::new();
        // Only the engine that is not the target can have originals.
        let source = self.state.lock().find(other(target));
        if let Some(OpenEngine { kind, engine }) = source {
            for id in engine.spaces()? {
                owners.insert(id, kind);
            }
        }
        // A space in the target engine that has an original is a copy, and replaces the original only if complete.
        let engine = self.engine(target)?;
        for id in engine.spaces()? {
            let has_original = owners.contains_key(&id);
            if !has_original || accept_copy(&*engine, id)? {
                owners.insert(id, target);
            }
        }
        Ok(owners)
    }

    fn open_nested(&self, kind: EngineKind) -> Result<(), StoreError> {
        let dir = self.dir.join(kind.name());
        create_dir(&dir)?;
        let engine = (self.opener)(kind, &dir)?;
        let mut state = self.state.lock();
        debug_assert_eq!(kind, state.nested_kind(), "the root engine was opened in {}", dir.display());
        state.nested = Some(engine);
        Ok(())
    }

    /// The open engines, the root engine first.
    fn engines(&self) -> Vec<OpenEngine> {
        let state = self.state.lock();
        [state.root.kind, state.nested_kind()].into_iter().filter_map(|kind| state.find(kind)).collect()
    }

    /// Those of the engines `kinds` that are open, in the given order.
    fn engines_in_order(&self, kinds: [EngineKind; 2]) -> Vec<OpenEngine> {
        let state = self.state.lock();
        kinds.into_iter().filter_map(|kind| state.find(kind)).collect()
    }

    fn engine(&self, kind: EngineKind) -> Result<Arc<dyn Engine>, StoreError> {
        let found = self.state.lock().find(kind);
        found.map(|open| open.engine).ok_or_else(|| StoreError::Engine {
            operation: "find engine",
            space: "any".to_owned(),
            detail: format!("{} is not open", kind.name()),
        })
    }

    fn is_duplicate(&self, id: SpaceId, kind: EngineKind) -> bool {
        self.state.lock().is_duplicate(id, kind)
    }

    /// Limits the deletions that call for a purge. It applies to spaces that are opened later. Without it, all do.
    pub fn purge_only_for(&self, holds_user_data: HoldsUserData) {
        self.holds_user_data.get_or_init(|| holds_user_data);
    }

    /// The engine that gets new spaces, and into which conversions move spaces.
    pub fn target(&self) -> EngineKind {
        self.state.lock().target
    }

    /// The engine that owns the space `id`, or that would own it if it were created.
    pub fn owner(&self, id: SpaceId) -> EngineKind {
        let state = self.state.lock();
        state.owners.get(&id).copied().unwrap_or(state.target)
    }

    /// Whether the engine `kind` is the target or owns a space.
    pub fn uses(&self, kind: EngineKind) -> bool {
        self.state.lock().uses(kind)
    }

    /// The spaces that the engine `kind` does not own.
    pub fn spaces_outside(&self, kind: EngineKind) -> Vec<SpaceId> {
        self.state.lock().owners.iter().filter(|(_, owner)| **owner != kind).map(|(id, _)| *id).collect()
    }

    /// Durably makes `kind` both the root engine and the target. Does nothing if the directory has spaces or was ever
    /// converted. No space may be opened meanwhile.
    ///
    /// # Errors
    /// [`StoreError`] when the marker cannot be written.
    pub fn adopt(&self, kind: EngineKind, keeper: &Keeper) -> Result<(), StoreError> {
        if self.target() == kind || !self.spaces()?.is_empty() || open::is_converted(&self.dir) {
            return Ok(());
        }
        let engine = (self.opener)(kind, &self.dir)?;
        open::write_name(&self.dir, open::MARKER, kind, |new, path| keeper.replace(new, path))?;
        let mut state = self.state.lock();
        state.root = OpenEngine { kind, engine };
        state.target = kind;
        Ok(())
    }

    /// Durably makes `kind` the target engine. It moves no space, and no [`SpaceConversion`] may be running.
    ///
    /// # Errors
    /// [`StoreError`] when files cannot be written or removed.
    pub fn set_target(&self, kind: EngineKind, keeper: &Keeper) -> Result<(), StoreError> {
        // Duplicates must be gone before the target changes. The next start would take an outdated original in the
        // new target engine for a complete copy, and discard the writes since the original was replaced.
        self.remove_leftovers()?;
        if self.target() == kind {
            return Ok(());
        }
        let is_open = self.state.lock().find(kind).is_some();
        if !is_open {
            self.open_nested(kind)?;
        }
        open::mark_converted(&self.dir, kind, keeper)?;
        self.state.lock().target = kind;
        Ok(())
    }

    /// Removes what conversions leave behind. No conversion may be running, because its copy is a duplicate too.
    fn remove_leftovers(&self) -> Result<(), StoreError> {
        self.remove_duplicates()?;
        self.remove_nested_if_unused()
    }

    fn remove_duplicates(&self) -> Result<(), StoreError> {
        for OpenEngine { kind, engine } in self.engines() {
            for id in engine.spaces()? {
                // The slot keeps the space from being dropped and created again between the check and the removal.
                let _slot = self.slots.enter(id);
                if self.is_duplicate(id, kind) {
                    engine.drop_space(id)?;
                }
            }
        }
        Ok(())
    }

    fn remove_nested_if_unused(&self) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        let kind = state.nested_kind();
        if state.uses(kind) {
            return Ok(());
        }
        let Some(nested) = state.nested.take() else { return Ok(()) };
        // Closing an engine can block, so the lock is released first.
        drop(state);
        drop(nested);
        remove_dir(&self.dir, kind.name())
    }
}

/// Returns whether a copy that was found at a start may replace its original. If so, the copy is durable.
fn accept_copy(engine: &dyn Engine, id: SpaceId) -> Result<bool, StoreError> {
    match flush_if_complete(engine, id) {
        // A damaged copy is discarded even if it was committed. The original may then be outdated, which the replica
        // detects from the original's applied position (I2).
        Err(error) if error.is_damage() => Ok(false),
        result => result,
    }
}

/// Flushes a copy if it has all the data, and returns whether it has.
fn flush_if_complete(engine: &dyn Engine, id: SpaceId) -> Result<bool, StoreError> {
    let copy = engine.open_space(id)?;
    let first_item = copy.scan((Bound::Unbounded, Bound::Unbounded), false).next().transpose()?;
    if first_item.is_none() || copy.get(UNFINISHED)?.is_some() {
        return Ok(false);
    }
    // The copy's last batches may have survived only in the page cache. Without this flush, a power loss after the
    // removal of the original would lose them.
    copy.flush()?;
    Ok(true)
}

/// Whether `path` is a directory that an engine is removing, or a rewritten one that has yet to replace its original.
fn is_temporary(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with(TRASH_PREFIX) || (name.ends_with(".new") && path.is_dir())
}

impl Engine for ConvertibleEngine {
    fn open_space(&self, id: SpaceId) -> Result<Arc<dyn Space>, StoreError> {
        let mut slot = self.slots.enter(id);
        if let Some(space) = slot.open() {
            return Ok(space);
        }
        let owner = {
            let mut state = self.state.lock();
            let target = state.target;
            *state.owners.entry(id).or_insert(target)
        };
        let inner = self.engine(owner)?.open_space(id)?;
        // An incomplete copy must not serve as the space. A start chooses such a copy if the original is gone, and
        // the copy was never committed or its engine has lost the commit. A failed read is ignored here, because
        // other damage is reported where the data is read.
        if open::is_converted(&self.dir) && matches!(inner.get(UNFINISHED), Ok(Some(_))) {
            let detail = "only a part of it was copied from the other engine".to_owned();
            return Err(StoreError::Damaged { space: id.to_string(), detail });
        }
        let holds_user_data = self.holds_user_data.get().copied().unwrap_or(|_, _| true);
        let deletions = Deletions::open(&self.dir, id, holds_user_data);
        let space = Arc::new(ConvertibleSpace::new(id, inner, deletions));
        slot.set(Arc::clone(&space));
        Ok(space)
    }

    fn spaces(&self) -> Result<Vec<SpaceId>, StoreError> {
        let mut spaces = BTreeSet::new();
        for open in self.engines() {
            spaces.extend(open.engine.spaces()?);
        }
        Ok(spaces.into_iter().collect())
    }

    fn drop_space(&self, id: SpaceId) -> Result<(), StoreError> {
        let mut slot = self.slots.enter(id);
        if let Some(space) = slot.take() {
            space.writes.lock().mirroring.stop();
        }
        remove_marker(&self.dir, id)?;
        // The duplicate is removed first. If a crash left only the duplicate, the next start would take that
        // incomplete or outdated data for the space.
        let owner = self.owner(id);
        for open in self.engines_in_order([other(owner), owner]) {
            open.engine.drop_space(id)?;
        }
        self.state.lock().owners.remove(&id);
        Ok(())
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        // The root engine measures the whole directory, which contains the nested engine's files.
        let root = Arc::clone(&self.state.lock().root.engine);
        root.disk_bytes()
    }

    fn shrink(&self, spaces: &[SpaceId], keep_free: u64, urgent: bool) -> Result<bool, StoreError> {
        let mut fitted = true;
        for OpenEngine { kind, engine } in self.engines() {
            if self.uses(kind) {
                let owned: Vec<_> = spaces.iter().copied().filter(|id| self.owner(*id) == kind).collect();
                fitted &= engine.shrink(&owned, keep_free, urgent)?;
            }
        }
        Ok(fitted)
    }

    fn purge(&self, id: SpaceId, keep_free: u64, pace: &Arc<Pace>) -> Result<bool, StoreError> {
        let dropped = || StoreError::Dropped { operation: "purge", space: id.to_string() };
        let space = self.slots.enter(id).open().ok_or_else(dropped)?;
        let _one_at_a_time = space.purging.lock();
        let owner = {
            let writes = space.writes.lock();
            // A purge rewrites only the original, and the copy's files may hold data that was deleted since it began.
            if writes.mirroring.is_on() {
                return Err(not_yet(id, "it is being converted to another engine"));
            }
            if !space.deletions.lock().begin_purge() {
                return Ok(false);
            }
            self.owner(id)
        };
        self.engine(owner)?.purge(id, keep_free, pace)?;
        // The slot keeps the space from being dropped while its purge marker is written. A marker that outlived its
        // space would make a new space with the same id look purged.
        let slot = self.slots.enter(id);
        if !slot.open().is_some_and(|open| Arc::ptr_eq(&open, &space)) {
            return Err(dropped());
        }
        space.deletions.lock().end_purge();
        Ok(true)
    }

    fn leftover(&self) -> Result<Option<String>, StoreError> {
        for OpenEngine { kind, engine } in self.engines() {
            if let Some(id) = engine.spaces()?.into_iter().find(|id| self.is_duplicate(*id, kind)) {
                return Ok(Some(format!("replica {} is being converted to another engine", id.replica)));
            }
            if let Some(leftover) = engine.leftover()? {
                return Ok(Some(leftover));
            }
        }
        let nested_dirs = EngineKind::ALL.map(|kind| self.dir.join(kind.name()));
        for dir in nested_dirs.iter().chain([&self.dir]) {
            finish_removals(dir)?;
            if let Some(path) = entries(dir).find(|path| is_temporary(path)) {
                return Ok(Some(format!("{} is being written or removed", path.display())));
            }
        }
        Ok(None)
    }

    fn tidy(&self, keep_free: u64) -> Result<(), StoreError> {
        self.engines().iter().try_for_each(|open| open.engine.tidy(keep_free))
    }

    fn check(&self) -> Result<(), StoreError> {
        self.engines().iter().try_for_each(|open| open.engine.check())
    }

    fn verify(&self, replica: ReplicaId) -> Verification {
        let mut steps = Vec::new();
        for OpenEngine { kind, engine } in self.engines() {
            let state = Arc::clone(&self.state);
            // Damage in a duplicate is not reported, or an intact replica would be replaced.
            steps.push(engine.verify(replica).filter(move |step| match step {
                Ok(_) => true,
                Err((id, _)) => !state.lock().is_duplicate(*id, kind),
            }));
        }
        Box::new(steps.into_iter().flatten())
    }

    fn damaged(&self) -> Vec<(SpaceId, StoreError)> {
        let mut damaged = Vec::new();
        for OpenEngine { kind, engine } in self.engines() {
            damaged.extend(engine.damaged().into_iter().filter(|(id, _)| !self.is_duplicate(*id, kind)));
        }
        damaged
    }

    fn restore_files(&self, keeper: &Arc<Keeper>) -> bool {
        let mut failed = self.failed_to_restore.lock();
        // The keeper tracks one loss for both engines, and an engine that has all its files reports that loss as over.
        // So the engine that failed last time goes first, and the other is not asked until that one has succeeded.
        let engines = match *failed {
            Some(kind) => self.engines_in_order([kind, other(kind)]),
            None => self.engines(),
        };
        for OpenEngine { kind, engine } in engines {
            if !engine.restore_files(keeper) {
                *failed = Some(kind);
                return false;
            }
        }
        *failed = None;
        true
    }

    fn convertible(self: Arc<Self>) -> Option<Arc<Self>> {
        Some(self)
    }

    fn share_cache(&self, shares: HashMap<ReplicaId, f64>) {
        self.engines().iter().for_each(|open| open.engine.share_cache(shares.clone()));
    }

    fn expect_spill(&self, id: SpaceId) {
        self.engines().iter().for_each(|open| open.engine.expect_spill(id));
    }

    fn takes_long_batches(&self) -> bool {
        self.engines().iter().all(|open| open.engine.takes_long_batches() || !self.uses(open.kind))
    }
}
