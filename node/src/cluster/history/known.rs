//! Finds what a log entry has done to the definitions by comparing them, so that no way of changing one is left out.

use std::collections::{BTreeMap, BTreeSet};

use borough_proto::wire::{self, CollectionInfo, IndexInfo, SubscriptionInfo};

/// The definitions at one epoch.
#[derive(Default)]
pub(super) struct Known {
    epoch: u64,
    collections: Vec<CollectionInfo>,
    indexes: Vec<IndexInfo>,
    subscriptions: Vec<SubscriptionInfo>,
    images: Vec<(u32, i32)>,
}

/// Makes `known` equal to `now`, and returns the old and the new value of each item that differed.
fn update<T: Clone + PartialEq, K: Ord>(
    known: &mut Vec<T>,
    now: &[T],
    id: impl Fn(&T) -> K,
) -> Vec<(Option<T>, Option<T>)> {
    let same = known.iter().zip(now).take_while(|(old, new)| old == new).count();
    let mut rest: BTreeMap<K, T> = known.drain(same..).map(|old| (id(&old), old)).collect();
    let mut differences = Vec::new();
    for new in now.iter().skip(same) {
        match rest.remove(&id(new)) {
            Some(old) if old == *new => known.push(old),
            old => {
                known.push(new.clone());
                differences.push((old, Some(new.clone())));
            }
        }
    }
    differences.extend(rest.into_values().map(|old| (Some(old), None)));
    differences
}

fn images(map: &wire::ClusterMap) -> Vec<(u32, i32)> {
    map.changes.iter().flat_map(|settings| &settings.collections).map(|(&id, &images)| (id, images)).collect()
}

impl Known {
    pub fn of(map: &wire::ClusterMap) -> Self {
        Self {
            epoch: map.epoch,
            collections: map.collections.clone(),
            indexes: map.indexes.clone(),
            subscriptions: map.subscriptions.clone(),
            images: images(map),
        }
    }

    /// Adopts the definitions of `map`, and returns how they differ, without a time.
    pub fn update(&mut self, map: &wire::ClusterMap) -> Option<wire::DefinitionChange> {
        if std::mem::replace(&mut self.epoch, map.epoch) == map.epoch {
            return None;
        }
        let is_closed = |id: u32| map.restores.iter().any(|restore| restore.closes(id));
        let (mut change, mut touched) = (wire::DefinitionChange::default(), BTreeSet::new());
        for difference in update(&mut self.collections, &map.collections, |info| info.id) {
            match difference {
                (None, Some(new)) if is_closed(new.id) => change.restored.push(new.name),
                (old, Some(new)) => {
                    change.created.extend(old.is_none().then_some(new.id));
                    touched.insert(new.id);
                }
                (old, None) => change.deleted.extend(old.map(|old| (old.id, old.name))),
            }
        }
        for (old, new) in update(&mut self.indexes, &map.indexes, |info| info.id) {
            // Backups do not store how far a build has come.
            let [old, new] = [old, new].map(|info| info.map(|info| IndexInfo { round: 0, ..info }));
            if old != new {
                touched.extend(old.or(new).map(|info| info.collection));
            }
        }
        for (old, new) in update(&mut self.images, &images(map), |&(id, _)| id) {
            touched.extend(old.or(new).map(|(id, _)| id));
        }
        touched.retain(|&id| !change.deleted.contains_key(&id) && !is_closed(id));
        let mut subscriptions = Vec::new();
        for difference in update(&mut self.subscriptions, &map.subscriptions, |info| info.id) {
            match difference {
                (_, Some(new)) => subscriptions.push(new),
                (old, None) => change.deleted_subscriptions.extend(old.map(|old| old.id)),
            }
        }
        if !touched.is_empty() || !subscriptions.is_empty() {
            change.definitions = Some(excerpt(map, &touched, subscriptions));
            change.changed.extend(touched);
        }
        (change != wire::DefinitionChange::default())
            .then(|| wire::DefinitionChange { epoch: map.epoch, ..change })
    }
}

/// The definitions of the `changed` collections, the `subscriptions`, and the names of the collections that they refer to.
fn excerpt(
    map: &wire::ClusterMap,
    changed: &BTreeSet<u32>,
    subscriptions: Vec<SubscriptionInfo>,
) -> wire::ClusterMap {
    let indexes =
        Vec::from_iter(map.indexes.iter().filter(|info| changed.contains(&info.collection)).cloned());
    let targets = indexes.iter().filter_map(|info| Some(info.reference?.target));
    let used = subscriptions.iter().flat_map(|info| [info.collection, info.dead_letters]);
    let named: BTreeSet<u32> = targets.chain(used).collect();
    let collections = map.collections.iter().filter_map(|info| {
        let name_only = || CollectionInfo { id: info.id, name: info.name.clone(), ..Default::default() };
        if changed.contains(&info.id) { Some(info.clone()) } else { named.contains(&info.id).then(name_only) }
    });
    let changes = map.changes.as_ref().map(|settings| wire::ChangeSettings {
        collections: changed.iter().filter_map(|&id| Some((id, *settings.collections.get(&id)?))).collect(),
        ..Default::default()
    });
    wire::ClusterMap {
        collections: collections.collect(),
        indexes,
        subscriptions,
        changes,
        ..Default::default()
    }
}
