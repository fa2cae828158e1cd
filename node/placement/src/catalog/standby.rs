//! A standby in the catalog: its definitions follow a backup's cuts, and nobody else may change them.
//!
//! A change that is repeated or late does nothing, so several workers and a promotion can run at once.

mod previous;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use borough_proto::cluster::format::Feature;
use borough_proto::wire::backup_change::Action;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::standby::Phase;
use borough_proto::wire::{self, IndexInfo, IndexState};

use super::{changes, indexes, put_collection, refuse, subscriptions};

type Refusable<T = ()> = Result<T, String>;

/// Refuses a change of a standby's definitions.
pub(super) fn refusal(map: &wire::ClusterMap, change: &Change) -> Option<wire::CatalogReply> {
    let defines = matches!(
        change,
        Change::PutCollection(_)
            | Change::DeleteCollection(_)
            | Change::Index(_)
            | Change::SetChanges(_)
            | Change::Subscription(_)
            | Change::Backup(wire::BackupChange { action: Some(Action::BeginRestore(_)), .. })
    );
    (defines && state(map).is_some()).then(|| {
        refuse("this cluster is a standby; make the change on its primary, or run `borough standby promote`")
    })
}

fn state(map: &wire::ClusterMap) -> Option<&wire::Standby> {
    map.restores.first()?.standby.as_ref()
}

fn round_number(standby: &wire::Standby) -> u64 {
    standby.round.as_ref().map_or(0, |round| round.number)
}

fn map_of(catalog: &mut wire::Catalog) -> Refusable<&mut wire::ClusterMap> {
    catalog.map.as_mut().ok_or_else(|| "the cluster is not initialised".to_owned())
}

fn accepted(reply: wire::CatalogReply) -> Refusable<wire::CatalogReply> {
    if reply.refused.is_empty() { Ok(reply) } else { Err(reply.refused) }
}

pub(super) fn begin_round(
    catalog: &mut wire::Catalog,
    name: String,
    begin: wire::BeginRound,
    stamp_ms: u64,
) -> Refusable {
    let (map, round) = (map_of(catalog)?, begin.round.clone().unwrap_or_default());
    match state(map) {
        Some(standby) => {
            // A full round needs nothing of the one before.
            let may_follow =
                standby.phase() == Phase::Installed || (standby.phase() == Phase::Installing && round.full);
            if !may_follow || round.number != round_number(standby).saturating_add(1) {
                return Ok(());
            }
        }
        None if round.number != 1 => return Ok(()),
        None => {
            let is_unused = map.collections.iter().all(|info| begin.replaces.contains(&info.id));
            if !is_unused || !map.subscriptions.is_empty() || !map.restores.is_empty() {
                return Err("the cluster is in use; a standby needs an empty cluster of its own".to_owned());
            }
        }
    }
    // On a copy, so that a refusal changes nothing.
    let mut draft = catalog.clone();
    let map = map_of(&mut draft)?;
    let mut restore = map.restores.pop().unwrap_or_else(|| {
        map.next_collection += 1;
        wire::Restore { id: (map.next_collection - 1).into(), name, ..Default::default() }
    });
    let mut standby = restore.standby.take().unwrap_or_default();
    if round.full {
        // Older replicas delete the collections (I5).
        if map.has(Feature::PreviousCut) && restore.previous.is_none() && standby.installed_time_ms > 0 {
            previous::keep(map, &mut restore, standby);
        }
        let kept = restore.previous.as_ref().and_then(|previous| previous.standby.as_ref());
        let installed_time_ms = kept.map_or(0, |kept| kept.installed_time_ms);
        standby = wire::Standby { installed_time_ms, ..Default::default() };
    }
    let hidden = previous::Hidden::take(map, &restore);
    (standby.phase, standby.round) = (Phase::Installing.into(), Some(round));
    define(&mut draft, &mut restore, &mut standby, begin, stamp_ms)?;
    let map = map_of(&mut draft)?;
    hidden.put_back(map);
    map.restores.push(wire::Restore { standby: Some(standby), ..restore });
    map.epoch += 1;
    *catalog = draft;
    Ok(())
}

/// Deletes what the cut lacks, and then creates or changes the rest.
fn define(
    catalog: &mut wire::Catalog,
    restore: &mut wire::Restore,
    standby: &mut wire::Standby,
    begin: wire::BeginRound,
    stamp_ms: u64,
) -> Refusable {
    let mut ids: BTreeMap<u32, u32> =
        take(&mut standby.collections).into_iter().zip(take(&mut restore.collections)).collect();
    let mut queues: BTreeMap<u64, u64> =
        take(&mut standby.subscriptions).into_iter().zip(take(&mut restore.subscriptions)).collect();
    let id_in_backup = |wanted: &wire::RestoredSubscription| wanted.info.as_ref().map_or(0, |info| info.id);
    let in_backup: BTreeSet<u32> = begin.collections.iter().map(|wanted| wanted.id).collect();
    ids.retain(|old, _| in_backup.contains(old));
    queues.retain(|old, _| begin.subscriptions.iter().any(|wanted| id_in_backup(wanted) == *old));
    let mut kept: BTreeMap<u32, Vec<IndexInfo>> = ids.values().map(|&id| (id, Vec::new())).collect();
    for index in begin.indexes.iter().filter_map(|index| localize(index.clone(), &ids)) {
        kept.entry(index.collection).or_default().push(index);
    }
    let is_wanted = |index: &IndexInfo| {
        kept.get(&index.collection).into_iter().flatten().any(|wanted| is_same_and_ready(index, wanted))
    };
    let map = map_of(catalog)?;
    map.collections.retain(|info| kept.contains_key(&info.id));
    map.subscriptions.retain(|info| queues.values().any(|&id| id == info.id));
    map.indexes.retain(is_wanted);
    map.epoch += 1;
    changes::forget_deleted(map);

    let first_new = map.next_collection;
    for wanted in begin.collections {
        let (old, images) = (wanted.id, begin.changes.get(&wanted.id).copied());
        // Quotas and rules that are left out would stay.
        let [max_bytes, max_partition_bytes] =
            [wanted.max_bytes, wanted.max_partition_bytes].map(|quota| quota.or(Some(0)));
        let rules = Some(wanted.rules.clone().unwrap_or_default());
        let wanted = wire::CollectionInfo { max_bytes, max_partition_bytes, rules, ..wanted };
        let collection = accepted(put_collection(catalog, wanted))?.collection.unwrap_or_default().id;
        accepted(changes::set(catalog, wire::SetChanges { collection, images }))?;
        ids.insert(old, collection);
    }
    for wanted in begin.subscriptions {
        let (old, map) = (id_in_backup(&wanted), map_of(catalog)?);
        let wanted = subscriptions::as_restored(map, wanted);
        queues.entry(old).or_insert(map.epoch + 1);
        accepted(subscriptions::put(catalog, wanted))?;
    }
    standby.indexes = begin.indexes.into_iter().filter_map(|index| localize(index, &ids)).collect();
    // An existing collection may violate a new index until the round is installed.
    create_indexes(catalog, standby, stamp_ms, |index| is_ready(index) && index.collection >= first_new)?;

    let mut ids = Vec::from_iter(ids);
    ids.sort_unstable_by_key(|&(_, id)| id);
    (standby.collections, restore.collections) = ids.into_iter().unzip();
    (standby.subscriptions, restore.subscriptions) = queues.into_iter().unzip();
    Ok(())
}

/// `index` with the standby's `ids` in place of the backup's. `None` if it lacks one of its collections.
fn localize(mut index: IndexInfo, ids: &BTreeMap<u32, u32>) -> Option<IndexInfo> {
    index.collection = *ids.get(&index.collection)?;
    if let Some(reference) = &mut index.reference {
        reference.target = *ids.get(&reference.target)?;
    }
    Some(index)
}

fn is_ready(index: &IndexInfo) -> bool {
    index.state() == IndexState::Ready
}

fn is_same_and_ready(index: &IndexInfo, wanted: &IndexInfo) -> bool {
    let IndexInfo { id, state, operation, round, keeps_nulls, orders_ids, tokenizer, replaces, .. } = *index;
    let IndexInfo { checks_arrays, lists_fields, replaced_before, .. } = *index;
    let wanted = &IndexInfo { checks_arrays, lists_fields, replaced_before, ..wanted.clone() };
    is_ready(wanted)
        && index.is_named_like(wanted)
        && *index
            == IndexInfo {
                id,
                state,
                operation,
                round,
                keeps_nulls,
                orders_ids,
                tokenizer,
                replaces,
                ..wanted.clone()
            }
}

/// Creates those of the cut's indexes that are `due`, unless they exist.
fn create_indexes(
    catalog: &mut wire::Catalog,
    standby: &wire::Standby,
    stamp_ms: u64,
    due: impl Fn(&IndexInfo) -> bool,
) -> Refusable {
    let mut aside = indexes::ByCollection::default();
    let created = standby.indexes.iter().filter(|index| due(index)).try_for_each(|index| {
        let mut index = index.clone();
        if standby.phase() != Phase::Installing {
            // The cluster is being promoted, and may serve before the check ends.
            super::references::keep_enforced(map_of(catalog)?, &mut index);
        }
        let change = wire::IndexChange { index: Some(index), delete: false, stamp_ms };
        accepted(aside.change(catalog, change)).map(drop)
    });
    aside.put_back(catalog);
    created
}

pub(super) fn advance(catalog: &mut wire::Catalog, to: &wire::AdvanceStandby, stamp_ms: u64) -> Refusable {
    let is_next = |standby: &&wire::Standby| {
        round_number(standby) == to.round && Some(standby.phase) == to.phase.checked_sub(1)
    };
    let Some(mut standby) = state(map_of(catalog)?).filter(is_next).cloned() else { return Ok(()) };
    let mut draft = catalog.clone();
    create_indexes(&mut draft, &standby, stamp_ms, |index| {
        is_ready(index) || to.phase() == Phase::Promoting
    })?;
    standby.set_phase(to.phase());
    standby.installed_time_ms = standby.round.as_ref().map_or(0, |round| round.time_ms);
    let map = map_of(&mut draft)?;
    map.epoch += 1;
    if let Some(restore) = map.restores.first_mut() {
        restore.standby = Some(standby);
        if let Some(previous) = restore.previous.take() {
            previous::delete(map, &previous.collections);
        }
    }
    *catalog = draft;
    Ok(())
}

pub(super) fn force_promotion(catalog: &mut wire::Catalog, round: u64) -> Refusable {
    let map = map_of(catalog)?;
    if state(map).is_some_and(|standby| round_number(standby) == round) {
        abandon_round(map);
    }
    Ok(())
}

/// Begins the promotion of a standby that is inside a round, with the best that it holds. Any other is left as it is.
pub fn abandon_round(map: &mut wire::ClusterMap) {
    let is_installing = |restore: &mut wire::Restore| {
        restore.standby.as_ref().is_some_and(|standby| standby.phase() == Phase::Installing)
    };
    let Some(mut restore) = map.restores.pop_if(is_installing) else { return };
    map.epoch += 1;
    let abandoned_cut = previous::fall_back(map, &mut restore).unwrap_or(0);
    let standby = restore.standby.get_or_insert_default();
    let partial = standby.phase() == Phase::Installing;
    if partial {
        // Only the documents' states at the cut have claims, and the others may share a unique value or be orphans.
        map.indexes.retain(|index| !index.has_claims() && index.enforced().is_none());
    }
    standby.forced = Some(wire::ForcedPromotion { partial, abandoned_cut });
    standby.set_phase(Phase::Promoting);
    map.restores.push(restore);
}

/// A step of its own, because a worker can install records until the shards have ended the installation. A build
/// that had passed them would not claim their values.
pub(super) fn build_indexes(catalog: &mut wire::Catalog, stamp_ms: u64) -> Refusable {
    let is_forced = |standby: &&wire::Standby| standby.forced.is_some();
    let Some(standby) = state(map_of(catalog)?).filter(is_forced).cloned() else { return Ok(()) };
    create_indexes(catalog, &standby, stamp_ms, |_| true)
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::format;

    use super::*;

    fn catalog() -> wire::Catalog {
        let map = wire::ClusterMap { epoch: 1, next_collection: 1, ..Default::default() };
        wire::Catalog { map: Some(map), ..Default::default() }
    }

    /// Applies `action`, and returns the standby's round and phase.
    fn apply(catalog: &mut wire::Catalog, action: Action) -> Option<(u64, Phase)> {
        let change = Some(Change::Backup(wire::BackupChange { action: Some(action), ..Default::default() }));
        assert_eq!(super::super::apply(catalog, wire::CatalogCommand { change }).refused, "");
        state(catalog.map.as_ref().unwrap()).map(|standby| (round_number(standby), standby.phase()))
    }

    fn round(number: u64, full: bool) -> Action {
        let round = Some(wire::StandbyRound { number, full, ..Default::default() });
        let collections = vec![wire::CollectionInfo { id: 7, name: "posts".into(), ..Default::default() }];
        Action::BeginRound(wire::BeginRound { round, collections, ..Default::default() })
    }

    fn advance(round: u64, phase: Phase) -> Action {
        Action::AdvanceStandby(wire::AdvanceStandby { round, phase: phase.into() })
    }

    #[test]
    fn late_and_repeated_changes_do_nothing() {
        use Phase::{Installed, Installing, Promoting};
        let catalog = &mut catalog();
        for (action, expected) in [
            (round(2, true), None),
            (round(1, true), Some((1, Installing))),
            (round(2, false), Some((1, Installing))),
            (advance(1, Promoting), Some((1, Installing))),
            (advance(1, Installed), Some((1, Installed))),
            (round(1, true), Some((1, Installed))),
            (round(2, false), Some((2, Installing))),
            (advance(1, Installed), Some((2, Installing))),
            (round(3, true), Some((3, Installing))),
            (advance(3, Installed), Some((3, Installed))),
            (advance(3, Promoting), Some((3, Promoting))),
            (advance(3, Installed), Some((3, Promoting))),
            (round(4, true), Some((3, Promoting))),
            (Action::FinishRestore(1), None),
            (round(4, false), None),
        ] {
            assert_eq!(apply(catalog, action.clone()), expected, "{action:?}");
        }
        // Only the two full rounds have created the collection.
        assert_eq!(
            catalog.map.as_ref().unwrap().collections.iter().map(|info| info.id).collect::<Vec<_>>(),
            [3]
        );
    }

    /// A round whose cut has a collection with a unique index, a plain one and a subscription.
    fn full_cut(number: u64, full: bool) -> Action {
        let Action::BeginRound(mut begin) = round(number, full) else { unreachable!() };
        let (cut, time_ms, floor) = (number, number * 1000, number * 10);
        begin.round = Some(wire::StandbyRound { number, full, cut, time_ms, floor, ..Default::default() });
        for name in ["unique", "plain"] {
            begin.indexes.push(IndexInfo {
                collection: 7,
                name: name.into(),
                fields: vec![wire::IndexField { path: name.into(), ..Default::default() }],
                unique: name == "unique",
                state: IndexState::Ready.into(),
                ..Default::default()
            });
        }
        let info = Some(wire::SubscriptionInfo { id: 9, name: "mail".into(), ..Default::default() });
        begin.subscriptions.push(wire::RestoredSubscription {
            info,
            collection: "posts".into(),
            ..Default::default()
        });
        begin.changes.insert(7, wire::Images::After.into());
        Action::BeginRound(begin)
    }

    /// A standby that has installed its first cut, and its map at that moment.
    fn loaded(format: u32) -> (wire::Catalog, wire::ClusterMap) {
        let mut catalog = catalog();
        catalog.map.as_mut().unwrap().format = format;
        apply(&mut catalog, full_cut(1, true));
        apply(&mut catalog, advance(1, Phase::Installed));
        let map = catalog.map.clone().unwrap();
        (catalog, map)
    }

    fn names(catalog: &wire::Catalog) -> Vec<&str> {
        let map = catalog.map.as_ref().unwrap();
        let collections = map.collections.iter().map(|info| &*info.name);
        collections.chain(map.subscriptions.iter().map(|info| &*info.name)).collect()
    }

    #[test]
    fn a_full_load_keeps_the_previous_cut_until_it_ends() {
        let (catalog, first) = &mut loaded(format::V4);
        for number in [2, 3] {
            apply(catalog, full_cut(number, true));
            assert_eq!(names(catalog), ["posts~previous", "posts", "mail~previous", "mail"]);
            let map = catalog.map.as_ref().unwrap();
            assert!(map.collections.iter().all(|info| map.restores[0].closes(info.id)));
            assert!(map.subscriptions.iter().all(|info| info.restoring));
            assert_eq!(
                (&map.indexes[..2], state(map).unwrap().installed_time_ms),
                (&first.indexes[..], 1000)
            );
        }

        let mut forced = catalog.clone();
        assert_eq!(apply(&mut forced, Action::ForcePromotion(2)), Some((3, Phase::Installing)));
        assert_eq!(apply(&mut forced, Action::ForcePromotion(3)), Some((3, Phase::Promoting)));
        apply(&mut forced, Action::FinishRestore(1));
        assert_eq!(names(&forced), ["posts", "mail"]);
        let map = forced.map.unwrap();
        assert_eq!((&map.collections, &map.indexes), (&first.collections, &first.indexes));
        assert_eq!(map.changes.unwrap().collections, first.changes.as_ref().unwrap().collections);
        let promoted = map.promoted.unwrap();
        assert_eq!(promoted.forced, Some(wire::ForcedPromotion { partial: false, abandoned_cut: 3 }));
        assert_eq!(promoted.round.map(|round| (round.cut, round.floor)), Some((1, 30)));

        apply(catalog, advance(3, Phase::Installed));
        assert_eq!(names(catalog), ["posts", "mail"]);
        assert_ne!(catalog.map.as_ref().unwrap().collections, first.collections);
    }

    #[test]
    fn below_format_4_nothing_is_kept() {
        let (catalog, _) = &mut loaded(format::V3);
        apply(catalog, full_cut(2, true));
        assert_eq!(names(catalog), ["posts", "mail"]);
        for action in [advance(2, Phase::Installed), advance(2, Phase::Promoting), Action::FinishRestore(1)] {
            apply(catalog, action);
        }
        assert_eq!(catalog.map.as_ref().map(|map| (map.format, map.promoted.is_some())), Some((3, false)));
    }

    #[test]
    fn a_partial_cut_gets_new_claims_after_the_installation_has_ended() {
        // The second case is a round that damage interrupted, followed by a full load.
        for last in [2, 3] {
            let (catalog, first) = &mut loaded(format::V4);
            for number in 2..=last {
                apply(catalog, full_cut(number, number == 3));
            }
            apply(catalog, Action::ForcePromotion(last));
            assert_eq!(apply(catalog, advance(last, Phase::Installed)), Some((last, Phase::Promoting)));
            let map = catalog.map.as_ref().unwrap();
            assert!(state(map).unwrap().is_partial() && map.indexes.iter().all(|index| !index.unique));
            apply(catalog, Action::BuildIndexes(true));
            let indexes = &catalog.map.as_ref().unwrap().indexes;
            let unique = indexes.iter().find(|index| index.unique).unwrap();
            assert!(indexes.len() == 2 && unique.id >= first.next_collection, "{indexes:?}");
        }
    }
}
