//! Data formats: which log entries and records a cluster may contain.
//!
//! An older node would skip fields that it does not know and diverge from its peers (I5). So the catalog records a
//! format, which rises when a newer feature is first used and never falls. Until then an upgrade can be rolled back.

use crate::{ClusterMap, ShardId, wire};

/// The newest format that this build supports.
pub const CURRENT: u32 = 2;

/// The newest format of a node that registered as `VERSION+fFORMAT.RUN`.
pub fn supported_by(version: &str) -> u32 {
    let format = || version.split_once("+f")?.1.split_once('.')?.0.parse().ok();
    format().unwrap_or(1)
}

/// Checks that every node supports [`CURRENT`].
///
/// # Errors
/// A message that names a node that is too old.
pub fn check_nodes(map: &wire::ClusterMap) -> Result<(), String> {
    if map.format >= CURRENT {
        return Ok(());
    }
    let mut members = map.nodes.iter().filter(|node| node.state() != wire::NodeState::Removed);
    match members.find(|node| supported_by(&node.version) < CURRENT) {
        Some(node) => Err(format!(
            "node {} ({}) runs a version that is too old for this feature; upgrade it first",
            node.id, node.addr
        )),
        None => Ok(()),
    }
}

/// Whether the cluster is at an older format than `units`, sent to `shard`, need.
pub fn must_rise(map: &ClusterMap, shard: ShardId, units: &[wire::Unit]) -> bool {
    let is_new = |op: &wire::Op| op.returns_document() || matches!(op.action, Some(wire::op::Action::Add(_)));
    map.wire().format < CURRENT
        && units.iter().any(|unit| unit.ops.iter().any(is_new) || map.spans_shards(shard, unit))
}
