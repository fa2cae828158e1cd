//! Keeps references valid while they change, or their targets are deleted or restored. `indexes` creates and deletes them.

use std::collections::BTreeSet;

use borough_proto::cluster::format::Feature;
use borough_proto::wire::{self, IndexInfo, IndexState};
use borough_query::index::definition::check_reference;

use super::indexes;

/// Gives a reference the action of `wanted`, or enforces it at once. Its rows and its check stay valid.
pub(super) fn revise(map: &mut wire::ClusterMap, wanted: &IndexInfo) -> wire::CatalogReply {
    let is_held = map.restores.iter().any(|restore| awaits(wanted, restore));
    let Some(info) = map.indexes.iter_mut().find(|info| info.is_named_like(wanted)) else {
        return wire::CatalogReply::default();
    };
    let starts = wanted.enforce_at_once && !info.enforce_at_once && info.state() != IndexState::Ready;
    let mut changed = starts;
    if let Some((own, new)) = info.reference.as_mut().zip(wanted.reference) {
        changed |= std::mem::replace(&mut own.on_delete, new.on_delete) != new.on_delete;
    }
    if changed {
        map.epoch += 1;
        info.revision = map.epoch;
        info.enforce_at_once |= starts;
        info.awaits_targets |= starts && is_held;
    }
    wire::CatalogReply { changed, operation: info.operation, ..Default::default() }
}

/// Keeps a reference that has passed its check enforced during the next one.
pub(super) fn keep_enforced(map: &wire::ClusterMap, info: &mut IndexInfo) {
    info.enforce_at_once |=
        info.enforced().is_some() && info.state() == IndexState::Ready && map.has(Feature::LastingReferences);
}

/// Why a collection cannot be deleted.
pub(super) fn keeping(map: &wire::ClusterMap, name: &str) -> Option<String> {
    let id = map.collections.iter().find(|info| info.name == name)?.id;
    let user = map.indexes.iter().find(|info| info.collection != id && target_of(info) == Some(id))?;
    Some(format!("{} has this collection as its target; delete the reference first", user.label(map)))
}

fn target_of(info: &IndexInfo) -> Option<u32> {
    info.reference.map(|reference| reference.target)
}

/// The references of `old` whose targets a restore has replaced in `new`, with the new targets.
pub(super) fn retargeted(old: &wire::ClusterMap, new: &wire::ClusterMap) -> Result<Vec<IndexInfo>, String> {
    let existing: BTreeSet<u32> = new.collections.iter().map(|info| info.id).collect();
    let exists = |id: u32| existing.contains(&id);
    let mut all = Vec::new();
    for info in old.indexes.iter().filter(|info| exists(info.collection)) {
        let Some(reference) = info.reference.filter(|reference| !exists(reference.target)) else { continue };
        let name = info.shown_reference(old).to;
        let target = new.collections.iter().find(|found| found.name == name).map_or(0, |found| found.id);
        let moved = IndexInfo { reference: Some(wire::Reference { target, ..reference }), ..info.clone() };
        check_reference(new, &moved).map_err(|invalid| {
            format!(
                "{} does not fit the restored collection {name} ({invalid}); delete the reference first",
                info.label(old)
            )
        })?;
        all.push(moved);
    }
    Ok(all)
}

/// Whether it is enforced, and `restore` fills its target without its source.
pub(super) fn awaits(info: &IndexInfo, restore: &wire::Restore) -> bool {
    info.enforced().is_some_and(|reference| restore.closes(reference.target))
        && !restore.closes(info.collection)
}

/// Replaces the references of these names. With a new id, each is checked from the start.
pub(super) fn check_again(catalog: &mut wire::Catalog, references: Vec<IndexInfo>, stamp_ms: u64) {
    for mut wanted in references {
        if let Some(map) = &mut catalog.map {
            keep_enforced(map, &mut wanted);
            map.indexes.retain(|info| !info.is_named_like(&wanted));
        }
        indexes::add(catalog, wanted, stamp_ms);
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::format;
    use borough_proto::rest::http_api::{IndexDefinition, IndexField, OnDelete, ReferenceDefinition};
    use borough_proto::wire::CollectionInfo;
    use borough_proto::wire::backup_change::Action;
    use borough_proto::wire::catalog_command::Change;
    use borough_proto::wire::standby::Phase;

    use super::*;

    fn refusal(catalog: &mut wire::Catalog, change: Change) -> String {
        super::super::apply(catalog, wire::CatalogCommand { change: Some(change) }).refused
    }

    fn accept(catalog: &mut wire::Catalog, change: Change) {
        assert_eq!(refusal(catalog, change), "");
    }

    /// The change is refused with `text`, and changes nothing.
    fn reject(catalog: &mut wire::Catalog, change: Change, text: &str) {
        let (before, refused) = (catalog.clone(), refusal(catalog, change));
        assert!(refused.contains(text), "{refused:?}");
        assert_eq!(*catalog, before);
    }

    fn sorted(id: u32, name: &str) -> CollectionInfo {
        CollectionInfo { id, name: name.to_owned(), sort_key: true, ..Default::default() }
    }

    fn put(info: CollectionInfo) -> Change {
        Change::PutCollection(wire::PutCollectionRequest { collection: Some(info), kept: None })
    }

    fn index(info: IndexInfo, delete: bool) -> Change {
        Change::Index(wire::IndexChange { index: Some(info), delete, stamp_ms: 0 })
    }

    fn backup(action: Action) -> Change {
        Change::Backup(wire::BackupChange { action: Some(action), ..Default::default() })
    }

    fn ticket(source: u32, target: u32, on_delete: Option<OnDelete>) -> IndexInfo {
        let mut definition = ReferenceDefinition::new("ticket", "tickets");
        definition.on_delete = on_delete;
        IndexInfo::of_reference("ticket", &definition, &sorted(source, ""), &sorted(target, ""))
    }

    fn empty() -> wire::Catalog {
        let map = wire::ClusterMap { format: format::V5, next_collection: 1, ..Default::default() };
        wire::Catalog { map: Some(map), ..Default::default() }
    }

    /// `comments` (2) refers to `tickets` (1).
    fn defined(on_delete: Option<OnDelete>) -> wire::Catalog {
        let mut catalog = empty();
        for change in
            [put(sorted(0, "tickets")), put(sorted(0, "comments")), index(ticket(2, 1, on_delete), false)]
        {
            accept(&mut catalog, change);
        }
        catalog
    }

    fn only(catalog: &wire::Catalog) -> IndexInfo {
        let indexes = &catalog.map.as_ref().unwrap().indexes;
        assert_eq!(indexes.len(), 1, "{indexes:?}");
        indexes[0].clone()
    }

    #[test]
    fn a_declared_reference_is_ready_at_once_and_has_its_own_name() {
        let catalog = &mut defined(None);
        let declared = only(catalog);
        assert_eq!((declared.state(), catalog.operations.len()), (IndexState::Ready, 0));
        assert_eq!(catalog.map.as_ref().unwrap().format, format::V6);
        let fields = IndexDefinition::new([IndexField::string("ticket")]);
        let namesake = IndexInfo { collection: 2, name: "ticket".to_owned(), ..fields.into() };
        for change in
            [index(ticket(2, 1, None), false), index(namesake.clone(), false), index(namesake, true)]
        {
            accept(catalog, change);
        }
        assert_eq!(only(catalog), declared);
        reject(catalog, index(ticket(2, 2, None), false), "reference ticket exists with another definition");
    }

    #[test]
    fn a_target_neither_goes_nor_expires() {
        let delete =
            |name: &str| Change::DeleteCollection(wire::DeleteCollectionRequest { name: name.into() });
        let expiring = || put(CollectionInfo { default_ttl_ms: Some(1000), ..sorted(0, "tickets") });
        let catalog = &mut defined(Some(OnDelete::Cascade));
        reject(catalog, delete("tickets"), "reference comments/ticket");
        reject(catalog, expiring(), "reference comments/ticket");
        let enforced = only(catalog);
        accept(catalog, index(enforced.clone(), true));
        accept(catalog, expiring());
        reject(catalog, index(enforced, false), "default TTL");
        for change in [
            index(ticket(2, 1, None), false),
            index(ticket(1, 1, None), false),
            delete("comments"),
            delete("tickets"),
        ] {
            accept(catalog, change);
        }
        assert!(catalog.map.as_ref().unwrap().indexes.is_empty());
    }

    #[test]
    fn a_restored_target_is_checked_once_it_is_complete() {
        let begin = |info: CollectionInfo| {
            let begin =
                wire::BeginRestore { collections: vec![info], replaces: vec![1], ..Default::default() };
            backup(Action::BeginRestore(begin))
        };
        let catalog = &mut defined(Some(OnDelete::Restrict));
        let unsorted = CollectionInfo { sort_key: false, ..sorted(1, "tickets") };
        reject(catalog, begin(unsorted), "reference comments/ticket does not fit");
        accept(catalog, begin(sorted(1, "tickets")));
        let (held, restore) = (only(catalog), catalog.map.as_ref().unwrap().restores[0].clone());
        assert_eq!((target_of(&held), held.state()), (Some(restore.collections[0]), IndexState::Paused));
        accept(catalog, Change::Confirmed(u64::MAX));
        accept(catalog, backup(Action::FinishRestore(restore.id)));
        let checked = only(catalog);
        assert_eq!((checked.reference, checked.state()), (held.reference, IndexState::Building));
        assert!(checked.id > held.id && checked.operation > held.operation, "{checked:?}");
    }

    #[test]
    fn from_format_7_a_reference_changes_in_place_and_stays_enforced_through_a_restore() {
        let catalog = &mut defined(Some(OnDelete::Cascade));
        let (first, unset) = (only(catalog), ticket(2, 1, Some(OnDelete::Unset)));
        reject(catalog, index(unset.clone(), false), "another definition");
        accept(catalog, index(IndexInfo { enforce_at_once: true, ..first.clone() }, false));
        accept(catalog, index(unset.clone(), false));
        let revised = only(catalog);
        assert_eq!(
            (revised.id, revised.reference, revised.enforce_at_once),
            (first.id, unset.reference, true)
        );
        accept(catalog, index(unset, false));
        assert_eq!(catalog.map.as_ref().unwrap().unconfirmed.len(), 2);
        reject(catalog, index(ticket(2, 1, None), false), "another definition");
        let end = wire::EndOperation { operation: first.operation, round: first.round, ..Default::default() };
        accept(catalog, Change::EndOperation(end));
        let flags = |catalog: &wire::Catalog| (only(catalog).enforce_at_once, only(catalog).awaits_targets);
        assert_eq!(flags(catalog), (false, false));

        let collections = vec![sorted(1, "tickets")];
        let begin = wire::BeginRestore { collections, replaces: vec![1], ..Default::default() };
        accept(catalog, backup(Action::BeginRestore(begin)));
        assert_eq!(flags(catalog), (true, true));
        let restore = catalog.map.as_ref().unwrap().restores[0].id;
        accept(catalog, Change::Confirmed(u64::MAX));
        accept(catalog, backup(Action::FinishRestore(restore)));
        assert_eq!(flags(catalog), (true, false));
    }

    #[test]
    fn a_standby_keeps_a_reference_until_a_partial_cut_is_promoted() {
        let round = |number: u64| {
            let ready = IndexInfo { state: IndexState::Ready.into(), ..ticket(8, 7, Some(OnDelete::Unset)) };
            backup(Action::BeginRound(wire::BeginRound {
                round: Some(wire::StandbyRound { number, full: number == 1, ..Default::default() }),
                collections: vec![sorted(7, "tickets"), sorted(8, "comments")],
                indexes: vec![ready],
                ..Default::default()
            }))
        };
        let catalog = &mut empty();
        accept(catalog, Change::RaiseFormat(format::V7));
        accept(catalog, round(1));
        let first = only(catalog);
        assert_eq!(first.shown_reference(catalog.map.as_ref().unwrap()).to, "tickets");
        let installed = wire::AdvanceStandby { round: 1, phase: Phase::Installed.into() };
        accept(catalog, backup(Action::AdvanceStandby(installed)));
        accept(catalog, round(2));
        assert_eq!(only(catalog), first);
        accept(catalog, backup(Action::ForcePromotion(2)));
        accept(catalog, backup(Action::BuildIndexes(true)));
        let checked = only(catalog);
        assert!(checked.id > first.id && checked.reference == first.reference, "{checked:?}");
        assert!(checked.enforce_at_once);
    }
}
