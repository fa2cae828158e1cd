//! Checks fjall's lists of tables, which it reads unchecked: with a bit flipped in one it would leave tables out, and delete them.
//!
//! Format of version 3, from the source of the crate `lsm-tree`: a keyspace's `current` holds the number of its version, `N: u64 LE`, the
//! `xxh3_128` of the file `vN`, `u128 LE`, and a zero.

use std::path::Path;
use std::{fs, io};

use xxhash_rust::xxh3::xxh3_128;

use super::KEYSPACES;

const CURRENT: &str = "current";

/// What is damaged of the lists of all keyspaces of the database in `dir`, if anything is.
///
/// # Errors
/// Of the file system; `NotFound` when a list is missing.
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
            // One whose creation was cut short.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        let told = |what: &str| Ok(Some(format!("{}: {what}", keyspace.display())));
        let Some((number, rest)) = current.split_first_chunk() else { return told("`current` is too short") };
        let Some((checksum, [0])) = rest.split_first_chunk() else {
            return told("`current` does not contain a valid version");
        };
        let version = format!("v{}", u64::from_le_bytes(*number));
        if xxh3_128(&fs::read(keyspace.join(&version))?) != u128::from_le_bytes(*checksum) {
            return told(&format!("`{version}` does not match its checksum"));
        }
    }
    Ok(None)
}
