//! Indexes and references in the catalog, kept in step with the operations that build them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use borough_proto::cluster::format::Feature;
use borough_proto::rest::http_api::REFERENCE_INFIX;
use borough_proto::wire::{self, IndexState, OperationKind, OperationState, Tokenizer};
use borough_query::index::definition;
use borough_query::language::rules;

use super::{changed, operations, references, refuse};

/// `other_bytes` is the size of the conditions of the indexes that are out of the catalog.
pub(super) fn change(
    catalog: &mut wire::Catalog,
    change: wire::IndexChange,
    other_bytes: usize,
) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_mut() else { return refuse("the cluster is not initialised") };
    let wanted = change.index.unwrap_or_default();
    let is_named = |index: &wire::IndexInfo| index.is_named_like(&wanted);
    let existing = map.indexes.iter().find(|index| is_named(index));
    match existing {
        Some(_) if change.delete => {
            map.indexes.retain(|index| !is_named(index));
            map.epoch += 1;
            changed()
        }
        _ if wanted.replaces != 0 && !change.delete => match next_rebuild(map) {
            Some(due) if due.replaces == wanted.replaces => add(catalog, due, change.stamp_ms),
            _ => wire::CatalogReply::default(),
        },
        None if change.delete => wire::CatalogReply::default(),
        Some(index) if index.checks_like(&wanted) && map.has(Feature::LastingReferences) => {
            references::revise(map, &wanted)
        }
        Some(index)
            if (&index.fields, index.unique, index.partition_scope, index.global)
                == (&wanted.fields, wanted.unique, wanted.partition_scope, wanted.global)
                && index.reference == wanted.reference
                && rules::is_same(&index.condition, &wanted.condition) =>
        {
            wire::CatalogReply { operation: index.operation, ..Default::default() }
        }
        Some(index) => refuse(format!(
            "{} {} exists with another definition; create the new one under another name, then delete this one",
            index.noun(),
            index.name
        )),
        None => {
            let bytes = if wanted.condition.is_empty() { 0 } else { wanted.condition.len() + other_bytes };
            let has_room = rules::check_room(map, bytes, "where");
            let is_known = rules::check_format(&wanted.condition, map.format, "where");
            if let Err(invalid) = definition::validate(&wanted, map).and(has_room).and(is_known) {
                return refuse(invalid.to_string());
            }
            add(catalog, wanted, change.stamp_ms)
        }
    }
}

/// Makes many changes, each of which reads only the indexes of its own collection. The other indexes and the operations
/// are out of the catalog until [`Self::put_back`].
#[derive(Default)]
pub(super) struct ByCollection(Option<Aside>);

struct Aside {
    indexes: BTreeMap<u32, Vec<wire::IndexInfo>>,
    /// The size of their conditions.
    condition_bytes: usize,
    operations: Vec<wire::Operation>,
    next_operation: u64,
}

fn condition_bytes(indexes: &[wire::IndexInfo]) -> usize {
    indexes.iter().map(|index| index.condition.len()).sum()
}

impl ByCollection {
    /// Has the effect of [`change`].
    pub fn change(&mut self, catalog: &mut wire::Catalog, wanted: wire::IndexChange) -> wire::CatalogReply {
        // Whether a rebuild is due depends on all indexes.
        let collection =
            wanted.index.as_ref().filter(|index| index.replaces == 0).map(|index| index.collection);
        let (Some(collection), Some(map)) = (collection, catalog.map.as_mut()) else {
            self.put_back(catalog);
            return change(catalog, wanted, 0);
        };
        let aside = self.0.get_or_insert_with(|| {
            let (condition_bytes, mut indexes) =
                (condition_bytes(&map.indexes), BTreeMap::<_, Vec<_>>::new());
            for index in take(&mut map.indexes) {
                indexes.entry(index.collection).or_default().push(index);
            }
            let (operations, next_operation) = (take(&mut catalog.operations), catalog.next_operation);
            Aside { indexes, condition_bytes, operations, next_operation }
        });
        map.indexes = aside.indexes.remove(&collection).unwrap_or_default();
        aside.condition_bytes -= condition_bytes(&map.indexes);
        let reply = change(catalog, wanted, aside.condition_bytes);
        let own = catalog.map.as_mut().map(|map| take(&mut map.indexes)).unwrap_or_default();
        aside.condition_bytes += condition_bytes(&own);
        aside.indexes.insert(collection, own);
        aside.operations.append(&mut catalog.operations);
        reply
    }

    pub fn put_back(&mut self, catalog: &mut wire::Catalog) {
        let Some((aside, map)) = self.0.take().zip(catalog.map.as_mut()) else { return };
        map.indexes = aside.indexes.into_values().flatten().collect();
        map.indexes.sort_by_key(|index| index.id);
        catalog.operations = aside.operations;
        if catalog.next_operation != aside.next_operation {
            operations::forget_oldest(catalog);
        }
    }
}

/// The replacement for a word index whose rows are of an older data format, if one is due. Both exist until it is ready,
/// so there is only one at a time.
pub(crate) fn next_rebuild(map: &wire::ClusterMap) -> Option<wire::IndexInfo> {
    // A restore or a standby manages the indexes itself.
    if !map.restores.is_empty() || map.indexes.iter().any(wire::IndexInfo::is_hidden) {
        return None;
    }
    let old = map.indexes.iter().find(|index| {
        index.has_words()
            && index.state() == IndexState::Ready
            && (index.tokenizer() != Tokenizer::of_format(map.format)
                || index.lists_fields != map.has(Feature::WordFields))
    })?;
    Some(wire::IndexInfo { replaces: old.id, replaced_before: old.replaces, ..old.clone() })
}

/// Adds a valid definition under a new id, and starts its build if it needs one.
pub(super) fn add(
    catalog: &mut wire::Catalog,
    mut wanted: wire::IndexInfo,
    stamp_ms: u64,
) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_mut() else { return refuse("the cluster is not initialised") };
    let (id, operation) = (map.next_collection, catalog.next_operation.max(1));
    map.next_collection += 1;
    map.epoch += 1;
    if wanted.has_words() {
        wanted.set_tokenizer(Tokenizer::of_format(map.format));
        wanted.lists_fields = map.has(Feature::WordFields);
    }
    if !wanted.is_in_shards() {
        map.indexes.push(wire::IndexInfo { id, operation: 0, state: IndexState::Ready.into(), ..wanted });
        return changed();
    }
    let (state, round) = (IndexState::Building.into(), u32::from(map.has(Feature::BuildRounds)));
    let index_name = name(map, &wanted).filter(|_| map.has(Feature::NamedBuilds)).unwrap_or_default();
    let keeps_nulls = wanted.reference.is_none()
        && if wanted.partition_scope {
            map.has(Feature::NullRows)
        } else {
            map.has(Feature::CollectionNullRows) && wanted.condition.is_empty() && !wanted.has_words()
        };
    let orders_ids = wanted.may_order_ids(map);
    // Its targets are still being installed. The end of their restore starts another check.
    let is_held = map.restores.iter().any(|restore| references::awaits(&wanted, restore));
    let wanted = wire::IndexInfo {
        awaits_targets: is_held && wanted.enforce_at_once,
        revision: if wanted.enforce_at_once { map.epoch } else { 0 },
        checks_arrays: wanted.reference.is_some() && map.has(Feature::ReferenceArrays),
        ..wanted
    };
    map.indexes.push(wire::IndexInfo { id, operation, state, round, keeps_nulls, orders_ids, ..wanted });
    let kind = OperationKind::Index.into();
    let build = wire::Operation { kind, index: id, index_name, started_ms: stamp_ms, ..Default::default() };
    let reply = operations::add(catalog, build);
    if let Some(build) = catalog.operations.last_mut().filter(|_| is_held) {
        build.set_state(OperationState::Paused);
    }
    reply
}

/// `COLLECTION/INDEX`, or `COLLECTION/references/REFERENCE`.
pub fn name(map: &wire::ClusterMap, index: &wire::IndexInfo) -> Option<String> {
    let collection = map.find_collection(index.collection)?;
    let infix = if index.reference.is_some() { REFERENCE_INFIX } else { "/" };
    Some(format!("{}{infix}{}", collection.name, index.name))
}

/// A change that is late or repeated does nothing.
pub(super) fn next_round(catalog: &mut wire::Catalog, next: &wire::IndexRound) -> wire::CatalogReply {
    let is_due = |index: &&mut wire::IndexInfo| {
        index.state() != IndexState::Ready && next.round.checked_sub(1) == Some(index.round)
    };
    let Some(map) = catalog.map.as_mut().filter(|map| map.has(Feature::BuildRounds)) else {
        return wire::CatalogReply::default();
    };
    let Some(index) = map.find_index_mut(next.index).filter(is_due) else {
        return wire::CatalogReply::default();
    };
    index.round = next.round;
    map.epoch += 1;
    changed()
}

/// Whether `end` rests on reports from a round that its build has left, so that shards may have accepted misfits since.
pub(super) fn is_outdated(catalog: &wire::Catalog, end: &wire::EndOperation) -> bool {
    let index =
        catalog.find_operation(end.operation).and_then(|build| catalog.map.as_ref()?.find_index(build.index));
    index.is_some_and(|index| index.operation == end.operation && index.round != end.round)
}

/// Runs after every command. An index follows its collection and its operation; a build ends with its index.
pub(super) fn reconcile(catalog: &mut wire::Catalog) {
    let wire::Catalog { map: Some(map), operations, .. } = catalog else { return };
    let mut touched = false;
    let collections: BTreeSet<u32> = map.collections.iter().map(|info| info.id).collect();
    let builds: BTreeMap<_, _> =
        operations.iter().map(|operation| (operation.id, operation.state())).collect();
    map.indexes.retain_mut(|index| {
        let state = match builds.get(&index.operation).copied() {
            _ if !collections.contains(&index.collection) => None,
            Some(OperationState::Running) => Some(IndexState::Building),
            Some(OperationState::Paused) => Some(IndexState::Paused),
            Some(OperationState::Done) | None => Some(IndexState::Ready),
            Some(_) => None,
        };
        index.enforce_at_once &= state != Some(IndexState::Ready);
        touched |= state != Some(index.state());
        state.inspect(|&state| index.set_state(state)).is_some()
    });
    if touched {
        let ready = map.indexes.iter().filter(|index| index.replaces != 0 && !index.is_hidden());
        let replaced: BTreeSet<_> = ready.map(|index| index.replaces).collect();
        map.indexes.retain(|index| !replaced.contains(&index.id));
    }
    map.epoch += u64::from(touched);
    let indexes: BTreeSet<u32> = map.indexes.iter().map(|index| index.id).collect();
    for build in operations.iter_mut().filter(|operation| is_open_build(operation)) {
        if !indexes.contains(&build.index) {
            build.set_state(OperationState::Cancelling);
        }
    }
}

/// Whether the operation builds an index and has not ended.
pub fn is_open_build(operation: &wire::Operation) -> bool {
    operation.kind() == OperationKind::Index && operations::is_open(operation)
}
