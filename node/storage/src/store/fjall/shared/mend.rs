//! Replaces a damaged table with a copy of its readable entries, so that it stops no other space.
//!
//! A compaction that reads a damaged table makes fjall refuse all writes, without saying why. The next write therefore
//! looks for such a table, mends it, and is repeated. The scrub and removals mend the tables that they meet.
//!
//! The keys around the lost entries are a *gap* in each space that has some of them. Older values could show there, so
//! every read of a gap fails until the space is removed (I10). Gaps are written to a file before the table is replaced,
//! and moved into the registry at the next opening. Earlier releases refuse a registry that has any.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fjall::{LsmError, PersistMode};
use lsm_tree::TableId;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::tables::{self, Replacement};
use super::{Fault, Open, PREFIX_BYTES, Store, parse_prefix, prefix, run};
use crate::store::damage::is_damage;
use crate::store::files::{failed, sync_dir};
use crate::store::value::{self, WHOLE};
use crate::store::{SpaceId, StoreError};

/// Beside the database if the next start has to look for damaged tables.
const SUSPECT: &str = "SUSPECT";
/// Beside the database: the gaps that are not in the registry yet.
const GAPS: &str = "GAPS";
/// How long writes wait for the search. After that, other nodes should take over.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);
const LOST: &str = "a table did not match its checksum, and some of its records are lost";

/// Stored keys, both included, between which entries are lost.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Gap {
    low: Vec<u8>,
    high: Vec<u8>,
}

impl Gap {
    fn overlaps(&self, low: Bound<&[u8]>, high: Bound<&[u8]>) -> bool {
        let ends_before = match low {
            Bound::Included(key) => self.high.as_slice() < key,
            Bound::Excluded(key) => self.high.as_slice() <= key,
            Bound::Unbounded => false,
        };
        let begins_after = match high {
            Bound::Included(key) => self.low.as_slice() > key,
            Bound::Excluded(key) => self.low.as_slice() >= key,
            Bound::Unbounded => false,
        };
        !ends_before && !begins_after
    }
}

impl Store {
    /// The spaces that have gaps. Does not block.
    pub fn damaged(&self) -> Vec<(SpaceId, StoreError)> {
        let gaps = self.open.try_read().and_then(|open| Some(open.as_ref()?.gaps.load_full()));
        let error = |id: SpaceId| StoreError::Damaged { space: id.to_string(), detail: LOST.to_owned() };
        gaps.iter().flat_map(|gaps| gaps.iter()).map(|&(id, _)| (id, error(id))).collect()
    }

    /// Tries to make a database that has refused a write accept it. Returns whether to repeat the write.
    pub fn revive(&self) -> bool {
        let mut has_failed = self.replacing.lock();
        if *has_failed || self.run_once("check", &"any", Open::check).is_ok() {
            return !*has_failed;
        }
        if let Some(keeper) = self.keeper.get().filter(|_| !self.lost_files().is_empty()) {
            return keeper.insist(|| self.restore(keeper));
        }
        let mended = self.mend_first(Some(Instant::now() + SEARCH_TIMEOUT));
        if let Err(error) = &mended {
            tracing::error!(%error, "failed to replace a damaged table");
        }
        *has_failed = !matches!(mended, Ok(true));
        if *has_failed && let Err(error) = File::create(self.dir.with_file_name(SUSPECT)) {
            tracing::warn!(%error, "failed to record that the storage engine may be damaged");
        }
        !*has_failed
    }

    /// Mends all damaged tables if the last process could not.
    pub fn mend_if_suspect(&self) -> Result<(), StoreError> {
        let (marker, _replacing) = (self.dir.with_file_name(SUSPECT), self.replacing.lock());
        if !marker.exists() {
            return Ok(());
        }
        loop {
            match self.mend_first(None) {
                Ok(true) => {}
                Ok(false) => return fs::remove_file(&marker).map_err(failed("remove", &marker)),
                Err(error) if error.is_damage() => return Err(error),
                // A disk that is too full for the copy can still be read.
                Err(error) => {
                    tracing::warn!(%error, "failed to replace a damaged table");
                    return Ok(());
                }
            }
        }
    }

    /// Repeats `work` for as long as it fails and there is a damaged table to mend.
    pub fn mending<T>(&self, work: impl Fn() -> Result<T, StoreError>) -> Result<T, StoreError> {
        loop {
            let result = work();
            if !result.as_ref().is_err_and(StoreError::is_damage) {
                return result;
            }
            let _replacing = self.replacing.lock();
            if !self.mend_first(None)? {
                return result;
            }
        }
    }

    /// Returns whether it found a damaged table before the deadline. The caller holds `replacing`.
    fn mend_first(&self, deadline: Option<Instant>) -> Result<bool, StoreError> {
        for table in self.run_once("verify", &"any", |open| Ok(tables::listed(&open.data.tree)))? {
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                break;
            }
            let id = table.1.id;
            if tables::read(table).any(|step| step.is_err_and(|error| error.is_damage())) && self.mend(id)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns false if the table is no longer in use. The caller holds `replacing`.
    pub fn mend(&self, id: TableId) -> Result<bool, StoreError> {
        let Some((copy, gaps)) = self.run_once("mend", &"any", |open| open.readable_copy(id))? else {
            return Ok(false);
        };
        tracing::error!(
            table = id,
            gaps = gaps.len(),
            "a table is damaged; replacing it with its readable records"
        );
        if !gaps.is_empty() {
            write_gaps(&self.dir, &gaps)?;
        }
        self.replace(vec![copy]).map(|()| true)
    }
}

impl Open {
    /// Fails if the space has a gap between these stored keys.
    pub fn refuse_gaps(&self, id: SpaceId, low: Bound<&[u8]>, high: Bound<&[u8]>) -> Result<(), Fault> {
        let lost = self.gaps.load().iter().any(|(space, gap)| *space == id && gap.overlaps(low, high));
        if lost { Err(Fault::Damaged(LOST.to_owned())) } else { Ok(()) }
    }

    pub fn load_gaps(&self) -> Result<(), Fault> {
        let mut gaps = Vec::new();
        for entry in self.registry.iter() {
            let (key, stored) = entry.into_inner()?;
            if let Some(id) =
                key.get(..PREFIX_BYTES).and_then(parse_prefix).filter(|_| key.len() > PREFIX_BYTES)
            {
                let gap = serde_json::from_slice::<Gap>(value::decode_whole(&key, &stored)?);
                gaps.push((id, gap.map_err(|error| error.to_string())?));
            }
        }
        self.gaps.store(Arc::new(gaps));
        Ok(())
    }

    fn readable_copy(&self, id: TableId) -> Result<Option<(Replacement, Vec<Gap>)>, Fault> {
        let Some(table) = tables::find(&self.data.tree, id) else { return Ok(None) };
        // A scan needs no index, but cannot pass a damaged block.
        if table.scan().is_ok_and(|mut entries| entries.all(|entry| entry.is_ok())) {
            let entries = table.scan()?.map(|entry| entry.map_err(Fault::from));
            return Ok(Some((tables::write(&self.data.tree, &table, entries)?, Vec::new())));
        }
        let (about, mut gaps, mut in_gap) = (&table.metadata, Vec::new(), false);
        let mut last = about.key_range.min().clone();
        // A damaged index may fail without end.
        let steps = usize::try_from(about.item_count + about.data_block_count).unwrap_or(usize::MAX);
        let readable = table.iter().take(steps).filter_map(|entry| match entry {
            Ok(entry) => {
                let before = std::mem::replace(&mut last, entry.key.user_key.clone());
                if std::mem::take(&mut in_gap) {
                    gaps.push(Gap { low: before.to_vec(), high: last.to_vec() });
                }
                Some(Ok(entry))
            }
            Err(LsmError::Io(error)) if !is_damage(&error) => Some(Err(Fault::from(error))),
            Err(_) => {
                in_gap = true;
                None
            }
        });
        let copy = tables::write(&self.data.tree, &table, readable)?;
        if in_gap {
            gaps.push(Gap { low: last.to_vec(), high: about.key_range.max().to_vec() });
        }
        Ok(Some((copy, gaps)))
    }
}

fn read_gaps(path: &Path) -> Result<Vec<Gap>, StoreError> {
    let stored = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        stored => stored.map_err(failed("read", path))?,
    };
    value::decode_whole(GAPS.as_bytes(), &stored)
        .and_then(|payload| serde_json::from_slice(payload).map_err(|error| error.to_string()))
        .map_err(|detail| StoreError::Damaged { space: path.display().to_string(), detail })
}

/// Replaces the file atomically. Any gaps that it had belong to tables that were not replaced.
fn write_gaps(dir: &Path, gaps: &[Gap]) -> Result<(), StoreError> {
    let path = dir.with_file_name(GAPS);
    let write = || -> io::Result<()> {
        let new = path.with_extension("new");
        let mut file = File::create(&new)?;
        file.write_all(&value::encode(WHOLE, GAPS.as_bytes(), &serde_json::to_vec(gaps)?))?;
        file.sync_all()?;
        fs::rename(&new, &path)
    };
    write().map_err(failed("write", &path))?;
    dir.parent().map_or(Ok(()), sync_dir)
}

/// Moves the gaps from the file, if there are any, into the registry of the database that `open` opens.
pub(super) fn register_gaps(
    dir: &Path,
    open: impl FnOnce() -> Result<Open, StoreError>,
) -> Result<(), StoreError> {
    let path = dir.with_file_name(GAPS);
    let gaps = read_gaps(&path)?;
    if gaps.is_empty() {
        return Ok(());
    }
    let open = open()?;
    run("record damage", &"any", dir, || {
        for (id, _) in open.registered()? {
            let start = prefix(id);
            let start = start.as_slice();
            let concerns =
                |gap: &&Gap| gap.low.get(..PREFIX_BYTES) <= Some(start) && start <= gap.high.as_slice();
            for gap in gaps.iter().filter(concerns) {
                let payload = serde_json::to_vec(gap).map_err(io::Error::from)?;
                let key = [start, &xxh3_64(&payload).to_be_bytes()].concat();
                open.registry.insert(key.as_slice(), value::encode(WHOLE, &key, &payload))?;
            }
        }
        Ok(open.database.persist(PersistMode::SyncAll)?)
    })?;
    fs::remove_file(&path).map_err(failed("remove", &path))?;
    dir.parent().map_or(Ok(()), sync_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_list_of_gaps_is_not_taken_for_an_empty_one() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join(GAPS);
        write_gaps(&parent.path().join("database"), &[Gap { low: vec![1], high: vec![2] }]).unwrap();
        assert_eq!(read_gaps(&path).unwrap().len(), 1);
        let mut stored = fs::read(&path).unwrap();
        *stored.last_mut().unwrap() ^= 1;
        fs::write(&path, stored).unwrap();
        assert!(read_gaps(&path).unwrap_err().is_damage());
    }
}
