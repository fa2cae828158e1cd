//! Keeps what a standby holds while it loads a chain in full, so that it can be promoted meanwhile. Format 4.
//!
//! The collections and subscriptions stay in the map under other names, so the shards go on treating them as alive.

use std::mem::take;

use borough_proto::wire;

use super::changes;

/// No valid name has it.
const SUFFIX: &str = "~previous";

fn names(map: &mut wire::ClusterMap) -> impl Iterator<Item = &mut String> {
    let collections = map.collections.iter_mut().map(|info| &mut info.name);
    collections.chain(map.subscriptions.iter_mut().map(|info| &mut info.name))
}

/// Makes everything in `map` the previous cut of `restore`.
pub(super) fn keep(map: &mut wire::ClusterMap, restore: &mut wire::Restore, standby: wire::Standby) {
    names(map).for_each(|name| name.push_str(SUFFIX));
    restore.previous = Some(wire::PreviousCut {
        collections: take(&mut restore.collections),
        subscriptions: take(&mut restore.subscriptions),
        standby: Some(standby),
    });
}

/// Deletes what the full round has loaded, and returns its cut. Does nothing without a previous cut.
pub(super) fn fall_back(map: &mut wire::ClusterMap, restore: &mut wire::Restore) -> Option<u64> {
    let previous = restore.previous.take()?;
    let abandoned = restore.standby.take().and_then(|standby| standby.round).unwrap_or_default();
    delete(map, &restore.collections);
    names(map).for_each(|name| *name = name.trim_end_matches(SUFFIX).to_owned());
    let mut standby = previous.standby.unwrap_or_default();
    let round = standby.round.get_or_insert_default();
    // Installed idempotency keys name versions of the abandoned cut.
    (round.number, round.floor) = (abandoned.number, round.floor.max(abandoned.floor));
    (restore.collections, restore.subscriptions) = (previous.collections, previous.subscriptions);
    restore.standby = Some(standby);
    Some(abandoned.cut)
}

/// Deletes collections with their indexes and subscriptions. The caller has raised the epoch.
pub(super) fn delete(map: &mut wire::ClusterMap, collections: &[u32]) {
    map.collections.retain(|info| !collections.contains(&info.id));
    map.indexes.retain(|index| !collections.contains(&index.collection));
    map.subscriptions.retain(|info| !collections.contains(&info.collection));
    changes::forget_deleted(map);
}

/// The previous cut's definitions. They leave the map while a round is defined, which neither deletes nor counts them.
pub(super) struct Hidden {
    collections: Vec<wire::CollectionInfo>,
    indexes: Vec<wire::IndexInfo>,
    subscriptions: Vec<wire::SubscriptionInfo>,
    images: Vec<(u32, i32)>,
}

impl Hidden {
    pub fn take(map: &mut wire::ClusterMap, restore: &wire::Restore) -> Self {
        let is_kept = |id: u32| restore.previous.iter().any(|previous| previous.collections.contains(&id));
        let images = map.changes.iter().flat_map(|settings| settings.collections.clone());
        Self {
            images: images.filter(|&(id, _)| is_kept(id)).collect(),
            collections: map.collections.extract_if(.., |info| is_kept(info.id)).collect(),
            indexes: map.indexes.extract_if(.., |index| is_kept(index.collection)).collect(),
            subscriptions: map.subscriptions.extract_if(.., |info| is_kept(info.collection)).collect(),
        }
    }

    /// They have the lowest ids, so they come first.
    pub fn put_back(self, map: &mut wire::ClusterMap) {
        map.collections.splice(..0, self.collections);
        map.indexes.splice(..0, self.indexes);
        map.subscriptions.splice(..0, self.subscriptions);
        if let Some(settings) = &mut map.changes {
            settings.collections.extend(self.images);
        }
    }
}
