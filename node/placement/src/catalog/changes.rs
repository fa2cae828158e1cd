//! Which collections have their changes recorded. Shard leaders copy this into their logs.

use borough_proto::wire;

use super::{changed, refuse};

pub fn set(catalog: &mut wire::Catalog, set: wire::SetChanges) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_mut() else { return refuse("the cluster is not initialised") };
    let current = map.changes.as_ref().and_then(|settings| settings.collections.get(&set.collection));
    if current == set.images.as_ref() {
        return wire::CatalogReply::default();
    }
    if set.images.is_some() && map.find_collection(set.collection).is_none() {
        return refuse("there is no such collection");
    }
    map.epoch += 1;
    let settings = map.changes.get_or_insert_default();
    settings.version = map.epoch;
    match set.images {
        Some(images) => settings.collections.insert(set.collection, images),
        None => settings.collections.remove(&set.collection),
    };
    changed()
}

/// Stops recording the collections that were deleted.
pub(super) fn forget_deleted(map: &mut wire::ClusterMap) {
    let Some(settings) = &mut map.changes else { return };
    let existing: std::collections::BTreeSet<u32> = map.collections.iter().map(|info| info.id).collect();
    let before = settings.collections.len();
    settings.collections.retain(|id, _| existing.contains(id));
    if settings.collections.len() != before {
        settings.version = map.epoch;
    }
}
