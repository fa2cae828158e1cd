//! Verifies fjall's table lists, which fjall reads unchecked. After a bit flip it would omit tables and then
//! delete them.
//!
//! Format of version 3, from the source of the `lsm-tree` crate: a keyspace's `current` file holds its
//! version number `N` (`u64 LE`), the `xxh3_128` of the file `vN` (`u128 LE`), and a zero byte.

use std::path::Path;
use std::{fs, io};

use xxhash_rust::xxh3::xxh3_128;

use super::KEYSPACES;

const CURRENT: &str = "current";

/// Checks the table list of every keyspace in `dir`, and describes the first corruption found.
///
/// # Errors
/// Any I/O error, such as `NotFound` if a list is missing.
pub(super) fn damage(dir: &Path) -> io::Result<Option<String>> {
    let keyspaces = match fs::read_dir(dir.join(KEYSPACES)) {
        Ok(keyspaces) => keyspaces,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    for keyspace in keyspaces {
        let keyspace = keyspace?.path();
        let current = match fs::read(keyspace.join(CURRENT)) {
            Ok(current) => current,
            // The keyspace's creation was interrupted.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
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
    }
    Ok(None)
}
