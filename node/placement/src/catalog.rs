//! The catalog: nodes, collections and the cluster map, replicated by the meta group.
//!
//! `apply` is a pure function of the catalog and the command (I5). Epochs only grow (I6), and ids are never reused.
//!
//! The catalog limits a cluster's size, because it is one record that every step of a move rewrites. Ten
//! times as many shards as `SHARDS_MAX` would need a record for each shard, or several meta groups.

use borough_proto::cluster::format::Feature;
use borough_proto::cluster::key;
use borough_proto::cluster::membership::invitation_of;
use borough_proto::rest::http_api::valid_collection_name;
use borough_proto::{GroupId, ShardId, limits, wire};
use borough_query::index::definition::check_expiry;
use borough_query::language::rules::{check_format, check_room, validate_rules};
use wire::catalog_command::Change;

mod backups;
mod batch;
pub mod changes;
pub mod engines;
pub mod format;
pub mod guarded;
mod in_place;
pub mod indexes;
pub mod operations;
pub mod purges;
mod references;
pub mod replicas;
pub mod reshard;
pub(crate) mod revival;
mod security;
pub mod standby;
mod subscriptions;
pub mod time_repairs;
pub mod unconfirmed;

/// The collection that exists from the start.
const FIRST_COLLECTION: &str = "users";

/// Largest id of a cluster's first replica.
const FIRST_REPLICA_MAX: u64 = u64::MAX / 2;

/// Applies `command`. An unknown command from a newer version changes nothing.
pub fn apply(catalog: &mut wire::Catalog, command: wire::CatalogCommand) -> wire::CatalogReply {
    #[cfg(test)]
    borough_state::tests::recording::note_catalog_entry(catalog, &command);
    if let Some(refusal) = catalog.map.as_mut().and_then(|map| format::raise(map, &command)) {
        if let Some(Change::RaiseFormat(to)) = command.change
            && let Some(lower) = borough_proto::cluster::format::fallback(to)
        {
            apply(catalog, wire::CatalogCommand { change: Some(Change::RaiseFormat(lower)) });
        }
        return refusal;
    }
    if let Some(refused) = refusal(catalog, command.change.as_ref()) {
        return refused;
    }
    let before = unconfirmed::Before::of(catalog);
    let reply = match command.change {
        Some(Change::Guarded(guarded)) => return guarded::apply(catalog, *guarded),
        Some(Change::RaiseFormat(_)) => changed(),
        Some(Change::Batch(batch)) => batch::apply(catalog, batch),
        Some(Change::Index(change)) => indexes::change(catalog, change, 0),
        Some(Change::IndexRound(next)) => indexes::next_round(catalog, &next),
        Some(Change::SetChanges(set)) => changes::set(catalog, set),
        Some(Change::Init(init)) => initialize(catalog, init),
        Some(Change::Join(join)) => join_node(catalog, &join),
        Some(Change::PutCollection(put)) => put_or_patch_collection(catalog, put),
        Some(Change::DeleteCollection(delete)) => delete_collection(catalog, &delete.name),
        Some(Change::Security(change)) => security::apply(catalog, change),
        Some(Change::Subscription(change)) => subscriptions::change(catalog, change),
        Some(Change::StartOperation(start)) => operations::start(catalog, start),
        Some(Change::BeginMove(begin)) => operations::begin_move(catalog, &begin),
        Some(Change::FinishMove(finish)) => operations::finish_move(catalog, &finish),
        Some(Change::UndoMove(undo)) => operations::undo_move(catalog, &undo),
        Some(Change::ControlOperation(control)) => operations::control(catalog, &control),
        Some(Change::EndOperation(end)) => operations::end(catalog, &end),
        Some(Change::Backup(change)) => backups::apply(catalog, change),
        Some(Change::Reshard(change)) => reshard::change(catalog, change),
        Some(Change::Revival(change)) => revival::change(catalog, change),
        Some(Change::SetReplicas(set)) => replicas::set(catalog, set),
        Some(Change::SetEngine(set)) => engines::start_conversion(catalog, set),
        Some(Change::ConvertNode(step)) => engines::convert_node(catalog, step),
        Some(Change::StartPurge(stamp_ms)) => purges::start(catalog, stamp_ms),
        Some(Change::PurgeSettled(operation)) => purges::settle(catalog, operation),
        Some(Change::NodePurged(step)) => purges::finish_node(catalog, step),
        Some(Change::StartTimeRepair(start)) => time_repairs::start(catalog, start),
        Some(Change::Confirmed(epoch)) => unconfirmed::confirm(catalog, epoch),
        Some(Change::Undrain(undrain)) => operations::undrain(catalog, undrain.node),
        Some(Change::RemoveNode(remove)) => operations::remove_node(catalog, remove.node),
        None => refuse("this version does not support the command"),
    };
    backups::reconcile(catalog);
    engines::reconcile(catalog);
    reshard::reconcile(catalog);
    indexes::reconcile(catalog);
    subscriptions::reconcile(catalog);
    purges::reconcile(catalog);
    if let Some((before, map)) = before.zip(catalog.map.as_mut()) {
        before.list_changes(map);
    }
    let epoch = catalog.map.as_ref().map_or(0, |map| map.epoch);
    wire::CatalogReply { epoch, ..reply }
}

/// Why the state of the cluster rules out a change.
fn refusal(catalog: &wire::Catalog, change: Option<&Change>) -> Option<wire::CatalogReply> {
    let (map, change) = catalog.map.as_ref().zip(change)?;
    standby::refusal(map, change)
        .or_else(|| subscriptions::refusal(map, change))
        .or_else(|| unconfirmed::refusal(map, change))
}

fn refuse(reason: impl Into<String>) -> wire::CatalogReply {
    wire::CatalogReply { refused: reason.into(), ..Default::default() }
}

fn changed() -> wire::CatalogReply {
    wire::CatalogReply { changed: true, ..Default::default() }
}

fn initialize(catalog: &mut wire::Catalog, init: wire::InitCatalog) -> wire::CatalogReply {
    if catalog.map.is_some() {
        return refuse("the cluster is already initialised");
    }
    // Ids count up from this one, so a malformed entry must not leave too few of them (I10).
    if init.meta_replica > FIRST_REPLICA_MAX {
        return refuse(format!("replica ids are exhausted at {}", init.meta_replica));
    }
    let join = init.node.unwrap_or_default();
    let node = 1;
    let voter = |id| wire::ReplicaInfo { id, node, role: wire::ReplicaRole::Voter.into() };
    let mut next_replica = init.meta_replica + 1;
    let shards = key::ranges(init.shards.clamp(1, limits::SHARDS_MAX))
        .into_iter()
        .zip(0..)
        .map(|((first, last), id)| {
            let replica = voter(next_replica);
            next_replica += 1;
            wire::ShardInfo { id, first, last, epoch: 1, replicas: vec![replica] }
        })
        .collect();
    let meta =
        wire::ShardInfo { id: 0, first: 0, last: 0, epoch: 1, replicas: vec![voter(init.meta_replica)] };
    let users = wire::CollectionInfo { id: 1, name: FIRST_COLLECTION.to_owned(), ..Default::default() };
    // Older replicas would drop it (I5).
    let started_small = init.start_small && Feature::StartSmall.is_in(init.format);
    catalog.incarnations.insert(join.incarnation.clone(), node);
    catalog.next_node = node + 1;
    catalog.next_replica = next_replica;
    catalog.map = Some(wire::ClusterMap {
        cluster_id: init.cluster_id,
        security: init.security,
        epoch: 1,
        replication_factor: init.replicas.clamp(1, limits::REPLICAS_MAX),
        nodes: vec![node_info(node, &join)],
        shards,
        collections: vec![users],
        meta: Some(meta),
        next_collection: 2,
        format: init.format,
        engine: init.engine,
        resharding: (init.auto_split || started_small).then(|| wire::Resharding {
            automatic: true,
            started_small,
            ..Default::default()
        }),
        ..Default::default()
    });
    wire::CatalogReply { node, ..changed() }
}

fn node_info(id: u64, join: &wire::JoinRequest) -> wire::NodeInfo {
    wire::NodeInfo {
        id,
        addr: join.addr.clone(),
        admin_addr: join.admin_addr.clone(),
        zone: join.zone.clone(),
        version: join.version.clone(),
        state: wire::NodeState::Member.into(),
        lost: false,
    }
}

/// The node that has joined with the invitation of `incarnation`. Incarnations and removed nodes are never forgotten.
fn invitation_user<'a>(
    incarnations: &std::collections::BTreeMap<String, u64>,
    map: &'a wire::ClusterMap,
    incarnation: &str,
) -> Option<&'a wire::NodeInfo> {
    // Older replicas would admit it (I5).
    let invitation = invitation_of(incarnation).filter(|_| map.has(Feature::SingleUseInvitations))?;
    let (_, id) = incarnations.iter().find(|(known, _)| invitation_of(known) == Some(invitation))?;
    map.nodes.iter().find(|node| node.id == *id)
}

fn join_node(catalog: &mut wire::Catalog, join: &wire::JoinRequest) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_mut() else { return refuse("the cluster is not initialised") };
    if !join.cluster_id.is_empty() && join.cluster_id != map.cluster_id {
        return refuse(format!(
            "the node belongs to cluster {}, but this is cluster {}",
            join.cluster_id, map.cluster_id
        ));
    }
    if borough_proto::cluster::format::supported_by(&join.version) < map.format {
        return refuse(format!(
            "this version is too old for the cluster's data format {}; upgrade the node",
            map.format
        ));
    }
    let known = catalog.incarnations.get(&join.incarnation).copied();
    let id = match (known, join.node) {
        (Some(known), claimed) if claimed != 0 && claimed != known => {
            return refuse(format!("the data directory was given node id {known}, not {claimed}"));
        }
        (Some(known), _) => known,
        (None, 0) => {
            if let Some(user) = invitation_user(&catalog.incarnations, map, &join.incarnation) {
                return refuse(format!(
                    "this invitation was already used by node {} at {}, from another data directory; make a new \
                     invitation with `borough invite`",
                    user.id, user.addr
                ));
            }
            let id = catalog.next_node;
            catalog.next_node += 1;
            catalog.incarnations.insert(join.incarnation.clone(), id);
            id
        }
        (None, claimed) => return refuse(format!("node {claimed} is not known to this cluster")),
    };
    let info = node_info(id, join);
    let changed = match map.nodes.iter_mut().find(|node| node.id == id) {
        Some(node) if node.state() == wire::NodeState::Removed => {
            return refuse(format!(
                "node {id} was removed from the cluster; start it with an empty data directory"
            ));
        }
        Some(node) => {
            let info = wire::NodeInfo { state: node.state, ..info };
            let changed = *node != info;
            *node = info;
            changed
        }
        None => {
            map.nodes.push(info);
            // A cancelled rebalance concerned a different set of nodes.
            catalog.balance_held = false;
            true
        }
    };
    if changed {
        map.epoch += 1;
    }
    wire::CatalogReply { node: id, changed, ..Default::default() }
}

/// Differs between clusters too, because a restore carries it to another one.
fn next_incarnation(map: &wire::ClusterMap) -> u64 {
    key::hash_id(&format!("{}/{}", map.cluster_id, map.next_collection))
}

fn put_or_patch_collection(
    catalog: &mut wire::Catalog,
    put: wire::PutCollectionRequest,
) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_ref() else { return refuse("the cluster is not initialised") };
    let mut wanted =
        wire::CollectionInfo { incarnation: next_incarnation(map), ..put.collection.unwrap_or_default() };
    // Older replicas would ignore `kept` (I5).
    if let Some(kept) = put.kept.filter(|_| map.has(Feature::OptionPatches)) {
        let Some(current) = map.collections.iter().find(|info| info.name == wanted.name) else {
            return refuse("the collection was deleted");
        };
        if kept.default_ttl {
            wanted.default_ttl_ms = current.default_ttl_ms;
        }
        if kept.require_preconditions {
            wanted.require_preconditions = current.require_preconditions;
        }
        if !kept.changed_rules.is_empty() && map.has(Feature::RuleChanges) {
            wanted.rules = wanted.rules.map(|rules| rules.over(current.rules.as_ref(), &kept.changed_rules));
        }
    }
    put_collection(catalog, wanted)
}

fn put_collection(catalog: &mut wire::Catalog, wanted: wire::CollectionInfo) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_mut() else { return refuse("the cluster is not initialised") };
    if !valid_collection_name(&wanted.name) {
        return refuse(format!("{:?} is not a valid collection name", wanted.name));
    }
    if let Some(rules) = &wanted.rules {
        let current = map.collections.iter().find(|info| info.name == wanted.name);
        let growth = wanted.rule_bytes().saturating_sub(current.map_or(0, wire::CollectionInfo::rule_bytes));
        let is_known = rules.conditions.iter().try_for_each(|rule| check_format(rule, map.format, "rules"));
        if let Err(invalid) =
            validate_rules(rules).and_then(|()| check_room(map, growth, "rules")).and(is_known)
        {
            return refuse(invalid.to_string());
        }
    }
    if wanted.default_ttl_ms.is_some()
        && let Some(current) = map.collections.iter().find(|info| info.name == wanted.name)
        && let Err(invalid) = check_expiry(map, map.indexes.iter(), current.id, "defaultTtl")
    {
        return refuse(invalid.to_string());
    }
    if let Some(info) = map.collections.iter_mut().find(|info| info.name == wanted.name) {
        if info.sort_key != wanted.sort_key {
            return refuse("sortKey: cannot be changed after the collection was created");
        }
        let wanted =
            wire::CollectionInfo { id: info.id, incarnation: info.incarnation, ..with_limits(wanted, info) };
        if *info != wanted {
            *info = wanted.clone();
            map.epoch += 1;
        }
        return wire::CatalogReply { collection: Some(wanted), ..Default::default() };
    }
    if map.collections.len() >= limits::COLLECTIONS_MAX {
        return refuse(format!(
            "the cluster has reached its limit of {} collections",
            limits::COLLECTIONS_MAX
        ));
    }
    // Older replicas would drop it (I5).
    let incarnation = if map.has(Feature::Incarnations) { wanted.incarnation } else { 0 };
    let wanted = with_limits(wanted, &wire::CollectionInfo::default());
    let info = wire::CollectionInfo { id: map.next_collection, incarnation, ..wanted };
    map.next_collection += 1;
    map.collections.push(info.clone());
    map.epoch += 1;
    wire::CatalogReply { collection: Some(info), ..changed() }
}

/// The quotas and rules that `wanted` leaves out stay as they are in `current`. 0 or an empty set removes them.
fn with_limits(wanted: wire::CollectionInfo, current: &wire::CollectionInfo) -> wire::CollectionInfo {
    let quota = |wanted: Option<u64>, current| wanted.or(current).filter(|&bytes| bytes > 0);
    wire::CollectionInfo {
        max_bytes: quota(wanted.max_bytes, current.max_bytes),
        max_partition_bytes: quota(wanted.max_partition_bytes, current.max_partition_bytes),
        rules: wanted
            .rules
            .as_ref()
            .or(current.rules.as_ref())
            .filter(|rules| !rules.conditions.is_empty())
            .cloned(),
        ..wanted
    }
}

fn delete_collection(catalog: &mut wire::Catalog, name: &str) -> wire::CatalogReply {
    let Some(map) = catalog.map.as_mut() else { return refuse("the cluster is not initialised") };
    if let Some(reason) = references::keeping(map, name) {
        return refuse(reason);
    }
    let before = map.collections.len();
    map.collections.retain(|info| info.name != name);
    if map.collections.len() == before {
        return wire::CatalogReply::default();
    }
    map.epoch += 1;
    changes::forget_deleted(map);
    changed()
}

/// The map's entry of a group.
fn group_mut(map: &mut wire::ClusterMap, group: u32) -> Option<&mut wire::ShardInfo> {
    match GroupId(group).shard() {
        Some(ShardId(shard)) => map.shards.iter_mut().find(|info| info.id == shard),
        None => map.meta.as_mut(),
    }
}

#[cfg(test)]
mod tests;
