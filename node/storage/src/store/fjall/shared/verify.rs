//! Verifies the database's tables, and finds the space that a damaged one concerns.

use std::sync::Arc;

use lsm_tree::TableId;

use super::manifest::Listed;
use super::{NO_SPACE, Open, PREFIX_BYTES, Store, parse_prefix, tables};
use crate::store::damage::catch_panic;
use crate::store::{SpaceId, StoreError};

/// Verifies the tables that exist now, and mends the damaged ones.
pub(super) fn all(store: &Arc<Store>) -> impl Iterator<Item = Result<usize, (SpaceId, StoreError)>> + use<> {
    let listed = store.open.read().as_ref().map(|open| tables::listed(&open.data.tree)).unwrap_or_default();
    let store = Arc::downgrade(store);
    tables::verify(listed, NO_SPACE, move |table| mend(&*store.upgrade()?, table))
}

/// Mends a table, and returns the space in which it was damaged. `None` if the table is no longer in use.
fn mend(store: &Store, table: Listed) -> Option<SpaceId> {
    let _replacing = store.replacing.lock();
    // A lost table is restored whole.
    if store.keeper.get().is_some() && !store.lost_files().is_empty() {
        return None;
    }
    let in_use = |open: &&Open| tables::listed(&open.data.tree).iter().any(|(_, listed)| *listed == table);
    let space = damaged_space(store.open.read().as_ref().filter(in_use)?, table.id)?;
    if let Err(error) = store.mend(table.id) {
        tracing::warn!(%error, "failed to replace a damaged table");
    }
    Some(space)
}

/// The space in which a table stops being readable, or its last one if the damage is not in its data.
fn damaged_space(open: &Open, id: TableId) -> Option<SpaceId> {
    let table = tables::find(&open.data.tree, id)?;
    let mut key = table.metadata.key_range.min().clone();
    // A panic ends the scan like an error does.
    let _ = catch_panic(|| {
        table.scan().into_iter().flatten().map_while(Result::ok).for_each(|item| key = item.key.user_key);
    });
    Some(key.get(..PREFIX_BYTES).and_then(parse_prefix).unwrap_or(NO_SPACE))
}
