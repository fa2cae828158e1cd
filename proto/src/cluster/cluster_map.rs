//! The cluster map: which shard holds a hash, where its replicas are, which collections exist.
//!
//! Immutable once built; a new version replaces it as a whole. Epochs only grow (I6): an update
//! that does not fit what is held is refused, and the holder asks for the whole map again.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::cluster::id::{CollectionId, NodeId, ShardId};
use crate::cluster::key::hash_id;
use crate::wire;

mod catalog;
mod resharding;
mod rules;

/// A validated map with indexes for the lookups that requests need.
#[derive(Debug, Clone, Default)]
pub struct ClusterMap {
    wire: wire::ClusterMap,
    /// Index into `wire.shards` by shard.
    shards: HashMap<ShardId, usize>,
    /// The highest id in `wire.shards`.
    newest_shard: ShardId,
    nodes: BTreeMap<NodeId, usize>,
    collections: HashMap<String, Arc<wire::CollectionInfo>>,
    collection_ids: HashMap<CollectionId, Arc<wire::CollectionInfo>>,
    /// The ids of indexes and references, after their collection's.
    owned: BTreeSet<(u32, u32)>,
    /// The ids of references, by their target.
    referrers: BTreeMap<u32, Vec<u32>>,
    /// The ids of the references that have a revision.
    revised: Vec<u32>,
}

/// Why a map or an update cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MapError {
    #[error("shard ranges have a gap or overlap at {at:#018x}")]
    Ranges { at: u64 },
    #[error("map update starts at epoch {since}, but the current epoch is {held}")]
    Gap { since: u64, held: u64 },
    #[error("the map belongs to cluster {found}, not {held}")]
    OtherCluster { found: String, held: String },
}

impl TryFrom<wire::ClusterMap> for ClusterMap {
    type Error = MapError;

    fn try_from(mut wire: wire::ClusterMap) -> Result<Self, MapError> {
        wire.shards.sort_by_key(|shard| shard.first);
        wire.indexes.sort_by_key(|index| index.id);
        wire.subscriptions.sort_by_key(|info| info.id);
        let mut next = Some(0_u64);
        for shard in &wire.shards {
            if next != Some(shard.first) || shard.last < shard.first {
                return Err(MapError::Ranges { at: shard.first });
            }
            next = shard.last.checked_add(1);
        }
        if let (Some(at), false) = (next, wire.shards.is_empty()) {
            return Err(MapError::Ranges { at });
        }
        let shards =
            wire.shards.iter().enumerate().map(|(index, shard)| (ShardId(shard.id), index)).collect();
        let nodes = wire.nodes.iter().enumerate().map(|(index, node)| (NodeId(node.id), index)).collect();
        let all: Vec<_> = wire.collections.iter().cloned().map(Arc::new).collect();
        let collections = all.iter().map(|info| (info.name.clone(), Arc::clone(info))).collect();
        let collection_ids = all.into_iter().map(|info| (CollectionId(info.id), info)).collect();
        let newest_shard = ShardId(wire.shards.iter().map(|shard| shard.id).max().unwrap_or(0));
        let mut referrers = BTreeMap::<u32, Vec<u32>>::new();
        for info in &wire.indexes {
            if let Some(reference) = &info.reference {
                referrers.entry(reference.target).or_default().push(info.id);
            }
        }
        let revised = wire.indexes.iter().filter(|info| info.revision > 0).map(|info| info.id).collect();
        let owned = wire.indexes.iter().map(|info| (info.collection, info.id)).collect();
        Ok(Self { wire, shards, newest_shard, nodes, collections, collection_ids, owned, referrers, revised })
    }
}

impl ClusterMap {
    /// The map's version; 0 for the empty map.
    pub fn epoch(&self) -> u64 {
        self.wire.epoch
    }

    pub fn cluster_id(&self) -> &str {
        &self.wire.cluster_id
    }

    pub fn wire(&self) -> &wire::ClusterMap {
        &self.wire
    }

    /// Tokens, and what the cluster requires of callers.
    pub fn security(&self) -> &wire::Security {
        static OPEN: wire::Security = wire::Security {
            tokens_required: false,
            guarded: false,
            tokens: Vec::new(),
            revoked: Vec::new(),
        };
        self.wire.security.as_ref().unwrap_or(&OPEN)
    }

    /// The collections whose changes are recorded.
    pub fn change_settings(&self) -> &wire::ChangeSettings {
        static NONE: wire::ChangeSettings = wire::ChangeSettings { version: 0, collections: BTreeMap::new() };
        self.wire.changes.as_ref().unwrap_or(&NONE)
    }

    /// The images in a collection's change records; `None` if its changes are not recorded.
    pub fn changes_of(&self, collection: u32) -> Option<wire::Images> {
        self.change_settings().get_collections(collection)
    }

    /// Shards in range order.
    pub fn shards(&self) -> &[wire::ShardInfo] {
        &self.wire.shards
    }

    pub fn nodes(&self) -> &[wire::NodeInfo] {
        &self.wire.nodes
    }

    pub fn meta(&self) -> Option<&wire::ShardInfo> {
        self.wire.meta.as_ref()
    }

    pub fn shard(&self, shard: ShardId) -> Option<&wire::ShardInfo> {
        self.wire.shards.get(*self.shards.get(&shard)?)
    }

    pub fn node(&self, node: NodeId) -> Option<&wire::NodeInfo> {
        self.wire.nodes.get(*self.nodes.get(&node)?)
    }

    /// The collection of that name, if it exists.
    pub fn collection(&self, name: &str) -> Option<&Arc<wire::CollectionInfo>> {
        self.collections.get(name)
    }

    pub fn collection_by_id(&self, id: CollectionId) -> Option<&Arc<wire::CollectionInfo>> {
        self.collection_ids.get(&id)
    }

    pub fn index(&self, id: u32) -> Option<&wire::IndexInfo> {
        self.wire.indexes.get(self.wire.indexes.binary_search_by_key(&id, |index| index.id).ok()?)
    }

    /// The index with this id, or the rebuilt one that has taken its place since a query was planned.
    pub fn index_or_successor(&self, id: u32) -> Option<&wire::IndexInfo> {
        self.index(id).or_else(|| self.wire.indexes.iter().find(|index| id != 0 && index.replaces == id))
    }

    /// The indexes and references of a collection, oldest first, with those that rebuild another.
    pub fn definitions_of(&self, collection: u32) -> impl Iterator<Item = &wire::IndexInfo> + Clone {
        self.owned.range((collection, 0)..=(collection, u32::MAX)).filter_map(|&(_, id)| self.index(id))
    }

    /// The part of the map that validating `index` reads, so that this does not take longer in a large catalog.
    pub fn around(&self, index: &wire::IndexInfo) -> wire::ClusterMap {
        let ids = [index.collection].into_iter().chain(index.reference.map(|reference| reference.target));
        let collections = ids.filter_map(|id| self.collection_by_id(CollectionId(id)));
        wire::ClusterMap {
            collections: collections.map(|info| wire::CollectionInfo::clone(info)).collect(),
            indexes: self.definitions_of(index.collection).cloned().collect(),
            ..Default::default()
        }
    }

    /// The indexes of a collection, oldest first.
    pub fn indexes_of(&self, collection: u32) -> impl Iterator<Item = &wire::IndexInfo> + Clone {
        self.definitions_of(collection).filter(|index| index.reference.is_none() && !index.is_hidden())
    }

    /// The references that a collection declares, oldest first.
    pub fn references_of(&self, collection: u32) -> impl Iterator<Item = &wire::IndexInfo> + Clone {
        self.definitions_of(collection).filter(|index| index.reference.is_some())
    }

    /// The references that have a collection as their target, oldest first.
    pub fn references_to(&self, target: u32) -> impl Iterator<Item = &wire::IndexInfo> + Clone {
        self.referrers.get(&target).into_iter().flatten().filter_map(|&id| self.index(id))
    }

    /// The references that a shard must have as they are here before it takes a write.
    pub fn revised_references(&self) -> impl Iterator<Item = &wire::IndexInfo> {
        self.revised.iter().filter_map(|&id| self.index(id))
    }

    /// The map for a process that knows data formats up to `format`. It would drop what is new in an index and plan wrong
    /// queries, so its map lacks such indexes.
    pub fn readable_in(self: Arc<Self>, format: u32) -> Arc<Self> {
        let is_readable = |index: &wire::IndexInfo| index.format() <= format;
        if self.wire.indexes.iter().all(is_readable) {
            return self;
        }
        let mut map = Arc::unwrap_or_clone(self);
        map.wire.indexes.retain(is_readable);
        Arc::new(map)
    }

    /// Whether `id` belonged to a collection or an index that was deleted.
    pub fn is_deleted(&self, id: u32) -> bool {
        id < self.wire.next_collection
            && self.collection_by_id(CollectionId(id)).is_none()
            && self.index(id).is_none()
    }

    /// Whether `id` was deleted, and some shard may still serve it. Never below data format 4.
    pub fn is_closing(&self, id: u32) -> bool {
        self.wire.unconfirmed.iter().any(|change| change.deleted == id)
    }

    /// The unfinished restore that a collection belongs to.
    pub fn restore_of(&self, collection: u32) -> Option<&wire::Restore> {
        self.wire.restores.iter().find(|restore| restore.closes(collection))
    }

    /// The restore that makes the cluster a standby, and its state.
    pub fn standby(&self) -> Option<(&wire::Restore, &wire::Standby)> {
        self.wire.restores.iter().find_map(|restore| Some((restore, restore.standby.as_ref()?)))
    }

    /// The shard whose range holds `hash`; `None` only for a map without shards.
    pub fn shard_of_hash(&self, hash: u64) -> Option<&wire::ShardInfo> {
        self.wire.shards.get(self.position_of_hash(hash)?)
    }

    /// The shard of a document's id.
    pub fn shard_of_id(&self, id: &str) -> Option<&wire::ShardInfo> {
        self.shard_of_hash(hash_id(id))
    }

    /// Whether `unit`, whose first operation belongs to `shard`, has operations in other shards.
    pub fn spans_shards(&self, shard: ShardId, unit: &wire::Unit) -> bool {
        unit.ops.iter().skip(1).any(|op| self.shard_of_id(&op.id).is_some_and(|info| info.id != shard.get()))
    }

    /// Position in [`Self::shards`] of the shard that holds `hash`.
    pub fn position_of_hash(&self, hash: u64) -> Option<usize> {
        self.wire.shards.partition_point(|shard| shard.first <= hash).checked_sub(1)
    }

    /// What changed from `old` to `self`, as a message for a holder of `old`.
    pub fn update_since(&self, old: &Self) -> wire::MapUpdate {
        // Released routers and clients cannot remove a shard from their map.
        let resharded = old.wire.resharding != self.wire.resharding;
        if old.epoch() == 0
            || old.cluster_id() != self.cluster_id()
            || old.epoch() > self.epoch()
            || resharded
            || old.wire.replication_factor != self.wire.replication_factor
            || (old.wire.engine, old.wire.converting) != (self.wire.engine, self.wire.converting)
            || old.wire.purging != self.wire.purging
        {
            return wire::MapUpdate {
                full: Some(self.wire.clone()),
                epoch: self.epoch(),
                ..Default::default()
            };
        }
        let nodes =
            self.nodes().iter().filter(|node| old.node(NodeId(node.id)) != Some(node)).cloned().collect();
        let shards = self
            .shards()
            .iter()
            .filter(|shard| old.shard(ShardId(shard.id)) != Some(shard))
            .cloned()
            .collect();
        let collections = self
            .wire
            .collections
            .iter()
            .filter(|info| old.collection_by_id(CollectionId(info.id)).map(|old| &**old) != Some(info))
            .cloned()
            .collect();
        let removed_nodes =
            old.nodes().iter().map(|node| node.id).filter(|&id| self.node(NodeId(id)).is_none()).collect();
        let removed_collections = old
            .wire
            .collections
            .iter()
            .map(|info| info.id)
            .filter(|&id| self.collection_by_id(CollectionId(id)).is_none())
            .collect();
        let indexes = self.wire.indexes.iter().filter(|index| old.index(index.id) != Some(index));
        let subscriptions =
            self.wire.subscriptions.iter().filter(|info| old.subscription_by_id(info.id) != Some(info));
        let removed_subscriptions = old
            .wire
            .subscriptions
            .iter()
            .map(|info| info.id)
            .filter(|&id| self.subscription_by_id(id).is_none());
        let removed_indexes =
            old.wire.indexes.iter().map(|index| index.id).filter(|&id| self.index(id).is_none());
        wire::MapUpdate {
            full: None,
            format: self.wire.format,
            indexes: indexes.cloned().collect(),
            removed_indexes: removed_indexes.collect(),
            subscriptions: subscriptions.cloned().collect(),
            removed_subscriptions: removed_subscriptions.collect(),
            since: old.epoch(),
            backup_chains: self.wire.backup_chains.clone(),
            chain_gaps: self.wire.chain_gaps.clone(),
            restores: self.wire.restores.clone(),
            promoted: self.wire.promoted.clone(),
            unconfirmed: self.wire.unconfirmed.clone(),
            epoch: self.epoch(),
            nodes,
            shards,
            collections,
            security: (self.wire.security != old.wire.security).then(|| self.security().clone()),
            changes: (self.wire.changes != old.wire.changes).then(|| self.change_settings().clone()),
            removed_nodes,
            removed_collections,
            meta: self.wire.meta.clone(),
            next_collection: self.wire.next_collection,
            leaders: Default::default(),
            time_ms: None,
        }
    }

    /// This map with `update` applied.
    ///
    /// # Errors
    /// [`MapError`]; the holder then asks for the whole map.
    pub fn updated(&self, update: wire::MapUpdate) -> Result<Self, MapError> {
        if let Some(full) = update.full {
            if self.epoch() > 0 && full.cluster_id != self.cluster_id() {
                return Err(MapError::OtherCluster {
                    found: full.cluster_id,
                    held: self.cluster_id().to_owned(),
                });
            }
            return Self::try_from(full);
        }
        // I6: epochs only grow, so a change that ends before it begins is none.
        if update.since != self.epoch() || update.epoch < update.since {
            return Err(MapError::Gap { since: update.since, held: self.epoch() });
        }
        let mut wire = self.wire.clone();
        wire.epoch = update.epoch;
        (wire.backup_chains, wire.restores) = (update.backup_chains, update.restores);
        wire.chain_gaps = update.chain_gaps;
        wire.promoted = update.promoted;
        wire.unconfirmed = update.unconfirmed;
        wire.security = update.security.or(wire.security);
        wire.changes = update.changes.or(wire.changes);
        replace(&mut wire.nodes, update.removed_nodes, update.nodes, |node| node.id);
        replace(&mut wire.shards, Vec::new(), update.shards, |shard| shard.id);
        replace(&mut wire.collections, update.removed_collections, update.collections, |info| info.id);
        replace(&mut wire.subscriptions, update.removed_subscriptions, update.subscriptions, |info| info.id);
        replace(&mut wire.indexes, update.removed_indexes, update.indexes, |index| index.id);
        wire.format = update.format;
        wire.meta = update.meta;
        wire.next_collection = update.next_collection;
        Self::try_from(wire)
    }
}

impl wire::WatchRequest {
    /// The request of a caller that has no map yet.
    pub fn whole() -> Self {
        Self { format: crate::cluster::format::CURRENT, ..Self::default() }
    }
}

/// Drops the `removed` items, puts `new` ones over those with the same id, and adds the rest.
fn replace<T, K: Ord>(items: &mut Vec<T>, removed: Vec<K>, new: Vec<T>, id: impl Fn(&T) -> K) {
    let new: BTreeMap<K, T> = new.into_iter().map(|item| (id(&item), item)).collect();
    let removed = BTreeSet::from_iter(removed);
    items.retain(|item| !removed.contains(&id(item)) && !new.contains_key(&id(item)));
    items.extend(new.into_values());
    items.sort_by_key(id);
}

/// The epoch of the map that a leader must have reached to take `units`. An erasure does not list the collections that
/// its sender knows as deleted, and a leader with an older map would not cover them either.
pub fn required_epoch(map: &ClusterMap, units: &[wire::Unit]) -> u64 {
    match units.first().and_then(|unit| unit.ops.first()?.action.as_ref()) {
        Some(wire::op::Action::DeleteAll(all)) if all.erase => map.epoch(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::key::ranges;

    fn map(epoch: u64, shards: u32) -> ClusterMap {
        let shards = ranges(shards)
            .into_iter()
            .enumerate()
            .map(|(id, (first, last))| wire::ShardInfo {
                id: id as u32,
                first,
                last,
                epoch: 1,
                replicas: Vec::new(),
            })
            .collect();
        let node = |id| wire::NodeInfo { id, addr: format!("127.0.0.1:{id}"), ..Default::default() };
        let users = wire::CollectionInfo { id: 1, name: "users".to_owned(), ..Default::default() };
        ClusterMap::try_from(wire::ClusterMap {
            cluster_id: "c".to_owned(),
            epoch,
            replication_factor: 3,
            nodes: vec![node(1), node(2)],
            shards,
            collections: vec![users],
            meta: None,
            next_collection: 2,
            ..Default::default()
        })
        .unwrap()
    }

    #[test]
    fn every_hash_has_its_shard() {
        let map = map(1, 32);
        for (index, (first, last)) in ranges(32).into_iter().enumerate() {
            for hash in [first, first + 1, last] {
                assert_eq!(map.shard_of_hash(hash).unwrap().id, index as u32);
            }
        }
        assert!(ClusterMap::default().shard_of_id("x").is_none());
    }

    #[test]
    fn older_watchers_get_no_index_that_they_would_misread() {
        use crate::rest::http_api::{Folding, IndexDefinition, IndexField};
        let on = IndexDefinition::new([IndexField::string("a").ignore_case()]);
        let definitions = [Folding::Ascii, Folding::Unicode]
            .map(|folding| IndexDefinition { folding: Some(folding), ..on.clone() });
        let indexes =
            (2..).zip(definitions).map(|(id, index)| wire::IndexInfo { id, ..index.into() }).collect();
        let map = Arc::new(ClusterMap::try_from(wire::ClusterMap { indexes, ..Default::default() }).unwrap());
        let shown = |format| Arc::clone(&map).readable_in(format).wire().indexes.len();
        assert_eq!([shown(7), shown(8)], [1, 2]);
    }

    #[test]
    fn gaps_between_ranges_are_refused() {
        let mut wire = map(1, 4).wire().clone();
        wire.shards.remove(2);
        assert!(matches!(ClusterMap::try_from(wire), Err(MapError::Ranges { .. })));
        let mut wire = map(1, 4).wire().clone();
        wire.shards.pop();
        assert!(matches!(ClusterMap::try_from(wire), Err(MapError::Ranges { .. })));
    }

    #[test]
    fn updates_lead_to_the_same_map_and_gaps_are_refused() {
        let old = map(5, 4);
        let mut wire = old.wire().clone();
        wire.epoch = 8;
        wire.shards[2].epoch = 7;
        wire.nodes.remove(0);
        wire.unconfirmed.push(wire::Unconfirmed { deleted: 1, ..Default::default() });
        wire.nodes.push(wire::NodeInfo { id: 3, ..Default::default() });
        wire.collections =
            vec![wire::CollectionInfo { id: 2, name: "posts".to_owned(), ..Default::default() }];
        let new = ClusterMap::try_from(wire).unwrap();
        let update = new.update_since(&old);
        assert!(update.full.is_none());
        assert_eq!(update.shards.len(), 1);
        assert_eq!(old.updated(update.clone()).unwrap().wire(), new.wire());
        assert!(matches!(map(6, 4).updated(update.clone()), Err(MapError::Gap { since: 5, held: 6 })));
        let backwards = wire::MapUpdate { epoch: 4, ..update };
        assert!(matches!(old.updated(backwards), Err(MapError::Gap { since: 5, held: 5 })));
        let full = new.update_since(&ClusterMap::default());
        assert_eq!(ClusterMap::default().updated(full).unwrap().wire(), new.wire());
    }
}
