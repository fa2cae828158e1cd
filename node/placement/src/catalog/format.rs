//! Raises the catalog's data format. Up to format 7, every command that first needs a format does so; beyond it, only
//! `RaiseFormat` may.

use borough_proto::cluster::format::{self, Feature};
use borough_proto::cluster::token;
use borough_proto::wire;
use borough_proto::wire::backup_change::Action::{BeginRestore, BeginRound, BuildIndexes, ForcePromotion};
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::security_change::Action::{CreateToken, RevokeCertificate};
use borough_proto::wire::subscription_change::Action;

use super::refuse;

/// The oldest format whose nodes understand `command` and what follows from it. A log entry must raise the format
/// alike in every build (I5), so the answer for a released command never changes.
fn needed_by(command: &wire::CatalogCommand) -> u32 {
    match &command.change {
        Some(Change::RaiseFormat(to)) => format::target(*to),
        Some(change) => features_of(change).into_iter().map(Feature::format).max().unwrap_or(0),
        None => 0,
    }
}

/// The features for which `change` raises the format.
fn features_of(change: &Change) -> Vec<Feature> {
    match change {
        Change::PutCollection(put) => put.collection.iter().flat_map(features_of_collection).collect(),
        Change::Index(change) if !change.delete => {
            change.index.iter().flat_map(features_of_index).chain([Feature::Indexes]).collect()
        }
        Change::Backup(change) => features_of_backup(change),
        Change::Subscription(change) => match &change.action {
            Some(Action::Put(info)) => used([
                (Feature::Subscriptions, true),
                (Feature::Consumers, info.names_consumers()),
                (Feature::Delays, info.delays_jobs()),
                (Feature::KeptWhenIdle, info.keep_when_idle()),
            ]),
            _ => vec![Feature::Subscriptions],
        },
        Change::Security(change) => match &change.action {
            Some(CreateToken(info)) if token::has_narrow_right(info) => vec![Feature::NarrowRights],
            Some(RevokeCertificate(_)) => vec![Feature::Revocation],
            _ => vec![Feature::StoredTokens],
        },
        Change::SetChanges(set) if set.images.is_some() => vec![Feature::Changes],
        Change::Reshard(change) => match &change.action {
            Some(wire::reshard_change::Action::Start(start)) if start.local_targets > 0 => {
                vec![Feature::LocalSplits]
            }
            _ => vec![Feature::Resharding],
        },
        Change::SetReplicas(_) => vec![Feature::SetReplicas],
        Change::SetEngine(_) => vec![Feature::ClusterEngine],
        Change::Revival(_) => vec![Feature::Revival],
        Change::StartPurge(_) => vec![Feature::Purge],
        Change::StartTimeRepair(_) => vec![Feature::TimeRepair],
        _ => Vec::new(),
    }
}

fn features_of_backup(change: &wire::BackupChange) -> Vec<Feature> {
    let mut features = vec![Feature::Backups];
    match &change.action {
        Some(BeginRestore(begin)) => {
            features.extend(begin.collections.iter().flat_map(features_of_collection));
            if !begin.subscriptions.is_empty() {
                features.push(Feature::BacklogBackups);
            }
            features.extend(begin.subscriptions.iter().flat_map(features_of_restored));
        }
        Some(BeginRound(begin)) => {
            features.push(Feature::Standby);
            features.extend(begin.collections.iter().flat_map(features_of_collection));
            features.extend(begin.indexes.iter().flat_map(features_of_index));
            features.extend(begin.subscriptions.iter().flat_map(features_of_restored));
        }
        Some(ForcePromotion(_) | BuildIndexes(_)) => features.push(Feature::ForcedPromotion),
        _ => {}
    }
    features
}

/// The earlier options are as old as backups of subscriptions.
fn features_of_restored(restored: &wire::RestoredSubscription) -> Vec<Feature> {
    used([(Feature::KeptWhenIdle, restored.info.as_ref().is_some_and(|info| info.keep_when_idle()))])
}

fn features_of_collection(info: &wire::CollectionInfo) -> Vec<Feature> {
    let is_versioned = info.rules.as_ref().is_some_and(|rules| !rules.defined_in.is_empty());
    used([
        (Feature::Quotas, sets_quota(info)),
        (Feature::Rules, info.has_rules()),
        (Feature::VersionedDefinitions, is_versioned),
    ])
}

fn features_of_index(index: &wire::IndexInfo) -> Vec<Feature> {
    used([
        (Feature::References, index.reference.is_some()),
        (Feature::LastingReferences, index.enforce_at_once),
        (Feature::ReferenceArrays, index.refers_through_array()),
        (Feature::IndexOptions, !index.is_plain()),
        (Feature::ExtendedIndexes, index.is_extended()),
        (Feature::Words, index.has_words()),
        (Feature::VersionedDefinitions, index.defined_in > 0),
        (Feature::IdOrder, Feature::IdOrder.is_in(index.defined_in)),
    ])
}

fn used(features: impl IntoIterator<Item = (Feature, bool)>) -> Vec<Feature> {
    features.into_iter().filter(|&(_, is_used)| is_used).map(|(feature, _)| feature).collect()
}

fn sets_quota(info: &wire::CollectionInfo) -> bool {
    info.max_bytes.max(info.max_partition_bytes) > Some(0)
}

/// Whether applying `command` raises the format of `map`.
pub fn is_raised_by(map: &wire::ClusterMap, command: &wire::CatalogCommand) -> bool {
    map.format < needed_by(command)
}

/// The reply to `command` if a node is too old for it.
pub fn refusal(map: &wire::ClusterMap, command: &wire::CatalogCommand) -> Option<wire::CatalogReply> {
    let needed = needed_by(command);
    if map.format >= needed {
        return None;
    }
    let nodes = map.nodes.iter().filter(|info| !gives_up(map, command, info.id)).cloned().collect();
    let staying = wire::ClusterMap { format: map.format, nodes, ..Default::default() };
    let reason = format::check_nodes_for(&staying, needed).err()?;
    Some(wire::CatalogReply { outdated_node: true, ..refuse(reason) })
}

/// Whether `command` starts a revival that removes `node`, which then never runs again in any version.
fn gives_up(map: &wire::ClusterMap, command: &wire::CatalogCommand, node: u64) -> bool {
    let Some(Change::Revival(change)) = &command.change else { return false };
    let Some(wire::revival_change::Action::Start(start)) = &change.action else { return false };
    start.nodes.contains(&node) && super::revival::obstacle(map, &start.nodes).is_none()
}

/// Raises the format if `command` needs that, or returns its refusal.
pub(super) fn raise(
    map: &mut wire::ClusterMap,
    command: &wire::CatalogCommand,
) -> Option<wire::CatalogReply> {
    let refusal = refusal(map, command);
    if refusal.is_none() && is_raised_by(map, command) {
        map.format = needed_by(command);
        map.epoch += 1;
    }
    refusal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_rises_once_and_only_without_older_nodes() {
        let node =
            |id, version: &str| wire::NodeInfo { id, version: version.to_owned(), ..Default::default() };
        let command = wire::CatalogCommand { change: Some(Change::RaiseFormat(format::V3)) };
        for start in [0, format::V2] {
            let nodes = vec![node(1, "0.3.0+f3.run"), node(2, "0.1.0+f2.run")];
            let mut map = wire::ClusterMap { format: start, nodes, ..Default::default() };
            let refusal = raise(&mut map, &command).unwrap();
            assert!(refusal.outdated_node && refusal.refused.starts_with("node 2 "), "{refusal:?}");
            assert_eq!((map.format, map.epoch), (start, 0));
            map.nodes[1].set_state(wire::NodeState::Removed);
            for _ in 0..2 {
                assert_eq!(raise(&mut map, &command), None);
                assert_eq!((map.format, map.epoch), (format::V3, 1));
            }
        }
    }

    #[test]
    fn rules_and_partial_indexes_need_format_4_and_only_an_empty_set_removes_rules() {
        let put = |rules| {
            let collection = Some(wire::CollectionInfo { name: "a".to_owned(), rules, ..Default::default() });
            let change = Some(Change::PutCollection(wire::PutCollectionRequest { collection, kept: None }));
            wire::CatalogCommand { change }
        };
        let rules = |condition: &str| {
            Some(wire::Rules {
                names: vec!["r".into()],
                conditions: vec![condition.into()],
                defined_in: Vec::new(),
            })
        };
        let index = Some(wire::IndexInfo { condition: "a = 1".to_owned(), ..Default::default() });
        let partial = Some(Change::Index(wire::IndexChange { index, ..Default::default() }));
        assert_eq!(needed_by(&wire::CatalogCommand { change: partial }), format::V4);

        let map = Some(wire::ClusterMap { format: format::V3, next_collection: 1, ..Default::default() });
        let mut catalog = wire::Catalog { map, ..Default::default() };
        for (wanted, expected, format, unconfirmed) in [
            (Some(wire::Rules::default()), None, format::V3, 0),
            (rules("a = 1"), rules("a = 1"), format::V4, 1),
            (None, rules("a = 1"), format::V4, 1),
            (rules("a ="), rules("a = 1"), format::V4, 1),
            (Some(wire::Rules::default()), None, format::V4, 2),
        ] {
            super::super::apply(&mut catalog, put(wanted));
            let map = catalog.map.as_ref().unwrap();
            assert_eq!(
                (&map.collections[0].rules, map.format, map.unconfirmed.len()),
                (&expected, format, unconfirmed)
            );
        }
    }

    #[test]
    fn narrow_rights_and_revocations_need_format_4() {
        let needed = |action| {
            let change = Some(Change::Security(wire::SecurityChange { action: Some(action) }));
            needed_by(&wire::CatalogCommand { change })
        };
        for &right in token::ALL_RIGHTS {
            let info = wire::TokenInfo { rights: vec![right.to_owned()], ..Default::default() };
            let expected = if token::RIGHTS.contains(&right) { format::V2 } else { format::V4 };
            assert_eq!(needed(CreateToken(info)), expected, "{right}");
        }
        assert_eq!(needed(RevokeCertificate(wire::RevokedCertificate::default())), format::V4);
    }

    #[test]
    fn a_rise_among_older_nodes_does_what_they_do() {
        let wanted = format::V4..=format::CURRENT;
        for (to, supported) in wanted.flat_map(|to| (2..=format::CURRENT).map(move |own| (to, own))) {
            let expected = u32::min(to, supported);
            let version = format!("0.{supported}.0+f{supported}.run");
            let nodes = vec![wire::NodeInfo { version, ..Default::default() }];
            let map = Some(wire::ClusterMap { format: 2, nodes, ..Default::default() });
            let mut catalog = wire::Catalog { map, ..Default::default() };
            let command = wire::CatalogCommand { change: Some(Change::RaiseFormat(to)) };
            assert_eq!(super::super::apply(&mut catalog, command).outdated_node, expected < to);
            let map = catalog.map.unwrap();
            assert_eq!((map.format, map.epoch), (expected, u64::from(expected > 2)));
        }
    }
}
