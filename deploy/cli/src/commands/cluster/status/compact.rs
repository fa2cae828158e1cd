//! The status for a terminal: the most important lines first, and no line wider than the window.

use std::collections::BTreeMap;

use borough_proto::rest::http_api::{ClusterStatus, NodeStatus, OperationStatus};
use borough_proto::text::escape;
use comfy_table::ColumnConstraint;
use comfy_table::presets::NOTHING;
use indicatif::HumanBytes;

use super::full::{Header, NODES, SHARDS, node_row, shard_row};
use crate::terminal::{fit, new_table, wrap};

/// Unhealthy shards listed without `--shards`. One dead node can affect all of them.
const UNHEALTHY_MAX: usize = 8;
/// Spaces between columns.
const GAP: u16 = 2;

pub fn render(
    status: &ClusterStatus,
    index_builds: &BTreeMap<String, String>,
    all_shards: bool,
    columns: u16,
) -> String {
    let summary = format!(
        "cluster {}  epoch {}\n{}\n{} (replication factor {})",
        status.cluster_id,
        status.epoch,
        count("node", status.nodes.iter().map(|node| &node.state)),
        count("shard", status.shards.iter().map(|shard| &shard.state)),
        status.replication_factor,
    );
    let unfinished =
        status.operations.iter().filter(|one| !matches!(one.state.as_str(), "done" | "cancelled"));
    let mut sections = vec![
        wrap(&summary, columns),
        nodes(&status.nodes, columns),
        unfinished.map(|one| wrap(&operation(one, index_builds), columns)).collect(),
        shards(status, all_shards, columns),
    ];
    sections.retain(|section| !section.is_empty());
    sections.join("\n")
}

/// For example `32 shards, all healthy` or `3 nodes: 1 down, 2 up`.
fn in_words(state: &str) -> &str {
    if state == "underReplicated" { "under-replicated" } else { state }
}

fn count<'a>(noun: &str, states: impl Iterator<Item = &'a String>) -> String {
    let mut counts = BTreeMap::new();
    for state in states {
        *counts.entry(in_words(state)).or_insert(0_usize) += 1;
    }
    let total: usize = counts.values().sum();
    match counts.into_iter().collect::<Vec<_>>().as_slice() {
        [] => format!("no {noun}s"),
        [(state, 1)] => format!("1 {noun}, {state}"),
        [(state, _)] => format!("{total} {noun}s, all {state}"),
        counts => {
            let parts: Vec<_> = counts.iter().map(|(state, count)| format!("{count} {state}")).collect();
            format!("{total} {noun}s: {}", parts.join(", "))
        }
    }
}

fn nodes(nodes: &[NodeStatus], columns: u16) -> String {
    let uniform = |field: fn(&NodeStatus) -> &String| {
        nodes.iter().all(|node| Some(field(node)) == nodes.first().map(field))
    };
    // Zones and versions matter most when they differ.
    let mut optional = Vec::new();
    optional.extend(uniform(|node| &node.zone).then_some("zone"));
    optional.extend(uniform(|node| &node.version).then_some("version"));
    optional.extend(["hits", "keys", "bytes", "disk free", "zone", "version", "leaders", "replicas"]);
    table(NODES, nodes.iter().map(node_row), &optional, columns)
}

fn operation(operation: &OperationStatus, index_builds: &BTreeMap<String, String>) -> String {
    let OperationStatus { id, state, moves_done, moves_total, .. } = operation;
    let title = operation.title(index_builds);
    let (done, total) = (HumanBytes(operation.bytes_done), HumanBytes(operation.bytes_total));
    let unit = crate::commands::cluster::operations::unit(operation);
    let waiting = operation
        .waits
        .as_deref()
        .map(escape::line)
        .map(|reason| format!("; waiting: {reason}"))
        .unwrap_or_default();
    format!("operation {id} ({title}) {state}: {moves_done}/{moves_total} {unit}, {done} of {total}{waiting}")
}

fn shards(status: &ClusterStatus, all: bool, columns: u16) -> String {
    let mut listed: Vec<_> = status.shards.iter().filter(|shard| all || shard.state != "healthy").collect();
    if listed.is_empty() {
        return String::new();
    }
    let mut footer = String::new();
    if !all && listed.len() > UNHEALTHY_MAX {
        listed.sort_by_key(|shard| (shard.state != "unavailable", shard.state == "moving"));
        let hidden = listed.split_off(UNHEALTHY_MAX).len();
        footer = wrap(&format!("… and {hidden} more; --shards lists all"), columns);
    }
    let optional = ["from", "epoch", "reads/s", "writes/s", "keys", "bytes"];
    let row = |shard| shard_row(shard).iter().map(|cell| in_words(cell).to_owned()).collect();
    table(SHARDS, listed.into_iter().map(row), &optional, columns) + &footer
}

/// A borderless table. The `optional` columns are hidden, in order, until it fits.
fn table(
    (names, numbers): Header,
    rows: impl Iterator<Item = Vec<String>>,
    optional: &[&str],
    columns: u16,
) -> String {
    let mut table = new_table(names, numbers..names.len());
    table.load_style(NOTHING).add_rows(rows);
    let mut shown: BTreeMap<&str, u16> =
        names.iter().copied().zip(table.column_max_content_widths()).collect();
    for name in optional {
        let width = shown.values().fold(0_u16, |sum, width| sum.saturating_add(*width).saturating_add(GAP));
        if width.saturating_sub(GAP) > columns {
            shown.remove(name);
        }
    }
    for (column, name) in table.column_iter_mut().zip(names) {
        column.set_padding((if column.index == 0 { 0 } else { GAP }, 0));
        if !shown.contains_key(name) {
            column.set_constraint(ColumnConstraint::Hidden);
        }
    }
    fit(table, columns)
}

#[cfg(test)]
mod tests {
    use borough_proto::rest::http_api::ShardStatus;

    use super::*;

    fn render(status: &ClusterStatus, all_shards: bool, columns: u16) -> String {
        super::render(status, &BTreeMap::new(), all_shards, columns)
    }

    fn healthy() -> ClusterStatus {
        let node = |id| NodeStatus {
            id,
            addr: format!("10.0.0.{id}:7070"),
            state: "up".into(),
            version: "0.1.0".into(),
            keys: 123_456_789,
            bytes: 900 << 30,
            disk_free_bytes: 900 << 30,
            ..NodeStatus::default()
        };
        let shard = |id| ShardStatus {
            id,
            state: "healthy".into(),
            replicas: vec![1, 2, 3],
            ..ShardStatus::default()
        };
        ClusterStatus {
            nodes: (1..=3).map(node).collect(),
            shards: (0..32).map(shard).collect(),
            ..ClusterStatus::default()
        }
    }

    #[test]
    fn healthy_shards_take_one_line() {
        let text = render(&healthy(), false, 80);
        assert!(text.contains("3 nodes, all up\n32 shards, all healthy"), "{text}");
        assert_eq!(text.lines().count(), 8, "{text}");
        assert_eq!(render(&healthy(), true, 80).lines().count(), 8 + 2 + 32);
    }

    #[test]
    fn mixed_versions_stay_visible() {
        let mut status = healthy();
        status.nodes[1].version = "0.2.0".into();
        assert!(render(&status, false, 80).contains("0.2.0"));
    }

    #[test]
    fn a_degraded_cluster_with_long_names_fits_and_lists_the_worst_shards() {
        let mut status = healthy();
        status.nodes[0].addr = "borough-0.borough.production.svc.cluster.local:7070".into();
        status.nodes[0].zone = "東京".repeat(10);
        status.nodes[0].state = "down".into();
        for shard in &mut status.shards {
            shard.state = if shard.id == 31 { "unavailable" } else { "underReplicated" }.into();
        }
        let waits = Some("not enough free disk space on the remaining nodes".into());
        status.operations.push(OperationStatus {
            state: "running".into(),
            waits,
            ..OperationStatus::default()
        });
        for columns in 40..=160 {
            let text = render(&status, false, columns);
            assert!(text.lines().all(|line| console::measure_text_width(line) <= columns.into()), "{text}");
        }
        let text = render(&status, false, 80);
        for part in [
            "1 down, 2 up",
            "1 unavailable",
            "under-replicated",
            "\n31 ",
            "24 more",
            "waiting:",
            &status.nodes[0].addr,
        ] {
            assert!(text.contains(part), "{part} in\n{text}");
        }
        assert!(text.lines().count() < 24, "{text}");
    }
}
