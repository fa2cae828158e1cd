//! Subscriptions in the catalog, and what they require of their collections.

use std::collections::BTreeSet;

use borough_proto::limits::{COLLECTION_SUBSCRIPTIONS_MAX, SUBSCRIPTIONS_MAX};
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::subscription_change::Action;
use borough_proto::wire::{self, SubscriptionInfo};

use super::{changed, changes, refuse};

pub(super) fn change(catalog: &mut wire::Catalog, change: wire::SubscriptionChange) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_mut() else { return refuse("the cluster is not initialised") };
    let revision = map.epoch + 1;
    match (change.action, map.subscriptions.iter_mut().find(|info| info.name == change.name)) {
        (Some(Action::Put(mut wanted)), existing) => {
            let restoring = existing.as_ref().is_some_and(|info| info.restoring);
            let not_before = wanted.not_before.take().or_else(|| existing.as_ref()?.not_before.clone());
            wanted.not_before = not_before.filter(|field| !field.is_empty());
            let keep_when_idle = wanted.keep_when_idle.or_else(|| existing.as_ref()?.keep_when_idle);
            wanted.keep_when_idle = keep_when_idle.filter(|&keep| keep);
            if let Err(reason) = wanted.fit_to_jobs() {
                return refuse(reason);
            }
            let consumers = wanted.consumers.take().or_else(|| existing?.consumers.clone());
            let consumers = consumers.filter(|consumers| !consumers.names.is_empty());
            return put(catalog, SubscriptionInfo { name: change.name, consumers, restoring, ..wanted });
        }
        (Some(Action::Seek(_)), Some(info)) if info.restoring => {
            return refuse(format!("subscription {:?} is being restored; seek afterwards", info.name));
        }
        (Some(Action::Seek(seek)), Some(info)) => {
            (info.revision, info.resume_revision) = (revision, revision);
            if let Some(time_ms) = seek.time_ms {
                (info.seek_revision, info.seek_ms) = (revision, time_ms);
            }
        }
        (Some(Action::Delete(_)), Some(_)) => map.subscriptions.retain(|info| info.name != change.name),
        (None, _) | (_, None) => return wire::CatalogReply::default(),
    }
    map.epoch = revision;
    changed()
}

pub(super) fn put(catalog: &mut wire::Catalog, wanted: SubscriptionInfo) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_mut() else { return refuse("the cluster is not initialised") };
    if let Err(reason) = check_source(map, &wanted).and_then(|()| check_dead_letters(map, &wanted)) {
        return refuse(reason);
    }
    if let Some(info) = map.subscriptions.iter_mut().find(|info| info.name == wanted.name) {
        let SubscriptionInfo { id, revision, seek_revision, seek_ms, resume_revision, .. } = *info;
        let wanted = SubscriptionInfo { id, revision, seek_revision, seek_ms, resume_revision, ..wanted };
        if *info != wanted {
            map.epoch += 1;
            *info = SubscriptionInfo { revision: map.epoch, ..wanted };
        }
        return wire::CatalogReply::default();
    }
    let collection = wanted.collection;
    map.epoch += 1;
    map.subscriptions.push(SubscriptionInfo { id: map.epoch, revision: map.epoch, ..wanted });
    if !map.changes.as_ref().is_some_and(|settings| settings.collections.contains_key(&collection)) {
        changes::set(catalog, wire::SetChanges { collection, images: Some(wire::Images::After.into()) });
    }
    changed()
}

/// Creates a subscription of a restore, with the options that it had, and returns its id.
pub(super) fn restore(
    catalog: &mut wire::Catalog,
    restored: wire::RestoredSubscription,
) -> Result<u64, String> {
    // Frees the names of the replaced collections' subscriptions.
    reconcile(catalog);
    let map = catalog.map.as_ref().ok_or("the cluster is not initialised")?;
    let wanted = as_restored(map, restored);
    if map.subscriptions.iter().any(|info| info.name == wanted.name) {
        return Err(format!(
            "subscription {} already exists for another collection; delete it, or restore with --no-subscriptions",
            wanted.name
        ));
    }
    let (id, reply) = (map.epoch + 1, put(catalog, wanted));
    if reply.changed { Ok(id) } else { Err(reply.refused) }
}

/// The subscription as this cluster should have it while it is restored.
pub(super) fn as_restored(map: &wire::ClusterMap, restored: wire::RestoredSubscription) -> SubscriptionInfo {
    let id_of = |name: &str| map.collections.iter().find(|info| info.name == name).map_or(0, |info| info.id);
    let mut wanted = SubscriptionInfo {
        collection: id_of(&restored.collection),
        dead_letters: id_of(&restored.dead_letters),
        seek_revision: 0,
        seek_ms: 0,
        resume_revision: 0,
        restoring: true,
        ..restored.info.unwrap_or_default()
    };
    if check_dead_letters(map, &wanted).is_err() {
        (wanted.dead_letters, wanted.max_attempts) = (0, 0);
    }
    wanted
}

fn check_source(map: &wire::ClusterMap, wanted: &SubscriptionInfo) -> Result<(), String> {
    let (all, name) = (&map.subscriptions, &wanted.name);
    let siblings = all.iter().filter(|info| info.collection == wanted.collection).count();
    match all.iter().find(|info| info.name == *name) {
        Some(info) if info.collection != wanted.collection => Err(format!(
            "subscription {name:?} belongs to another collection; delete it first, or choose another name"
        )),
        None if all.len() >= SUBSCRIPTIONS_MAX || siblings >= COLLECTION_SUBSCRIPTIONS_MAX => Err(format!(
            "the limit is {COLLECTION_SUBSCRIPTIONS_MAX} subscriptions per collection and {SUBSCRIPTIONS_MAX} per cluster"
        )),
        None if !map.collections.iter().any(|info| info.id == wanted.collection) => {
            Err("the collection was deleted".to_owned())
        }
        Some(_) | None => Ok(()),
    }
}

/// A dead letter is written in its event's shard alone, so it cannot take a claim.
fn check_dead_letters(map: &wire::ClusterMap, wanted: &SubscriptionInfo) -> Result<(), String> {
    let id = wanted.dead_letters;
    if let Some(info) = map.indexes.iter().find(|info| info.collection == id && info.enforced().is_some()) {
        return Err(format!(
            "deadLetters cannot have the enforced {}, which could refuse a letter",
            info.label(map)
        ));
    }
    let usable = id != wanted.collection
        && map.collections.iter().any(|info| info.id == id && info.sort_key)
        && !map.indexes.iter().any(|index| index.collection == id && index.has_claims());
    if usable || (id, wanted.max_attempts) == (0, 0) {
        return Ok(());
    }
    Err("deadLetters must be a separate collection with \"sortKey\": true and no unique index or global index".to_owned())
}

/// Refuses a change that would break a subscription.
pub(super) fn refusal(map: &wire::ClusterMap, change: &Change) -> Option<wire::CatalogReply> {
    let sends_to = |collection: u32| map.subscriptions.iter().find(|info| info.dead_letters == collection);
    let (info, reason) = match change {
        Change::SetChanges(set) if set.images.is_none() => (
            map.subscriptions.iter().find(|info| info.collection == set.collection)?,
            "needs this collection's changes",
        ),
        Change::DeleteCollection(delete) => {
            let id = map.collections.iter().find(|info| info.name == delete.name)?.id;
            (sends_to(id)?, "keeps its dead letters in this collection")
        }
        Change::Index(wire::IndexChange { index: Some(index), delete: false, .. }) if index.has_claims() => (
            sends_to(index.collection)?,
            "keeps its dead letters in this collection, which rules out unique indexes and global indexes",
        ),
        Change::Index(wire::IndexChange { index: Some(index), delete: false, .. })
            if index.enforced().is_some() =>
        {
            (
                sends_to(index.collection)?,
                "keeps its dead letters in this collection, which rules out enforced references",
            )
        }
        _ => return None,
    };
    Some(refuse(format!("subscription {:?} {reason}; delete the subscription first", info.name)))
}

/// Runs after every command, because a restore deletes collections too. A subscription ends with its collection.
/// Without its dead letter collection, it retries for ever. A restored one opens with its collection.
/// The deletion, or the end of the restore, has raised the epoch.
pub(super) fn reconcile(catalog: &mut wire::Catalog) {
    let Some(wire::ClusterMap { subscriptions, collections, restores, epoch, .. }) = &mut catalog.map else {
        return;
    };
    let existing: BTreeSet<u32> = collections.iter().map(|info| info.id).collect();
    let exists = |id: u32| existing.contains(&id);
    subscriptions.retain(|info| exists(info.collection));
    for info in subscriptions.iter_mut().filter(|info| info.dead_letters != 0 && !exists(info.dead_letters)) {
        (info.dead_letters, info.max_attempts, info.revision) = (0, 0, *epoch);
    }
    let is_closed = |id: u32| restores.iter().any(|restore| restore.closes(id));
    for info in subscriptions.iter_mut().filter(|info| info.restoring && !is_closed(info.collection)) {
        (info.restoring, info.revision) = (false, *epoch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(catalog: &mut wire::Catalog, change: Change) -> wire::CatalogReply {
        super::super::apply(catalog, wire::CatalogCommand { change: Some(change) })
    }

    fn collection(name: &str) -> wire::CollectionInfo {
        wire::CollectionInfo { name: name.to_owned(), sort_key: true, ..Default::default() }
    }

    /// One node of `version`, with the collections `users` and `dead`.
    fn catalog(version: &str) -> wire::Catalog {
        let mut catalog = wire::Catalog::default();
        let node = Some(wire::JoinRequest { version: version.to_owned(), ..Default::default() });
        apply(&mut catalog, Change::Init(wire::InitCatalog { node, ..Default::default() }));
        apply(
            &mut catalog,
            Change::PutCollection(wire::PutCollectionRequest {
                collection: Some(collection("dead")),
                kept: None,
            }),
        );
        catalog
    }

    fn subscribe(catalog: &mut wire::Catalog, number: usize) -> wire::CatalogReply {
        let action = Some(Action::Put(SubscriptionInfo {
            collection: 1,
            dead_letters: 2,
            max_attempts: 1,
            ..Default::default()
        }));
        apply(catalog, Change::Subscription(wire::SubscriptionChange { name: format!("s{number}"), action }))
    }

    #[test]
    fn subscriptions_need_upgraded_nodes_and_are_limited() {
        let reply = subscribe(&mut catalog("0.1.0"), 0);
        assert!(reply.outdated_node && reply.refused.contains("node 1"), "{reply:?}");
        let mut catalog = catalog("0.1.0+f2.run");
        assert!((0..COLLECTION_SUBSCRIPTIONS_MAX).all(|number| subscribe(&mut catalog, number).changed));
        assert!(subscribe(&mut catalog, 99).refused.contains("limit"));
        assert_eq!(subscribe(&mut catalog, 0).refused, "");
        assert_eq!(catalog.map.unwrap().format, 2);
    }

    fn backup(catalog: &mut wire::Catalog, action: wire::backup_change::Action) -> wire::CatalogReply {
        apply(catalog, Change::Backup(wire::BackupChange { action: Some(action), ..Default::default() }))
    }

    /// Begins to restore the subscription `s0` on the collection `name`, which replaces `users` if that is its name.
    fn begin_restore(catalog: &mut wire::Catalog, name: &str, dead_letters: &str) -> wire::CatalogReply {
        let info = SubscriptionInfo {
            name: "s0".to_owned(),
            max_attempts: 3,
            seek_revision: 99,
            ..Default::default()
        };
        let restored = wire::RestoredSubscription {
            info: Some(info),
            collection: name.to_owned(),
            dead_letters: dead_letters.to_owned(),
        };
        let begin = wire::BeginRestore {
            collections: vec![collection(name)],
            replaces: vec![1],
            subscriptions: vec![restored],
        };
        backup(catalog, wire::backup_change::Action::BeginRestore(begin))
    }

    #[test]
    fn a_restored_subscription_needs_format_3_and_a_free_name_and_opens_with_its_collection() {
        assert!(begin_restore(&mut catalog("0.2.0+f2.run"), "users", "dead").outdated_node);
        for (dead_letters, expected) in [("dead", (2, 3)), ("absent", (0, 0))] {
            let mut catalog = catalog("0.3.0+f3.run");
            subscribe(&mut catalog, 0);
            assert!(begin_restore(&mut catalog, "other", dead_letters).refused.contains("already exists"));
            assert_eq!(catalog.map.as_ref().unwrap().collections.len(), 2);

            assert_eq!(begin_restore(&mut catalog, "users", dead_letters).refused, "");
            let map = catalog.map.clone().unwrap();
            let ([info], [restore]) = (&map.subscriptions[..], &map.restores[..]) else { panic!("{map:?}") };
            assert_eq!((info.dead_letters, info.max_attempts), expected);
            assert_eq!(
                (&restore.subscriptions, &restore.collections),
                (&vec![info.id], &vec![info.collection])
            );
            assert!(info.restoring && info.seek_revision == 0 && map.format == 3);
            let mut change = |action| {
                let change = wire::SubscriptionChange { name: "s0".to_owned(), action: Some(action) };
                apply(&mut catalog, Change::Subscription(change)).refused
            };
            assert_eq!(change(Action::Put(SubscriptionInfo { restoring: false, ..info.clone() })), "");
            assert!(change(Action::Seek(Default::default())).contains("being restored"));

            backup(&mut catalog, wire::backup_change::Action::FinishRestore(restore.id));
            let opened = &catalog.map.as_ref().unwrap().subscriptions[0];
            assert!(!opened.restoring && opened.revision > info.revision);
        }
    }

    #[test]
    fn only_naming_consumers_needs_format_3_and_a_put_without_them_keeps_them() {
        let named =
            |names: &[&str]| Some(wire::Consumers { names: names.iter().map(|&name| name.into()).collect() });
        let put = |catalog: &mut wire::Catalog, consumers| {
            let action =
                Some(Action::Put(SubscriptionInfo { collection: 1, consumers, ..Default::default() }));
            let reply =
                apply(catalog, Change::Subscription(wire::SubscriptionChange { name: "s".into(), action }));
            let map = catalog.map.as_ref().unwrap();
            (reply.outdated_node, map.format, map.subscriptions[0].consumers.clone())
        };
        let mut old = catalog("0.1.0+f2.run");
        assert_eq!(put(&mut old, named(&[])), (false, 2, None));
        assert_eq!(put(&mut old, named(&["a"])), (true, 2, None));
        let mut new = catalog("0.3.0+f3.run");
        assert_eq!(put(&mut new, None), (false, 2, None));
        assert_eq!(put(&mut new, named(&["a"])), (false, 3, named(&["a"])));
        assert_eq!(put(&mut new, None), (false, 3, named(&["a"])));
        assert_eq!(put(&mut new, named(&[])), (false, 3, None));
    }

    #[test]
    fn only_delaying_jobs_needs_format_3_and_a_put_without_the_field_keeps_it() {
        let put = |catalog: &mut wire::Catalog, field: Option<&str>| {
            let info = SubscriptionInfo {
                collection: 1,
                not_before: field.map(str::to_owned),
                ..Default::default()
            };
            let change = wire::SubscriptionChange { name: "s".into(), action: Some(Action::Put(info)) };
            let reply = apply(catalog, Change::Subscription(change));
            let map = catalog.map.as_ref().unwrap();
            (reply.outdated_node, map.format, map.subscriptions[0].not_before.is_some())
        };
        let mut old = catalog("0.1.0+f2.run");
        assert_eq!(
            [Some(""), Some("at")].map(|field| put(&mut old, field)),
            [(false, 2, false), (true, 2, false)]
        );
        let mut new = catalog("0.3.0+f3.run");
        assert_eq!(
            [None, Some("at"), None, Some("")].map(|field| put(&mut new, field)),
            [(false, 2, false), (false, 3, true), (false, 3, true), (false, 3, false)]
        );
    }

    #[test]
    fn only_keeping_idle_events_needs_format_6_and_a_put_without_the_option_keeps_it() {
        let info = |keep_when_idle| SubscriptionInfo { collection: 1, keep_when_idle, ..Default::default() };
        let put = |catalog: &mut wire::Catalog, keep: Option<bool>| {
            let change = wire::SubscriptionChange { name: "s".into(), action: Some(Action::Put(info(keep))) };
            let reply = apply(catalog, Change::Subscription(change));
            let map = catalog.map.as_ref().unwrap();
            (reply.outdated_node, map.format, map.subscriptions[0].keep_when_idle)
        };
        let mut old = catalog("0.2.0+f2.run");
        assert_eq!(
            [Some(false), Some(true)].map(|keep| put(&mut old, keep)),
            [(false, 2, None), (true, 2, None)]
        );
        let mut new = catalog("0.6.0+f6.run");
        assert_eq!(
            [None, Some(true), None, Some(false)].map(|keep| put(&mut new, keep)),
            [(false, 2, None), (false, 6, Some(true)), (false, 6, Some(true)), (false, 6, None)]
        );

        let restored = wire::RestoredSubscription { info: Some(info(Some(true))), ..Default::default() };
        let begin = wire::BeginRestore { subscriptions: vec![restored], ..Default::default() };
        let reply = backup(&mut catalog("0.5.0+f5.run"), wire::backup_change::Action::BeginRestore(begin));
        assert!(reply.outdated_node, "{reply:?}");
    }

    #[test]
    fn a_restore_leaves_no_reference_to_a_replaced_collection() {
        let mut catalog = catalog("0.1.0+f2.run");
        subscribe(&mut catalog, 0);
        for (id, name, left) in [(2, "dead", 1), (1, "users", 0)] {
            let begin = wire::BeginRestore {
                collections: vec![collection(name)],
                replaces: vec![id],
                ..Default::default()
            };
            let action = Some(wire::backup_change::Action::BeginRestore(begin));
            apply(
                &mut catalog,
                Change::Backup(wire::BackupChange { name: name.to_owned(), action, ..Default::default() }),
            );
            let all = &catalog.map.as_ref().unwrap().subscriptions;
            assert_eq!(all.len(), left);
            assert!(
                all.iter()
                    .all(|info| (info.dead_letters, info.max_attempts) == (0, 0) && info.revision > info.id)
            );
        }
    }
}
