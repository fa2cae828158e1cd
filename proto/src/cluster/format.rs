//! Data formats: which log entries and records a cluster may contain.
//!
//! An older node would skip fields that it does not know and diverge from its peers (I5). So the catalog records a
//! format, which never falls. Until `borough cluster upgrade` raises it, an upgrade can be rolled back.
//!
//! Apply and the readers of stored data understand every format. All other code assumes [`OLDEST`], and asks only for
//! the `Feature`s that are newer.

mod feature;
mod index;

use crate::{ClusterMap, wire};

pub use feature::Feature;

/// The newest format that this build supports.
pub const CURRENT: u32 = V8;
/// The oldest format at which a cluster serves data. Below it, the nodes first raise the format.
pub const OLDEST: u32 = V7;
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
/// The format of release 0.7.
pub const V7: u32 = 7;
/// The format of release 0.8.
pub const V8: u32 = 8;

/// What to do about a cluster that stays below [`OLDEST`].
pub(crate) const RISE_REMEDY: &str =
    "start every node with this release, or run `borough cluster revive ID` for those that are lost for good";

/// The format of the cluster with this map.
pub fn of(map: &ClusterMap) -> u32 {
    map.wire().format.max(FIRST)
}

/// The newest format of a node that registered as `VERSION+fFORMAT.RUN`.
pub fn supported_by(version: &str) -> u32 {
    let format = || version.split_once("+f")?.1.split_once('.')?.0.parse().ok();
    format().unwrap_or(FIRST)
}

/// Checks that the cluster has reached [`OLDEST`]. The empty map has no format to object to.
///
/// # Errors
/// A message that says what the cluster waits for, and what to do.
pub fn check_served(map: &ClusterMap) -> Result<(), String> {
    if of(map) >= OLDEST || map.epoch() == 0 {
        return Ok(());
    }
    let cause = match too_old_for(map.wire(), OLDEST) {
        Some(node) => format!("waits for node {} ({}); {RISE_REMEDY}", node.id, node.addr),
        None => "needs a meta leader".to_owned(),
    };
    Err(format!(
        "the cluster has data format {} and serves no data until it has risen to {OLDEST}; that {cause}",
        of(map)
    ))
}

fn too_old_for(map: &wire::ClusterMap, format: u32) -> Option<&wire::NodeInfo> {
    let mut members = map.nodes.iter().filter(|node| node.state() != wire::NodeState::Removed);
    members.find(|node| supported_by(&node.version) < format)
}

/// Checks that every node supports `format`.
///
/// # Errors
/// A message that names a node that is too old.
pub fn check_nodes_for(map: &wire::ClusterMap, format: u32) -> Result<(), String> {
    if map.format >= format {
        return Ok(());
    }
    match too_old_for(map, format) {
        Some(node) => Err(format!(
            "node {} ({}) runs a version that is too old for data format {format}; upgrade it first",
            node.id, node.addr
        )),
        None => Ok(()),
    }
}

/// Checks that the cluster can take definitions that need `format`.
///
/// # Errors
/// A message that names the command that raises the format.
pub fn check_definitions(map: &wire::ClusterMap, format: u32) -> Result<(), String> {
    if map.format < format {
        return Err(format!("this needs data format {format}; run `borough cluster upgrade` first"));
    }
    Ok(())
}

/// The format that a request to rise to `wanted` asks of this build.
pub fn target(wanted: u32) -> u32 {
    wanted.clamp(V2, CURRENT)
}

/// The format to try next when a node is too old for a rise to `wanted`. Replicas from release 0.3 on read a higher
/// number as their own format, and the others must do as they do (I5).
pub fn fallback(wanted: u32) -> Option<u32> {
    (wanted >= V4).then(|| wanted.min(CURRENT) - 1)
}

/// What a new rule or index records as `defined_in`, in a cluster with this `format`. It is the last format that changed
/// the meaning of definitions, so that a backup needs no newer cluster than its definitions do. Only a condition
/// that bounds `id` records a later one.
pub fn of_new_definitions(format: u32) -> u32 {
    if Feature::VersionedDefinitions.is_in(format) { V5 } else { 0 }
}
