//! Verifies fjall's tables against the whole-file checksums in its table list, which fjall itself never checks.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use fjall::AbstractTree;
use xxhash_rust::xxh3::Xxh3;

use super::{NO_SPACE, PREFIX_BYTES, Store, parse_prefix};
use crate::store::damage::catch_panic;
use crate::store::files::failed;
use crate::store::{SpaceId, StoreError};

const STEP_BYTES: usize = 256 << 10;

/// Verifies the tables that exist now. Those that a compaction deletes meanwhile are skipped.
pub(super) fn tables(
    store: &Arc<Store>,
) -> impl Iterator<Item = Result<usize, (SpaceId, StoreError)>> + use<> {
    let version = store.data.tree.current_version();
    let listed = version.iter_tables().map(|table| (table.path.to_path_buf(), table.checksum().into_u128()));
    let (listed, store) = (listed.collect::<Vec<_>>(), Arc::downgrade(store));
    listed.into_iter().flat_map(move |(path, checksum)| table(Weak::clone(&store), path, checksum))
}

fn table(
    store: Weak<Store>,
    path: PathBuf,
    checksum: u128,
) -> impl Iterator<Item = Result<usize, (SpaceId, StoreError)>> {
    let (mut opened, mut hasher, mut offset) = (Some(File::open(&path)), Xxh3::new(), 0);
    std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(STEP_BYTES);
        let read = |file: File| {
            crate::disk::uncache(&file, offset, STEP_BYTES);
            (&file).take(STEP_BYTES as u64).read_to_end(&mut chunk).map(|_| file)
        };
        let error = match opened.take()?.and_then(read) {
            Ok(file) if !chunk.is_empty() => {
                hasher.update(&chunk);
                offset += chunk.len() as u64;
                opened = Some(Ok(file));
                return Some(Ok(chunk.len()));
            }
            Ok(_) if hasher.digest128() == checksum => return None,
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Some(Err((NO_SPACE, failed("read", &path)(error))));
            }
            Ok(_) => format!("{} does not match its checksum", path.display()),
            Err(_) => format!("{} is missing", path.display()),
        };
        let space = damaged_space(&*store.upgrade()?, &path)?;
        Some(Err((space, StoreError::Damaged { space: space.to_string(), detail: error })))
    })
}

/// The space in which a table stops being readable, or its last one if the damage is not in its data. `None` if
/// the table is no longer in use.
fn damaged_space(store: &Store, path: &Path) -> Option<SpaceId> {
    let version = store.data.tree.current_version();
    let table = version.iter_tables().find(|table| table.path.as_path() == path)?;
    let mut key = table.metadata.key_range.min().clone();
    // A panic ends the scan like an error does.
    let _ = catch_panic(|| {
        table.scan().into_iter().flatten().map_while(Result::ok).for_each(|item| key = item.key.user_key);
    });
    Some(key.get(..PREFIX_BYTES).and_then(parse_prefix).unwrap_or(NO_SPACE))
}
