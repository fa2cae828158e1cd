//! Finds what a shard has yet to remove in the background. A purge waits for it.

use borough_node_storage::store::StoreError;
use prost::Message as _;

use crate::index::Indexes;
use crate::{View, damaged, keys};

/// Whether a document that expired by `time_ms` is still stored.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn has_expired<V: View + ?Sized>(view: &V, time_ms: u64) -> Result<bool, StoreError> {
    Ok(view.scan(keys::numbered_until(keys::EXPIRY, time_ms), false).next().transpose()?.is_some())
}

/// Whether a claim whose value was released by log entry `through` or an earlier one may still exist, in any shard.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn has_released_claims<V: View + ?Sized>(view: &V, through: u64) -> Result<bool, StoreError> {
    for entry in view.scan(keys::prefixed(&[keys::RELEASED]), false) {
        if u64::decode(entry?.1).map_err(|error| damaged("released claim", &error))? <= through {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the key of a deleted document is still stored: where an index build or the measuring of collections has got
/// to, or among the violations of an index. Deletions below format 4 leave those to the build.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn has_deleted_key<V: View + ?Sized>(view: &V) -> Result<bool, StoreError> {
    let indexes = Indexes::load(view)?;
    let cursors = indexes.all().map(|index| index.cursor.clone()).chain(view.get(&keys::MEASURED_THROUGH)?);
    for cursor in cursors {
        if !cursor.is_empty() && view.get(&cursor)?.is_none() {
            return Ok(true);
        }
    }
    for entry in view.scan(keys::prefixed(&[keys::VIOLATION]), false) {
        let (key, _) = entry?;
        // Both may have been removed since the scan began.
        if view.get(keys::unscoped(&key))?.is_none() && view.get(&key)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
