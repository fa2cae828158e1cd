//! Lists the changes that a shard with an old map must not miss, until every shard has confirmed them. Format 4.
//!
//! They are found by comparing the definitions before and after a command, so no way of deleting one is left out.

use std::collections::{BTreeMap, BTreeSet};

use borough_proto::cluster::format::Feature;
use borough_proto::cluster::unconfirmed;
use borough_proto::wire;
use borough_proto::wire::backup_change::Action;
use borough_proto::wire::catalog_command::Change;

use super::{changed, refuse};

/// With this many in the list, only deletions are accepted (I8).
const UNCONFIRMED_MAX: usize = 1024;

/// The definitions before a command.
pub(super) struct Before {
    epoch: u64,
    collections: Vec<wire::CollectionInfo>,
    with_claims: Vec<wire::IndexInfo>,
    subscriptions: Vec<(u64, String)>,
}

impl Before {
    /// `None` while older replicas would drop the list (I5).
    pub fn of(catalog: &wire::Catalog) -> Option<Self> {
        let map = catalog.map.as_ref().filter(|map| map.has(Feature::ConfirmedChanges))?;
        // No shard has served a collection of an unfinished restore or a standby.
        let is_served = |id: u32| !map.restores.iter().any(|restore| restore.closes(id));
        let subscriptions = map.subscriptions.iter().filter(|info| !info.restoring);
        Some(Self {
            epoch: map.epoch,
            collections: map.collections.iter().filter(|info| is_served(info.id)).cloned().collect(),
            with_claims: map.indexes.iter().filter(|index| index.has_claims()).cloned().collect(),
            subscriptions: subscriptions.map(|info| (info.id, info.name.clone())).collect(),
        })
    }

    /// Lists what the command has changed. It has raised the epoch.
    pub fn list_changes(self, map: &mut wire::ClusterMap) {
        let mut changes = Vec::new();
        let collections: BTreeMap<_, _> = map.collections.iter().map(|info| (info.id, info)).collect();
        for old in &self.collections {
            match collections.get(&old.id) {
                Some(new) if !unconfirmed::options_differ(old, new) => {}
                Some(_) => changes.push((unconfirmed::collection(&old.name), 0)),
                None => changes.push((unconfirmed::collection(&old.name), old.id)),
            }
        }
        let indexes: BTreeSet<_> = map.indexes.iter().map(|index| index.id).collect();
        let served: BTreeMap<_, _> = self.collections.iter().map(|info| (info.id, info)).collect();
        for old in self.with_claims.iter().filter(|old| !indexes.contains(&old.id)) {
            let owner = served.get(&old.collection);
            changes.extend(owner.map(|info| (unconfirmed::index(&info.name, &old.name), old.id)));
        }
        for new in map.indexes.iter().filter(|index| index.revision > self.epoch) {
            let owner = collections.get(&new.collection);
            changes.extend(owner.map(|info| (unconfirmed::reference(&info.name, &new.name), 0)));
        }
        let subscriptions: BTreeSet<_> = map.subscriptions.iter().map(|info| info.id).collect();
        for (_, name) in self.subscriptions.iter().filter(|(id, _)| !subscriptions.contains(id)) {
            changes.push((unconfirmed::subscription(name), 0));
        }
        let epoch = map.epoch;
        map.unconfirmed.extend(changes.into_iter().map(|(subject, deleted)| wire::Unconfirmed {
            subject,
            deleted,
            epoch,
        }));
    }
}

pub(super) fn confirm(catalog: &mut wire::Catalog, epoch: u64) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_mut() else { return refuse("the cluster is not initialised") };
    if map.unconfirmed.extract_if(.., |change| change.epoch <= epoch).count() == 0 {
        return wire::CatalogReply::default();
    }
    map.epoch += 1;
    changed()
}

/// A refusal that ends by itself.
pub fn too_early(reason: String) -> wire::CatalogReply {
    wire::CatalogReply { too_early: true, ..refuse(reason) }
}

/// Refuses to reuse the name of a collection that a shard may still serve (I18). A restore or a standby may replace a
/// collection at once, because the new one serves nothing until the restore finishes.
pub fn refusal(map: &wire::ClusterMap, change: &Change) -> Option<wire::CatalogReply> {
    let adds = match change {
        Change::PutCollection(_) => true,
        Change::Index(change) => !change.delete,
        Change::Subscription(change) => {
            matches!(change.action, Some(wire::subscription_change::Action::Put(_)))
        }
        _ => false,
    };
    if adds && map.unconfirmed.len() >= UNCONFIRMED_MAX {
        return Some(too_early(format!("{UNCONFIRMED_MAX} changes are waiting for an unavailable shard")));
    }
    let opened: Vec<&wire::CollectionInfo> = match change {
        Change::PutCollection(put) => put.collection.iter().collect(),
        Change::Backup(wire::BackupChange { action: Some(Action::BeginRestore(begin)), .. }) => {
            begin.collections.iter().collect()
        }
        Change::Backup(wire::BackupChange { action: Some(Action::FinishRestore(id)), .. }) => {
            let restore = map.restores.iter().find(|restore| restore.id == *id)?;
            map.collections
                .iter()
                .filter(|info| restore.collections.binary_search(&info.id).is_ok())
                .collect()
        }
        _ => return None,
    };
    let deleted = map.unconfirmed.iter().filter(|change| change.deleted != 0);
    let closing: BTreeSet<&String> = deleted.map(|change| &change.subject).collect();
    let is_closing = |subject: &String| closing.contains(subject);
    let subject = opened.into_iter().map(|info| unconfirmed::collection(&info.name)).find(is_closing)?;
    Some(too_early(unconfirmed::still_closing(&subject)))
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::format;

    use super::*;

    fn apply(catalog: &mut wire::Catalog, change: Change) -> wire::CatalogReply {
        super::super::apply(catalog, wire::CatalogCommand { change: Some(change) })
    }

    fn info(name: &str) -> wire::CollectionInfo {
        wire::CollectionInfo { name: name.to_owned(), ..Default::default() }
    }

    fn put(info: wire::CollectionInfo) -> Change {
        Change::PutCollection(wire::PutCollectionRequest { collection: Some(info), kept: None })
    }

    fn delete(name: &str) -> Change {
        Change::DeleteCollection(wire::DeleteCollectionRequest { name: name.to_owned() })
    }

    fn backup(action: Action) -> Change {
        Change::Backup(wire::BackupChange { action: Some(action), ..Default::default() })
    }

    fn restore(replaces: Vec<u32>) -> Change {
        let collections = vec![info("users")];
        backup(Action::BeginRestore(wire::BeginRestore { collections, replaces, ..Default::default() }))
    }

    /// With the collection `users`, whose id is 1.
    fn catalog(format: u32) -> wire::Catalog {
        let mut catalog = wire::Catalog::default();
        apply(&mut catalog, Change::Init(wire::InitCatalog { format, ..Default::default() }));
        catalog
    }

    fn listed(catalog: &wire::Catalog) -> Vec<(&str, u32)> {
        let changes = &catalog.map.as_ref().unwrap().unconfirmed;
        changes.iter().map(|change| (change.subject.as_str(), change.deleted)).collect()
    }

    #[test]
    fn a_name_is_reused_only_after_its_deletion_is_confirmed() {
        for reuse in [put(info("users")), restore(Vec::new())] {
            let catalog = &mut catalog(format::V4);
            let epoch = apply(catalog, delete("users")).epoch;
            assert!(apply(catalog, put(info("other"))).changed);
            apply(catalog, Change::Confirmed(epoch - 1));
            assert!(apply(catalog, reuse.clone()).too_early);
            apply(catalog, Change::Confirmed(epoch));
            assert!(apply(catalog, reuse).changed);
        }
    }

    #[test]
    fn no_split_or_merge_starts_until_a_deletion_is_confirmed() {
        let catalog = &mut catalog(format::V4);
        let obstacle =
            |catalog: &wire::Catalog| super::super::reshard::obstacle(catalog.map.as_ref().unwrap());
        apply(catalog, put(wire::CollectionInfo { default_ttl_ms: Some(1), ..info("users") }));
        assert_eq!(obstacle(catalog), None, "new shards get the current options");
        let epoch = apply(catalog, delete("users")).epoch;
        assert!(obstacle(catalog).unwrap().contains("the deletion of collection users"));
        apply(catalog, Change::Confirmed(epoch));
        assert_eq!(obstacle(catalog), None);
    }

    #[test]
    fn a_restore_or_standby_that_replaces_a_collection_finishes_after_the_confirmation() {
        let round = Some(wire::StandbyRound { number: 1, full: true, ..Default::default() });
        let round = wire::BeginRound {
            round,
            collections: vec![info("users")],
            replaces: vec![1],
            ..Default::default()
        };
        for begin in [restore(vec![1]), backup(Action::BeginRound(round))] {
            let catalog = &mut catalog(format::V4);
            let epoch = apply(catalog, begin).epoch;
            assert!(apply(catalog, backup(Action::FinishRestore(2))).too_early);
            apply(catalog, Change::Confirmed(epoch));
            assert!(apply(catalog, backup(Action::FinishRestore(2))).changed);
            assert_eq!(catalog.map.as_ref().unwrap().restores, []);
        }
    }

    #[test]
    fn options_claims_and_subscriptions_are_listed_from_format_4() {
        let expected = [
            ("collection users", 0),
            ("collection users", 1),
            ("index unique of users", 2),
            ("subscription mail", 0),
        ];
        for (format, expected) in [(format::V3, &[][..]), (format::V4, &expected[..])] {
            let catalog = &mut catalog(format);
            for (name, unique) in [("unique", true), ("plain", false)] {
                let fields = vec![wire::IndexField { path: name.to_owned(), ..Default::default() }];
                let index = wire::IndexInfo {
                    collection: 1,
                    name: name.to_owned(),
                    fields,
                    unique,
                    ..Default::default()
                };
                let change = wire::IndexChange { index: Some(index), ..Default::default() };
                assert!(apply(catalog, Change::Index(change)).changed);
            }
            let mail = wire::SubscriptionInfo { collection: 1, ..Default::default() };
            let action = Some(wire::subscription_change::Action::Put(mail));
            let change = wire::SubscriptionChange { name: "mail".to_owned(), action };
            assert!(apply(catalog, Change::Subscription(change)).changed);
            for _ in 0..2 {
                apply(catalog, put(wire::CollectionInfo { default_ttl_ms: Some(1), ..info("users") }));
            }
            apply(catalog, delete("users"));
            assert_eq!(listed(catalog), expected);
        }
    }
}
