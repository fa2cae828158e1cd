//! Replaces each damaged table of the shared database with a copy of its readable entries, so that reads get past it.
//!
//! The keys around the lost entries are a gap. Gaps are written to a file before their table is replaced.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use lsm_tree::{AnyTree, Table};

use super::database::Shared;
use crate::store::StoreError;
use crate::store::damage::is_damage;
use crate::store::files::{failed, sync_dir};
use crate::store::fjall::gaps::Gap;
use crate::store::fjall::tables::{self, Replacement};
use crate::store::fjall::{Fault, run};
use crate::store::value::{self, WHOLE};

/// Beside the database if its last process left damaged tables for the next start.
pub(super) const SUSPECT: &str = "SUSPECT";
/// Beside the database: the gaps that are not in its registry.
pub(super) const GAPS: &str = "GAPS";

/// Opens the database in `dir`, with all its tables readable.
pub(super) fn open_mended(dir: &Path) -> Result<Shared, StoreError> {
    let gaps_path = dir.with_file_name(GAPS);
    let mut gaps = read_gaps(&gaps_path)?;
    let (shared, mut copies) = (Shared::open(dir, &gaps)?, Vec::new());
    let tree = &shared.data.tree;
    for (path, listed) in tables::listed(tree) {
        let is_damaged = tables::read((path, listed)).any(|step| step.is_err_and(|error| error.is_damage()));
        if let Some(table) = tables::find(tree, listed.id).filter(|_| is_damaged) {
            tracing::error!(table = listed.id, "a table is damaged; replacing it with its readable records");
            copies.push(run("mend", &"any", dir, || readable_copy(tree, &table, &mut gaps))?);
        }
    }
    if copies.is_empty() {
        return Ok(shared);
    }
    write_gaps(&gaps_path, &gaps)?;
    let keyspace = shared.data.path().to_owned();
    drop(shared);
    tables::list(&keyspace, copies)?;
    Shared::open(dir, &gaps)
}

/// Adds to `gaps` what the copy lacks.
fn readable_copy(tree: &AnyTree, table: &Table, gaps: &mut Vec<Gap>) -> Result<Replacement, Fault> {
    // A scan needs no index, but cannot pass a damaged block.
    if table.scan().is_ok_and(|mut entries| entries.all(|entry| entry.is_ok())) {
        return tables::write(tree, table, table.scan()?.map(|entry| entry.map_err(Fault::from)));
    }
    let (about, mut in_gap) = (&table.metadata, false);
    let mut last = about.key_range.min().clone();
    // A damaged index may fail without end.
    let steps = usize::try_from(about.item_count + about.data_block_count).unwrap_or(usize::MAX);
    let readable = table.iter().take(steps).filter_map(|entry| match entry {
        Ok(entry) => {
            let before = std::mem::replace(&mut last, entry.key.user_key.clone());
            if std::mem::take(&mut in_gap) {
                gaps.push(Gap::between(&before, &last));
            }
            Some(Ok(entry))
        }
        Err(lsm_tree::Error::Io(error)) if !is_damage(&error) => Some(Err(Fault::from(error))),
        Err(_) => {
            in_gap = true;
            None
        }
    });
    let copy = tables::write(tree, table, readable)?;
    if in_gap {
        gaps.push(Gap::between(&last, about.key_range.max()));
    }
    Ok(copy)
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

/// Replaces the file atomically.
pub(super) fn write_gaps(path: &Path, gaps: &[Gap]) -> Result<(), StoreError> {
    let write = || -> io::Result<()> {
        let new = path.with_extension("new");
        let mut file = File::create(&new)?;
        file.write_all(&value::encode(WHOLE, GAPS.as_bytes(), &serde_json::to_vec(gaps)?))?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    write().map_err(failed("write", path))?;
    path.parent().map_or(Ok(()), sync_dir)
}
