//! Restores a database whose files were deleted or replaced (I17).
//!
//! Its tables stay open and the rest is in memory, so every key can still be read. Lost tables are replaced with copies.
//! After any other loss, all keys are copied into a new database while calls wait.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use fjall::{AbstractTree, Keyspace, PersistMode};
use parking_lot::Mutex;

use super::{DATABASE, Fault, KEYSPACES, Open, Store, manifest, run};
use crate::keeper::{FileId, FixedFiles, Keeper, Part, ensure_room, entries, is_gone};
use crate::store::StoreError;
use crate::store::damage::catch_panic;
use crate::store::files::{TRASH_PREFIX, create_dir, failed, remove_dir};
use crate::store::fjall::{complete_copy, use_complete_copy};

const TABLES: &str = "tables";
const BATCH_BYTES: usize = 1 << 20;
/// The most that journals and compactions add to a copy while it is written.
const COPY_EXTRA_BYTES_MAX: u64 = 512 << 20;

/// The files of one opening of the database.
pub(super) struct Files {
    dir: PathBuf,
    fixed: FixedFiles,
    /// The tables and journals at the last look. fjall does not reuse their names.
    seen: Mutex<HashMap<PathBuf, FileId>>,
}

impl Files {
    pub fn new(dir: &Path, keyspaces: [&Keyspace; 2]) -> Self {
        // fjall's own keyspace changes only when another is created.
        let own = dir.join(KEYSPACES).join("0");
        let fixed = [dir.join("version"), dir.join("lock")].into_iter();
        let fixed = fixed.chain(keyspaces.map(|keyspace| keyspace.path().join(TABLES)));
        let fixed = FixedFiles::new(fixed.chain(entries(&own)).chain(entries(&own.join(TABLES))));
        Self { dir: dir.to_owned(), fixed, seen: Mutex::default() }
    }
}

impl Open {
    pub fn lost_files(&self) -> Vec<PathBuf> {
        let (mut seen, mut lost) = (self.files.seen.lock(), self.files.fixed.lost());
        let before = std::mem::take(&mut *seen);
        let mut is_lost = |path: &Path| match before.get(path).map_or_else(|| FileId::at(path), |&id| Ok(id))
        {
            Ok(id) => {
                seen.insert(path.to_owned(), id);
                id.has_left(path)
            }
            Err(error) => is_gone(&error),
        };
        for keyspace in [&self.data, &self.registry] {
            // No compaction deletes these tables while their version is held.
            let version = keyspace.tree.current_version();
            lost.extend(
                version.iter_tables().map(|table| table.path.to_path_buf()).filter(|path| is_lost(path)),
            );
            lost.extend(manifest::lost(keyspace.path(), version.id()));
        }
        // fjall tells only the number of its journals, and may add or delete one at any time.
        lost.extend(self.journals().filter(|path| is_lost(path) && path.exists()));
        if self.lacks_journal() && self.lacks_journal() {
            lost.push(self.files.dir.join("*.jnl"));
        }
        lost
    }

    fn journals(&self) -> impl Iterator<Item = PathBuf> {
        entries(&self.files.dir).filter(|path| path.extension().is_some_and(|extension| extension == "jnl"))
    }

    fn lacks_journal(&self) -> bool {
        let expected = || catch_panic(|| self.database.journal_count()).unwrap_or(0);
        let (before, found) = (expected(), self.journals().count());
        // A listing also comes back empty if the process is out of descriptors.
        found < before.min(expected())
            && fs::read_dir(&self.files.dir).err().is_none_or(|error| is_gone(&error))
    }

    /// Whether any files are lost apart from these tables.
    pub fn lacks_more_than(&self, tables: &[u64]) -> bool {
        let path = |id: &u64| self.data.path().join(TABLES).join(id.to_string());
        let tables: Vec<_> = tables.iter().map(path).collect();
        self.lost_files().iter().any(|lost| !tables.contains(lost))
    }

    fn copy_to(&self, copy: &Self) -> Result<(), Fault> {
        for (from, to) in [(&self.registry, &copy.registry), (&self.data, &copy.data)] {
            let (mut batch, mut bytes) = (copy.database.batch(), 0);
            for entry in from.iter() {
                let (key, value) = entry.into_inner()?;
                bytes += key.len() + value.len();
                batch.insert(to, key, value);
                if bytes >= BATCH_BYTES {
                    std::mem::replace(&mut batch, copy.database.batch()).commit()?;
                    bytes = 0;
                }
            }
            batch.commit()?;
        }
        Ok(copy.database.persist(PersistMode::SyncAll)?)
    }
}

impl Store {
    pub fn lost_files(&self) -> Vec<PathBuf> {
        self.open.read().as_ref().map(Open::lost_files).unwrap_or_default()
    }

    /// Returns whether all files are in place. The caller holds `replacing`.
    pub fn restore(&self, keeper: &Keeper) -> bool {
        let lost = self.lost_files();
        keeper.restore(Part::Engine, &lost, || {
            let sizes = self.run_once("restore", &"any", |open| {
                let version = open.data.tree.current_version();
                let tables = version.iter_tables().filter(|table| lost.contains(&*table.path));
                let tables: Vec<_> = tables.map(|table| (table.id(), table.metadata.file_size)).collect();
                Ok((tables, open.data.disk_space() + open.database.write_buffer_size()))
            });
            let (tables, bytes) = sizes.map_err(|error| error.to_string())?;
            create_dir(&self.dir).map_err(|error| error.to_string())?;
            let restored = if tables.len() == lost.len() {
                ensure_room(&self.dir, tables.iter().map(|(_, bytes)| bytes).sum())?;
                self.copy_tables(tables.into_iter().map(|(id, _)| id))
            } else {
                ensure_room(&self.dir, bytes + bytes.min(COPY_EXTRA_BYTES_MAX))?;
                self.copy_database()
            };
            restored.map_err(|error| error.to_string())
        })
    }

    fn copy_tables(&self, tables: impl Iterator<Item = u64>) -> Result<(), StoreError> {
        let mut copies = Vec::new();
        for id in tables {
            copies.extend(self.run_once("restore", &"any", |open| {
                // Unlike a scan, this reads the open descriptor.
                let copy = |table: lsm_tree::Table| {
                    super::tables::write(
                        &open.data.tree,
                        &table,
                        table.iter().map(|entry| entry.map_err(Fault::from)),
                    )
                };
                super::tables::find(&open.data.tree, id).map(copy).transpose()
            })?);
        }
        self.replace(copies)
    }

    fn copy_database(&self) -> Result<(), StoreError> {
        let refused = |detail: &str| StoreError::Engine {
            operation: "copy the database",
            space: "any".to_owned(),
            detail: detail.to_owned(),
        };
        let (parent, name) = (self.dir.parent().unwrap_or(&self.dir), format!("{TRASH_PREFIX}copy"));
        let path = parent.join(&name);
        let mut slot = self.wait_for_calls().ok_or_else(|| refused("a call did not end"))?;
        let write = |old: &Open| -> Result<(), StoreError> {
            remove_dir(parent, &name)?;
            create_dir(&path)?;
            let copy = Open::without_gaps_file(&path, &self.cache)?;
            run("copy the database", &"any", &path, || old.copy_to(&copy))?;
            // Whatever deleted the original may still be at work.
            if copy.lost_files().is_empty() { Ok(()) } else { Err(refused("the copy has lost files too")) }
        };
        let written = write(slot.as_ref().ok_or_else(|| refused("the database is closed"))?).and_then(|()| {
            fs::rename(&path, complete_copy(parent, DATABASE)).map_err(failed("rename", &path))
        });
        if written.is_err() {
            return remove_dir(parent, &name).and(written);
        }
        // After a failure from here on the database stays closed, which stops the node. The next start uses the copy.
        let old = slot.take();
        catch_panic(|| drop(old)).map_err(|panicked| refused(&panicked))?;
        use_complete_copy(parent, DATABASE)?;
        *slot = Some(Open::new(&self.dir, &self.cache)?);
        Ok(())
    }
}
