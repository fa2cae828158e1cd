//! Measures what a compaction would free, and frees space on a disk that is too full for one.
//!
//! A compaction of a whole tree needs room for all its live data. Without that, tables are replaced one by one with
//! copies that lack the removed values.

use std::cmp::Reverse;

use lsm_tree::{AbstractTree, AnyTree, Guard as _, InternalValue, SeqNo, TableId};

use super::Fault;
use super::tables::{self, Replacement};
use super::tree::Tree;
use crate::store::StoreError;

/// A copy must be expected to free one in this many bytes or entries.
const GAIN_ONE_OF: u64 = 10;
/// Room for a table's index and filter, and for the new table list.
const TABLE_EXTRA_BYTES: u64 = 1 << 20;

/// Whether a compaction would free noticeable space. `None` if the live data does not fit into `room`.
pub(super) fn compaction_gains(tree: &AnyTree, room: u64) -> Result<Option<bool>, Fault> {
    let (stored_bytes, stored_entries) = (tree.disk_space(), tree.approximate_len() as u64);
    let (mut bytes, mut entries) = (0_u64, 0_u64);
    for entry in tree.iter(SeqNo::MAX, None) {
        let (key, value) = entry.into_inner()?;
        (bytes, entries) = (bytes + (key.len() + value.len()) as u64, entries + 1);
        if bytes.min(stored_bytes) > room {
            return Ok(None);
        }
    }
    // Tables are compressed, so the bytes alone may hide a gain.
    Ok(Some(gains(bytes, stored_bytes) || gains(entries, stored_entries)))
}

/// Replaces as many tables at once as there is room for, the smallest copies first. Returns false if some did not fit.
pub(super) fn table_by_table(owner: &Tree, room: &dyn Fn() -> u64) -> Result<bool, StoreError> {
    let mut due = Vec::new();
    for (_, table) in owner.with_tree(|tree| Ok(tables::listed(tree)))? {
        let needed = owner.with_tree(|tree| shrunk_bytes(tree, table.id))?;
        due.extend(needed.map(|needed| (needed, table.id)));
    }
    due.sort_unstable_by_key(|&table| Reverse(table));
    while let Some(&(needed, _)) = due.last() {
        if needed > room() {
            tracing::warn!(needed, room = room(), "too little disk space to rewrite the remaining data");
            return Ok(false);
        }
        let mut copies = Vec::new();
        while let Some((_, id)) = due.pop_if(|(needed, _)| *needed <= room()) {
            copies.extend(owner.with_tree(|tree| shrunk_copy(tree, id))?);
        }
        tracing::info!(tables = copies.len(), "replacing tables to free disk space");
        owner.install(copies)?;
    }
    Ok(true)
}

fn gains(live: u64, stored: u64) -> bool {
    live < stored - stored / GAIN_ONE_OF
}

/// Whether an entry of a table must stay. A tombstone may hide values in other tables.
fn needs(tree: &AnyTree, entry: &InternalValue) -> Result<bool, Fault> {
    Ok(entry.is_tombstone() || tree.contains_key(&entry.key.user_key, SeqNo::MAX)?)
}

/// The room for a copy of a table without its removed values. `None` if that would gain little.
fn shrunk_bytes(tree: &AnyTree, id: TableId) -> Result<Option<u64>, Fault> {
    let Some(table) = tables::find(tree, id) else { return Ok(None) };
    let (mut kept, mut all) = (0, 0);
    for entry in table.scan()? {
        let entry = entry?;
        let bytes = (entry.key.user_key.len() + entry.value.len()) as u64;
        all += bytes;
        kept += if needs(tree, &entry)? { bytes } else { 0 };
    }
    Ok(gains(kept, all).then(|| kept.min(table.metadata.file_size) + TABLE_EXTRA_BYTES))
}

fn shrunk_copy(tree: &AnyTree, id: TableId) -> Result<Option<Replacement>, Fault> {
    let Some(table) = tables::find(tree, id) else { return Ok(None) };
    let kept = table.scan()?.map(|entry| -> Result<_, Fault> {
        let entry = entry?;
        Ok(needs(tree, &entry)?.then_some(entry))
    });
    tables::write(tree, &table, kept.filter_map(Result::transpose)).map(Some)
}
