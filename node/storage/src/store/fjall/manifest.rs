//! Verifies and changes fjall's table lists. fjall reads them unchecked, so after a bit flip it would omit tables and
//! then delete them.
//!
//! Format of version 3, from the source of the `lsm-tree` crate: a keyspace's `current` file holds its
//! version number `N` (`u64 LE`), the `xxh3_128` of the file `vN` (`u128 LE`), and a zero byte. That file lists a
//! table as its id (`u64 LE`), a zero byte and its checksum (`u128 LE`).

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::xxh3_128;

use crate::keeper::is_gone;
use crate::store::StoreError;
use crate::store::files::{failed, sync_dir};

pub(super) const CURRENT: &str = "current";
const NEXT: &str = "current.new";

/// A table as its list names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Listed {
    pub id: u64,
    pub checksum: u128,
}

impl Listed {
    fn entry(self) -> Vec<u8> {
        [&self.id.to_le_bytes()[..], &[0], &self.checksum.to_le_bytes()].concat()
    }
}

/// Atomically puts new tables in the places of old ones in the list of a closed keyspace. Those that it no longer has
/// are skipped.
pub(super) fn replace(
    keyspace: &Path,
    tables: impl Iterator<Item = (Listed, Listed)>,
) -> Result<(), StoreError> {
    let read = |name: &str| fs::read(keyspace.join(name)).map_err(failed("read", &keyspace.join(name)));
    let write = |name: &str, bytes: &[u8]| {
        let path = keyspace.join(name);
        let written =
            File::create(&path).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
        written.map_err(failed("write", &path)).and_then(|()| sync_dir(keyspace))
    };
    let current = read(CURRENT)?;
    let number = current.first_chunk().map_or(0, |number| u64::from_le_bytes(*number));
    let mut list = read(&format!("v{number}"))?;
    if current != pointer(number, &list) {
        let detail = format!("{}: the table list does not match its checksum", keyspace.display());
        return Err(StoreError::Damaged { space: "any".to_owned(), detail });
    }
    for (old, new) in tables.map(|(old, new)| (old.entry(), new.entry())) {
        if let Some(at) = list.windows(old.len()).position(|entry| entry == old) {
            list.splice(at..at + old.len(), new);
        }
    }
    write(&format!("v{}", number + 1), &list)?;
    write(NEXT, &pointer(number + 1, &list))?;
    fs::rename(keyspace.join(NEXT), keyspace.join(CURRENT))
        .map_err(failed("rename", &keyspace.join(NEXT)))?;
    sync_dir(keyspace)
}

/// The content of `current` for this list.
fn pointer(number: u64, list: &[u8]) -> Vec<u8> {
    [&number.to_le_bytes()[..], &xxh3_128(list).to_le_bytes(), &[0]].concat()
}

/// The file that keeps an open keyspace from having an intact list of at least `version`, if there is one.
pub(super) fn lost(keyspace: &Path, version: u64) -> Option<PathBuf> {
    let path = keyspace.join(CURRENT);
    let current = match fs::read(&path) {
        Ok(current) => current,
        Err(error) => return is_gone(&error).then_some(path),
    };
    let number = current.first_chunk().map(|number| u64::from_le_bytes(*number));
    let Some(number) = number.filter(|&number| number >= version) else { return Some(path) };
    let list = keyspace.join(format!("v{number}"));
    let is_lost =
        fs::read(&list).map_or_else(|error| is_gone(&error), |list| current != pointer(number, &list));
    // fjall deletes a list once it has written a newer one.
    (is_lost && fs::read(&path).is_ok_and(|again| again == current)).then_some(list)
}

/// Whether the keyspace's list on the disk is that of `version`.
pub(super) fn is_at(keyspace: &Path, version: u64) -> bool {
    fs::read(keyspace.join(CURRENT)).is_ok_and(|current| current.starts_with(&version.to_le_bytes()))
}

/// Checks the table list of a keyspace, and describes its corruption.
///
/// # Errors
/// Any I/O error, such as `NotFound` if the list is missing.
pub(crate) fn damage(keyspace: &Path) -> io::Result<Option<String>> {
    let current = match fs::read(keyspace.join(CURRENT)) {
        Ok(current) => current,
        // The keyspace's creation was interrupted.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let report = |what: &str| Ok(Some(format!("{}: {what}", keyspace.display())));
    let Some((number, rest)) = current.split_first_chunk() else {
        return report("`current` is too short");
    };
    let Some((checksum, [0])) = rest.split_first_chunk() else {
        return report("`current` does not contain a valid version");
    };
    let version = format!("v{}", u64::from_le_bytes(*number));
    if xxh3_128(&fs::read(keyspace.join(&version))?) != u128::from_le_bytes(*checksum) {
        return report(&format!("`{version}` does not match its checksum"));
    }
    Ok(None)
}
