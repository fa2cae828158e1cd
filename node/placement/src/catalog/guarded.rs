//! Applies a caller's command at most once, and only to the map on which its router has tested the caller's condition.

use borough_proto::cluster::format::Feature;
use borough_proto::limits::ADMIN_KEYS_MAX;
use borough_proto::wire;
use borough_proto::wire::catalog_command::Change;

use super::{format, refuse};

/// The command that makes `change`, under `guard` if there is one.
pub fn command(change: Change, guard: Option<wire::Guard>) -> wire::CatalogCommand {
    let command = wire::CatalogCommand { change: Some(change) };
    if guard.is_none() {
        return command;
    }
    let guarded = wire::GuardedCommand { guard, command: Some(Box::new(command)) };
    wire::CatalogCommand { change: Some(Change::Guarded(Box::new(guarded))) }
}

/// The reply to a command that `guard` keeps from being applied: it was applied before, or its condition fails.
pub fn early_reply(catalog: &wire::Catalog, guard: wire::Guard) -> Option<wire::CatalogReply> {
    let epoch = catalog.map.as_ref().map_or(0, |map| map.epoch);
    if let Some(&wire::AppliedGuard { changed, operation, .. }) =
        catalog.applied_guards.iter().find(|applied| applied.key == guard.key)
    {
        return Some(wire::CatalogReply { epoch, changed, operation, ..Default::default() });
    }
    let state = catalog.find_operation(guard.operation).map(wire::Operation::state);
    let expected = if guard.is_paused { wire::OperationState::Paused } else { wire::OperationState::Running };
    if state.is_some_and(|state| state != expected) {
        return Some(wire::CatalogReply {
            epoch,
            outdated_guard: true,
            ..refuse("the operation's state has changed")
        });
    }
    let is_outdated = guard.epoch.is_some_and(|tested| tested != epoch);
    is_outdated.then(|| wire::CatalogReply {
        epoch,
        outdated_guard: true,
        ..refuse("the cluster map has changed")
    })
}

pub(super) fn apply(catalog: &mut wire::Catalog, guarded: wire::GuardedCommand) -> wire::CatalogReply {
    let (guard, command) = (guarded.guard.unwrap_or_default(), *guarded.command.unwrap_or_default());
    let is_allowed =
        |map: &wire::ClusterMap| map.has(Feature::CatalogGuards) && !format::is_raised_by(map, &command);
    if !catalog.map.as_ref().is_some_and(is_allowed) {
        return refuse("this command cannot have a guard at this data format");
    }
    if let Some(reply) = early_reply(catalog, guard) {
        return reply;
    }
    let reply = super::apply(catalog, command);
    if reply.refused.is_empty() {
        let applied = &mut catalog.applied_guards;
        applied.push(wire::AppliedGuard {
            key: guard.key,
            changed: reply.changed,
            operation: reply.operation,
        });
        applied.drain(..applied.len().saturating_sub(ADMIN_KEYS_MAX));
    }
    reply
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::format::{V7, V8};

    use super::*;
    use crate::catalog::apply;

    fn cluster(format: u32) -> wire::Catalog {
        let mut catalog = wire::Catalog::default();
        apply(
            &mut catalog,
            command(Change::Init(wire::InitCatalog { shards: 1, format, ..Default::default() }), None),
        );
        catalog
    }

    fn put(catalog: &mut wire::Catalog, name: &str, key: u64, epoch: Option<u64>) -> wire::CatalogReply {
        let collection = Some(wire::CollectionInfo { name: name.to_owned(), ..Default::default() });
        let change = Change::PutCollection(wire::PutCollectionRequest { collection, kept: None });
        apply(catalog, command(change, Some(wire::Guard { key, epoch, ..Default::default() })))
    }

    #[test]
    fn a_command_is_applied_once_and_only_at_its_epoch() {
        let mut catalog = cluster(V8);
        assert!(put(&mut catalog, "posts", 1, Some(1)).changed);
        assert!(put(&mut catalog, "tags", 2, Some(1)).outdated_guard);
        let delete = Change::DeleteCollection(wire::DeleteCollectionRequest { name: "posts".to_owned() });
        apply(&mut catalog, command(delete, None));
        let before = catalog.clone();
        assert!(put(&mut catalog, "posts", 1, Some(1)).changed);
        assert_eq!(catalog, before);
        assert!(!put(&mut catalog, "Invalid", 3, None).refused.is_empty());
        assert!(put(&mut catalog, "tags", 3, None).collection.is_some(), "a refusal was remembered");
        assert!(!put(&mut cluster(V7), "posts", 1, None).refused.is_empty());
    }

    #[test]
    fn only_one_change_finds_an_operation_in_its_state() {
        let mut catalog = cluster(V8);
        let fields = vec![wire::IndexField { path: "n".to_owned(), ..Default::default() }];
        let index =
            Some(wire::IndexInfo { collection: 1, name: "n".to_owned(), fields, ..Default::default() });
        let build = Change::Index(wire::IndexChange { index, ..Default::default() });
        let operation = apply(&mut catalog, command(build, None)).operation;
        let mut pause = |key| {
            let pause = wire::ControlOperation { operation, control: wire::Control::Pause.into() };
            let guard = wire::Guard { key, operation, ..Default::default() };
            apply(&mut catalog, command(Change::ControlOperation(pause), Some(guard))).outdated_guard
        };
        assert_eq!([pause(1), pause(2), pause(1)], [false, true, false]);
    }

    #[test]
    fn only_the_last_keys_are_kept() {
        let mut catalog = cluster(V8);
        for key in 0..=ADMIN_KEYS_MAX as u64 {
            put(&mut catalog, "posts", key, None);
        }
        assert_eq!((catalog.applied_guards.len(), catalog.applied_guards[0].key), (ADMIN_KEYS_MAX, 1));
    }
}
