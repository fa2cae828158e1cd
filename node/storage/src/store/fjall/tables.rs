//! Verifies and copies the single tables of a tree.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use lsm_tree::table::Writer;
use lsm_tree::{AbstractTree, AnyTree, InternalValue, Table, TableId};
use xxhash_rust::xxh3::Xxh3;

use super::Fault;
use super::manifest::{self, Listed};
use crate::keeper::entries;
use crate::store::files::failed;
use crate::store::{SpaceId, StoreError};

const STEP_BYTES: usize = 256 << 10;
/// The end of a table holds what opening it reads, and usually its whole filter.
const END_BYTES: usize = 64 << 10;

/// A durable copy of a table. It lies beside the tables, under a new id.
pub(crate) struct Replacement {
    old: Listed,
    new: Listed,
    file: Unlisted,
}

/// A file that is deleted unless it gets into the table list.
struct Unlisted(Option<PathBuf>);

impl Drop for Unlisted {
    fn drop(&mut self) {
        // Otherwise fjall deletes it at the next opening.
        let _ = self.0.as_ref().map(fs::remove_file);
    }
}

fn entry(table: &Table) -> Listed {
    Listed { id: table.id(), checksum: table.checksum().into_u128() }
}

/// Newest level first.
pub(crate) fn listed(tree: &AnyTree) -> Vec<(PathBuf, Listed)> {
    tree.current_version().iter_tables().map(|table| (table.path.to_path_buf(), entry(table))).collect()
}

/// Has the ends of all tables read at once. `lsm-tree` opens them in turn, and would wait for the disk twice for each.
pub(super) fn prefetch_ends(dir: &Path) {
    for table in entries(dir).filter_map(|path| File::open(path).ok()) {
        let bytes = table.metadata().map_or(0, |metadata| metadata.len());
        crate::disk::prefetch(&table, bytes.saturating_sub(END_BYTES as u64), END_BYTES);
    }
}

/// `None` once a compaction has replaced it.
pub(crate) fn find(tree: &AnyTree, id: TableId) -> Option<Table> {
    tree.current_version().iter_tables().find(|table| table.id() == id).cloned()
}

/// Writes a replacement for `table` with these of its entries.
pub(crate) fn write(
    tree: &AnyTree,
    table: &Table,
    entries: impl Iterator<Item = Result<InternalValue, Fault>>,
) -> Result<Replacement, Fault> {
    let id = tree.get_next_table_id();
    let path = table.path.with_file_name(id.to_string());
    let mut writer =
        Writer::new(path.clone(), id, 0)?.use_data_block_compression(table.metadata.data_block_compression);
    let (file, mut entries) = (Unlisted(Some(path)), entries.peekable());
    if entries.peek().is_none() {
        // A table cannot be empty. This key is removed or in a gap, like all its others.
        writer.write(InternalValue::new_tombstone(table.metadata.key_range.min().clone(), 0))?;
    }
    for entry in entries {
        let mut entry = entry?;
        // Reads add the number that the list has for an ingested table, and the copy keeps that place in the list.
        entry.key.seqno -= table.global_seqno();
        writer.write(entry)?;
    }
    let (id, checksum) = writer.finish()?.ok_or_else(|| "the copy of a table is empty".to_owned())?;
    Ok(Replacement { old: entry(table), new: Listed { id, checksum: checksum.into_u128() }, file })
}

/// Atomically puts the copies into the table list of the tree in `dir`, which nothing may write until it is reopened.
pub(crate) fn list(dir: &Path, mut copies: Vec<Replacement>) -> Result<(), StoreError> {
    copies.iter_mut().for_each(|copy| copy.file.0 = None);
    manifest::replace(dir, copies.iter().map(|copy| (copy.old, copy.new)))
}

/// Verifies a space's tables against the whole-file checksums in their list, which fjall itself never checks. Damage
/// counts only if the table `is_needed` when it is found.
pub(super) fn verify<F: Fn(Listed) -> bool>(
    tables: Vec<(PathBuf, Listed)>,
    space: SpaceId,
    is_needed: F,
) -> impl Iterator<Item = Result<usize, (SpaceId, StoreError)>> {
    let steps = tables.into_iter().flat_map(|table| {
        let listed = table.1;
        read(table).map(move |step| (listed, step))
    });
    steps.filter_map(move |(table, step)| match step {
        Err(StoreError::Damaged { detail, .. }) => {
            is_needed(table).then(|| Err((space, StoreError::Damaged { space: space.to_string(), detail })))
        }
        step => Some(step.map_err(|error| (space, error))),
    })
}

/// Reads a table in steps. The last one fails if the table is damaged or missing.
pub(crate) fn read((path, listed): (PathBuf, Listed)) -> impl Iterator<Item = Result<usize, StoreError>> {
    let (mut opened, mut hasher, mut offset) = (Some(File::open(&path)), Xxh3::new(), 0);
    std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(STEP_BYTES);
        let read = |file: File| {
            crate::disk::uncache(&file, offset, STEP_BYTES);
            (&file).take(STEP_BYTES as u64).read_to_end(&mut chunk).map(|_| file)
        };
        let detail = match opened.take()?.and_then(read) {
            Ok(file) if !chunk.is_empty() => {
                hasher.update(&chunk);
                offset += chunk.len() as u64;
                opened = Some(Ok(file));
                return Some(Ok(chunk.len()));
            }
            Ok(_) if hasher.digest128() == listed.checksum => return None,
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Some(Err(failed("read", &path)(error)));
            }
            Ok(_) => format!("{} does not match its checksum", path.display()),
            Err(_) => format!("{} is missing", path.display()),
        };
        Some(Err(StoreError::Damaged { space: "any".to_owned(), detail }))
    })
}
