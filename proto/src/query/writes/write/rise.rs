//! The data format that a write needs, and the guard that makes older nodes refuse it.

use crate::field_path::is_extended;
use crate::format::{V2, V3, V4};
use crate::limits::BATCH_ITEMS_MAX;
use crate::query::Expression;
use crate::{ClusterMap, ShardId, add, wire};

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
        command.intact = true;
        command.sweep = Some(wire::Sweep { expire_max: 1, ..Default::default() });
    } else if must_rise_to_v3(map, &command.units) {
        command.format = V3;
        command.sweep = Some(wire::Sweep::default());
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
