//! The full status tables, for pipes and files. Scripts parse this format, so it must not change.

use borough_proto::rest::http_api::{ClusterStatus, NodeStatus, ShardStatus};
use borough_proto::text::escape;
use indicatif::HumanBytes;

use crate::terminal::new_table;

pub fn render(status: &ClusterStatus) -> String {
    let mut text = format!(
        "cluster {}  epoch {}  replication factor {}\n",
        status.cluster_id, status.epoch, status.replication_factor
    );
    text.push_str(&table(NODES, status.nodes.iter().map(node_row)));
    text.push_str(&table(SHARDS, status.shards.iter().map(shard_row)));
    if !status.operations.is_empty() {
        text.push_str(&operations(status));
    }
    text
}

/// Column names, and the index of the first numeric column.
pub type Header = (&'static [&'static str], usize);

pub const NODES: Header = (
    &[
        "node",
        "address",
        "zone",
        "state",
        "version",
        "replicas",
        "leaders",
        "keys",
        "bytes",
        "disk free",
        "hits",
    ],
    5,
);
pub const SHARDS: Header =
    (&["shard", "from", "epoch", "leader", "replicas", "state", "keys", "bytes", "reads/s", "writes/s"], 6);

fn table((names, numbers): Header, rows: impl Iterator<Item = Vec<String>>) -> String {
    format!("{}\n", new_table(names, numbers..names.len()).add_rows(rows))
}

pub fn node_row(node: &NodeStatus) -> Vec<String> {
    vec![
        node.id.to_string(),
        node.addr.clone(),
        node.zone.clone(),
        node.state.clone(),
        node.version.clone(),
        node.replicas.to_string(),
        node.leaders.to_string(),
        node.keys.to_string(),
        HumanBytes(node.bytes).to_string(),
        HumanBytes(node.disk_free_bytes).to_string(),
        format!("{:.1} %", node.cache.hit_ratio * 100.0),
    ]
}

pub fn shard_row(shard: &ShardStatus) -> Vec<String> {
    let [first, _] = &shard.range;
    let list = |ids: &[u64]| ids.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
    let mut replicas = list(&shard.replicas);
    if !shard.learners.is_empty() {
        replicas = format!("{replicas} + {}", list(&shard.learners));
    }
    vec![
        shard.id.to_string(),
        first.clone(),
        shard.epoch.to_string(),
        shard.leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string()),
        replicas,
        shard.state.clone(),
        shard.keys.to_string(),
        HumanBytes(shard.bytes).to_string(),
        format!("{:.0}", shard.reads_per_second),
        format!("{:.0}", shard.writes_per_second),
    ]
}

fn operations(status: &ClusterStatus) -> String {
    let mut table = new_table(&["operation", "kind", "state", "moves", "bytes", "waits"], 3..5);
    for operation in &status.operations {
        table.add_row(vec![
            operation.id.clone(),
            operation.kind.clone(),
            operation.state.clone(),
            format!("{} / {}", operation.moves_done, operation.moves_total),
            format!("{} / {}", HumanBytes(operation.bytes_done), HumanBytes(operation.bytes_total)),
            escape::line(operation.waits.as_deref().unwrap_or_default()).into_owned(),
        ]);
    }
    format!("{table}\n")
}

#[cfg(test)]
mod tests {
    use borough_proto::rest::http_api::OperationStatus;

    use super::*;

    #[test]
    fn the_table_shows_nodes_shards_and_operations() {
        let status = ClusterStatus {
            cluster_id: "c-1".to_owned(),
            nodes: vec![NodeStatus { id: 1, addr: "10.0.0.1:7070".to_owned(), ..NodeStatus::default() }],
            shards: vec![ShardStatus {
                id: 7,
                replicas: vec![1, 2],
                learners: vec![3],
                ..ShardStatus::default()
            }],
            operations: vec![OperationStatus {
                id: "op-9".to_owned(),
                moves_total: 16,
                waits: Some("node 4 is silent".to_owned()),
                ..OperationStatus::default()
            }],
            ..ClusterStatus::default()
        };
        let text = render(&status);
        for part in ["c-1", "10.0.0.1:7070", "1 2 + 3", "none", "op-9", "0 / 16", "node 4 is silent"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
