//! Opens the database, runs calls on it, and keeps its registry of spaces.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::{fmt, fs, io};

use arc_swap::ArcSwap;
use fjall::compaction::Leveled;
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use parking_lot::{Mutex, RwLock};

use super::mend::{self, Gap};
use super::restore::Files;
use super::space::Cursors;
use super::{BlockCache, Fault, KEYSPACES, PREFIX_BYTES, journal, manifest, parse_prefix, prefix, run};
use crate::keeper::Keeper;
use crate::store::files::{create_dir, failed, sync_dir};
use crate::store::value::{self, WHOLE};
use crate::store::{SpaceId, StoreError};

/// The total journal size above which memtables are flushed.
const JOURNAL_BYTES_MAX: u64 = 128 << 20;
/// Flushed memtables are merged with most of the level below, so larger memtables, and merging more at once,
/// cost less. Writers block while four memtables are waiting to be flushed.
const MEMTABLE_BYTES: u64 = 32 << 20;
/// How many flushed memtables are merged at once. A read that misses the cache checks the filter of each.
const MEMTABLES_MERGED: u8 = 8;
/// The first worker only flushes, and requeues compactions for the others. With only one other worker, it
/// would spin on requeueing while that worker compacts.
const WORKERS: usize = 3;
/// How often one call is repeated after a damaged table has stopped the database.
const REPEATS_MAX: usize = 16;

/// The database. It stays usable when it is reopened to replace tables.
pub(super) struct Store {
    pub dir: PathBuf,
    pub cache: BlockCache,
    /// `None` after a failed reopening.
    pub open: RwLock<Option<Open>>,
    /// Held while tables are replaced. The value is true once the database has failed for good.
    pub replacing: Mutex<bool>,
    /// Whether removed spaces may have left data to reclaim.
    pub has_garbage: AtomicBool,
    /// A compaction has replaced tables that are not deleted yet.
    pub has_old_tables: AtomicBool,
    /// Known from the first look for lost files on.
    pub keeper: OnceLock<Arc<Keeper>>,
}

/// One opening of the database.
pub(super) struct Open {
    pub cursors: Cursors,
    pub data: Keyspace,
    /// A space's state under its prefix, and its gaps under longer keys.
    pub registry: Keyspace,
    pub database: Database,
    pub gaps: ArcSwap<Vec<(SpaceId, Gap)>>,
    pub files: Files,
}

impl Open {
    pub fn new(dir: &Path, cache: &BlockCache) -> Result<Self, StoreError> {
        // Without workers, no compaction can meet other damage and refuse the write.
        mend::register_gaps(dir, || Self::with_workers(dir, cache, 0))?;
        Self::with_workers(dir, cache, WORKERS)
    }

    /// Opens a new database beside the one that the file of gaps belongs to.
    pub fn without_gaps_file(dir: &Path, cache: &BlockCache) -> Result<Self, StoreError> {
        Self::with_workers(dir, cache, WORKERS)
    }

    fn with_workers(dir: &Path, cache: &BlockCache, workers: usize) -> Result<Self, StoreError> {
        let open = || -> Result<Self, Fault> {
            if dir.join(KEYSPACES).try_exists()? {
                for keyspace in fs::read_dir(dir.join(KEYSPACES))? {
                    if let Some(damage) = manifest::damage(&keyspace?.path())? {
                        return Err(Fault::Damaged(damage));
                    }
                }
            }
            let mut config = Database::builder(dir)
                // Every table then stays open, so that a deleted one can be restored.
                .max_cached_files(None)
                .max_journaling_size(JOURNAL_BYTES_MAX)
                .worker_threads_unchecked(workers)
                .into_config();
            config.cache = cache.get();
            let database = Database::open(config)?;
            let options = || {
                let compaction = Leveled::default().with_l0_threshold(MEMTABLES_MERGED);
                KeyspaceCreateOptions::default()
                    .max_memtable_size(MEMTABLE_BYTES)
                    .compaction_strategy(Arc::new(compaction))
            };
            let data = database.keyspace("data", options)?;
            let registry = database.keyspace("spaces", KeyspaceCreateOptions::default)?;
            let (files, gaps) = (Files::new(dir, [&data, &registry]), ArcSwap::default());
            let open = Self { cursors: Cursors::default(), data, registry, database, gaps, files };
            open.load_gaps()?;
            // The first look learns which files these are.
            open.lost_files();
            Ok(open)
        };
        let opened = match run("open", &"any", dir, open) {
            Err(StoreError::Damaged { .. })
                if journal::truncate_torn_tail(dir).map_err(failed("truncate the journal in", dir))? =>
            {
                run("open", &"any", dir, open)?
            }
            opened => opened?,
        };
        sync_dir(dir)?;
        // fjall syncs the contents of a keyspace's directory, but not that directory's own entry (I3).
        sync_dir(&dir.join(KEYSPACES))?;
        Ok(opened)
    }

    /// Detects background failures, which fjall reports only when it is asked to write.
    pub fn check(&self) -> Result<(), Fault> {
        Ok(self.database.persist(PersistMode::Buffer)?)
    }

    pub fn registered(&self) -> Result<Vec<(SpaceId, u8)>, Fault> {
        let mut registered = Vec::new();
        for entry in self.registry.iter() {
            let (key, stored) = entry.into_inner()?;
            if key.len() > PREFIX_BYTES {
                continue;
            }
            let id = parse_prefix(&key).ok_or_else(|| "registry key has the wrong size".to_owned())?;
            let &[state] = value::decode_whole(&key, &stored)? else {
                return Err(Fault::Damaged("registry entry has the wrong size".to_owned()));
            };
            registered.push((id, state));
        }
        Ok(registered)
    }
}

impl Store {
    pub fn open(dir: &Path, cache: &BlockCache) -> Result<Self, StoreError> {
        if is_partly_created(dir).map_err(failed("examine", dir))? {
            fs::remove_dir_all(dir).map_err(failed("remove", dir))?;
        }
        create_dir(dir)?;
        Ok(Self {
            dir: dir.to_owned(),
            cache: cache.clone(),
            open: RwLock::new(Some(Open::new(dir, cache)?)),
            replacing: Mutex::new(false),
            has_garbage: AtomicBool::new(true),
            has_old_tables: AtomicBool::new(false),
            keeper: OnceLock::new(),
        })
    }

    /// [`Self::run_for`], for work that concerns no single space.
    pub fn run<T>(
        &self,
        operation: &'static str,
        work: impl FnMut(&Open) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        self.run_for(operation, &"any", work)
    }

    /// Runs `work`, and again if it failed because a damaged table had stopped the database.
    pub fn run_for<T>(
        &self,
        operation: &'static str,
        space: &dyn fmt::Display,
        mut work: impl FnMut(&Open) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        let mut repeats = 0;
        loop {
            match self.run_once(operation, space, &mut work) {
                Err(StoreError::Engine { .. }) if repeats < REPEATS_MAX && self.revive() => repeats += 1,
                result => return result,
            }
        }
    }

    pub fn run_once<T>(
        &self,
        operation: &'static str,
        space: &dyn fmt::Display,
        work: impl FnOnce(&Open) -> Result<T, Fault>,
    ) -> Result<T, StoreError> {
        let open = self.open.read();
        run(operation, space, &self.dir, || work(open.as_ref().ok_or(fjall::Error::Poisoned)?))
    }

    pub fn registered(&self) -> Result<Vec<(SpaceId, u8)>, StoreError> {
        self.run("list spaces", Open::registered)
    }

    pub fn is_registered(&self, id: SpaceId) -> Result<bool, StoreError> {
        self.run("find space", |open| Ok(open.registry.contains_key(prefix(id))?))
    }

    /// Durably records the state of a space in the registry.
    pub fn register(&self, id: SpaceId, state: u8) -> Result<(), StoreError> {
        self.run("register space", |open| {
            let key = prefix(id);
            open.registry.insert(key, value::encode(WHOLE, &key, &[state]))?;
            Ok(open.database.persist(PersistMode::SyncAll)?)
        })
    }
}

/// Whether a crash left a partly created database in `dir`, which fjall would refuse to open. It has a
/// journal but no version file, and therefore no keyspaces.
fn is_partly_created(dir: &Path) -> io::Result<bool> {
    let is_versioned = fs::metadata(dir.join("version")).is_ok_and(|version| version.len() > 0);
    if is_versioned || !dir.join("0.jnl").exists() {
        return Ok(false);
    }
    match fs::read_dir(dir.join(KEYSPACES)) {
        Ok(mut keyspaces) => Ok(keyspaces.next().is_none()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(e) => Err(e),
    }
}
