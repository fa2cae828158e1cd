//! Data formats: which log entries and records a cluster may contain.
//!
//! An older node would skip fields that it does not know and diverge from its peers (I5). So the catalog records a
//! format, which rises with `borough cluster upgrade` or when a newer feature is first used, and never falls. Until
//! then an upgrade can be rolled back.
//!
//! Code outside this module names no format. It asks whether a format has the `Feature` that it needs.

mod feature;
mod index;

use crate::index::Expression;
use crate::index::path::is_extended;
use crate::limits::BATCH_ITEMS_MAX;
use crate::{ClusterMap, ShardId, add, wire};

#[doc(hidden)]
pub use feature::Feature;
pub(crate) use feature::GAINS;

/// The newest format that this build supports.
pub const CURRENT: u32 = V6;
/// The format of release 0.1, which is assumed wherever no format is recorded.
pub const FIRST: u32 = 1;
/// The format of release 0.2.
pub const V2: u32 = 2;
/// The format of release 0.3.
pub const V3: u32 = 3;
/// The format of release 0.4.
pub const V4: u32 = 4;
/// The format of release 0.5.
pub const V5: u32 = 5;
/// The format of release 0.6.
pub const V6: u32 = 6;

/// The format of the cluster with this map.
pub fn of(map: &ClusterMap) -> u32 {
    map.wire().format.max(FIRST)
}

/// The newest format of a node that registered as `VERSION+fFORMAT.RUN`.
pub fn supported_by(version: &str) -> u32 {
    let format = || version.split_once("+f")?.1.split_once('.')?.0.parse().ok();
    format().unwrap_or(FIRST)
}

/// Checks that every node supports [`V2`].
///
/// # Errors
/// A message that names a node that is too old.
pub fn check_nodes(map: &wire::ClusterMap) -> Result<(), String> {
    check_nodes_for(map, V2)
}

/// Checks that every node supports `format`.
///
/// # Errors
/// A message that names a node that is too old.
pub fn check_nodes_for(map: &wire::ClusterMap, format: u32) -> Result<(), String> {
    if map.format >= format {
        return Ok(());
    }
    let mut members = map.nodes.iter().filter(|node| node.state() != wire::NodeState::Removed);
    match members.find(|node| supported_by(&node.version) < format) {
        Some(node) => Err(format!(
            "node {} ({}) runs a version that is too old for data format {format}; upgrade it first",
            node.id, node.addr
        )),
        None => Ok(()),
    }
}

/// The format that a request to rise to `wanted` asks of this build.
#[doc(hidden)]
pub fn target(wanted: u32) -> u32 {
    wanted.clamp(V2, CURRENT)
}

/// The format to try next when a node is too old for a rise to `wanted`. Replicas from release 0.3 on read a higher
/// number as their own format, and the others must do as they do (I5).
#[doc(hidden)]
pub fn fallback(wanted: u32) -> Option<u32> {
    (wanted >= V4).then(|| wanted.min(CURRENT) - 1)
}

/// What a new rule or index records as `defined_in`, in a cluster with this `format`. It is the last format that changed
/// the meaning of definitions, so that a backup needs no newer cluster than its definitions do.
pub(crate) fn of_new_definitions(format: u32) -> u32 {
    if Feature::VersionedDefinitions.is_in(format) { V5 } else { 0 }
}

/// The value of [`wire::Command::format`] in a cluster with this map.
pub fn stamp(map: &ClusterMap) -> u32 {
    Some(map.wire().format).filter(|&format| format >= V3).unwrap_or(0)
}

/// Whether `units`, sent to `shard`, need [`V2`] and the cluster is at an older format.
pub fn must_rise(map: &ClusterMap, shard: ShardId, units: &[wire::Unit]) -> bool {
    let is_new = |op: &wire::Op| op.returns_document() || matches!(op.action, Some(wire::op::Action::Add(_)));
    map.wire().format < V2
        && units.iter().any(|unit| unit.ops.iter().any(is_new) || map.spans_shards(shard, unit))
}

/// The format that the cluster must rise to before `shard` applies `units`, if it is not there yet.
pub fn rise_for(map: &ClusterMap, shard: ShardId, units: &[wire::Unit]) -> Option<u32> {
    if must_rise_to_v4(map, units) {
        return Some(V4);
    }
    if must_rise_to_v3(map, units) { Some(V3) } else { must_rise(map, shard, units).then_some(V2) }
}

fn erases(op: &wire::Op) -> bool {
    matches!(&op.action, Some(wire::op::Action::DeleteAll(all)) if all.erase)
}

fn must_rise_to_v4(map: &ClusterMap, units: &[wire::Unit]) -> bool {
    let is_new = |op: &wire::Op| {
        let condition = op.options.as_ref().and_then(|options| options.condition.as_deref());
        op.clears_expiry()
            || erases(op)
            || matches!(&op.action, Some(wire::op::Action::Update(update)) if !update.set.is_empty())
            || add::fields(op).iter().any(|field| is_extended(&field.path))
            || condition.is_some_and(|text| Expression::parse(text).is_ok_and(|parsed| parsed.format() >= V4))
    };
    map.wire().format < V4
        && units.iter().any(|unit| unit.ops.len() > BATCH_ITEMS_MAX || unit.ops.iter().any(is_new))
}

fn must_rise_to_v3(map: &ClusterMap, units: &[wire::Unit]) -> bool {
    let is_new = |op: &wire::Op| {
        op.options.is_some() || op.deletes_all() || matches!(op.action, Some(wire::op::Action::Update(_)))
    };
    map.wire().format < V3 && units.iter().flat_map(|unit| &unit.ops).any(is_new)
}

/// Makes older nodes refuse a request that needs [`V3`] or [`V4`]. Until the format has risen a node can be rolled back
/// at any moment, and would then apply an operation without its new part. Every release refuses a caller's sweep, except
/// that 0.3 removes an empty one.
///
/// An erasure also gets the map's epoch, which its leader must have reached. It does not list the collections that the
/// sender knows as deleted, and a leader with an older map would not cover them either.
pub fn guard(map: &ClusterMap, mut command: wire::Command) -> wire::Command {
    if command.units.first().and_then(|unit| unit.ops.first()).is_some_and(erases) {
        command.map_epoch = command.map_epoch.max(map.epoch());
    }
    if must_rise_to_v4(map, &command.units) {
        (command.intact, command.sweep) = (true, Some(wire::Sweep { expire_max: 1, ..Default::default() }));
    } else if must_rise_to_v3(map, &command.units) {
        (command.format, command.sweep) = (V3, Some(wire::Sweep::default()));
    }
    command
}

/// Undoes [`guard`]. An older node that relayed the request has dropped `intact` or the format, so that one stays
/// refused.
pub fn unguard(command: &mut wire::Command) {
    if std::mem::take(&mut command.intact) {
        command.sweep = None;
    } else if command.format >= V3 {
        command.sweep.take_if(|sweep| *sweep == wire::Sweep::default());
    }
}
