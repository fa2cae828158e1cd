//! Verifies fjall's tables against the whole-file checksums in its table list, which fjall itself never checks.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use fjall::AbstractTree;
use lsm_tree::{Table, TableId};
use xxhash_rust::xxh3::Xxh3;

use super::manifest::Listed;
use super::{NO_SPACE, Open, PREFIX_BYTES, Store, parse_prefix};
use crate::store::damage::catch_panic;
use crate::store::files::failed;
use crate::store::{SpaceId, StoreError};

const STEP_BYTES: usize = 256 << 10;

/// Verifies the tables that exist now, and mends the damaged ones. Those that a compaction deletes meanwhile are skipped.
pub(super) fn tables(
    store: &Arc<Store>,
) -> impl Iterator<Item = Result<usize, (SpaceId, StoreError)>> + use<> {
    let (all, store) = (store.open.read().as_ref().map(listed).unwrap_or_default(), Arc::downgrade(store));
    let steps = all.into_iter().flat_map(|table| {
        let listed = table.1;
        read(table).map(move |step| (listed, step))
    });
    steps.filter_map(move |(table, step)| match step {
        Err(StoreError::Damaged { detail, .. }) => {
            let space = mend(&*store.upgrade()?, table)?;
            Some(Err((space, StoreError::Damaged { space: space.to_string(), detail })))
        }
        step => Some(step.map_err(|error| (NO_SPACE, error))),
    })
}

/// Newest level first.
pub(super) fn listed(open: &Open) -> Vec<(PathBuf, Listed)> {
    let entry = |table: &Table| Listed { id: table.id(), checksum: table.checksum().into_u128() };
    open.data
        .tree
        .current_version()
        .iter_tables()
        .map(|table| (table.path.to_path_buf(), entry(table)))
        .collect()
}

/// Reads a table in steps. The last one fails if the table is damaged or missing.
pub(super) fn read((path, listed): (PathBuf, Listed)) -> impl Iterator<Item = Result<usize, StoreError>> {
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

/// Mends a table, and returns the space in which it was damaged. `None` if the table is no longer in use.
fn mend(store: &Store, table: Listed) -> Option<SpaceId> {
    let _replacing = store.replacing.lock();
    // A lost table is restored whole.
    if store.keeper.get().is_some() && !store.lost_files().is_empty() {
        return None;
    }
    let in_use = |open: &&Open| listed(open).iter().any(|(_, listed)| *listed == table);
    let space = damaged_space(store.open.read().as_ref().filter(in_use)?, table.id)?;
    if let Err(error) = store.mend(table.id) {
        log!(WARN, %error, "failed to replace a damaged table");
    }
    Some(space)
}

/// The space in which a table stops being readable, or its last one if the damage is not in its data.
fn damaged_space(open: &Open, id: TableId) -> Option<SpaceId> {
    let table = open.table(id)?;
    let mut key = table.metadata.key_range.min().clone();
    // A panic ends the scan like an error does.
    let _ = catch_panic(|| {
        table.scan().into_iter().flatten().map_while(Result::ok).for_each(|item| key = item.key.user_key);
    });
    Some(key.get(..PREFIX_BYTES).and_then(parse_prefix).unwrap_or(NO_SPACE))
}
