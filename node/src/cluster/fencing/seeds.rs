//! `seeds.json`: the `join` list of the last admitted start. A copy for a second cluster has a new one.

use borough_node_storage::identity::DataDir;
use borough_proto::{ClusterMap, NodeId};

use crate::base::config::Config;

const FILE: &str = "seeds.json";

/// Whether `node` has a new address and a new `join` list that names no address in `map`. Either the whole
/// cluster has moved, or this is a copy.
pub fn may_be_second_cluster(config: &Config, dir: &DataDir, map: &ClusterMap, node: NodeId) -> bool {
    let is_recorded = |seed: &String| map.nodes().iter().any(|info| info.addr == *seed);
    map.node(node).is_some_and(|record| record.addr != config.own_address())
        && !config.join.is_empty()
        && load(dir)
            .is_some_and(|last| !config.join.iter().any(|seed| last.contains(seed) || is_recorded(seed)))
}

/// Stores `seeds` if they have changed. A failure is only logged: the node can run without the file.
pub fn store(dir: &DataDir, seeds: &[String]) {
    if load(dir).is_none_or(|last| last != seeds)
        && let Err(error) = dir.write(FILE, serde_json::json!(seeds).to_string().as_bytes())
    {
        tracing::warn!(%error, "failed to store the join addresses");
    }
}

fn load(dir: &DataDir) -> Option<Vec<String>> {
    serde_json::from_slice(&dir.read(FILE).ok()??).ok()
}
