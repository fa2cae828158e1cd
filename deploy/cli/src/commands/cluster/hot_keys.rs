//! `borough cluster hot`: the most used keys.

use anyhow::{Context, Result};
use borough_proto::health::diagnostics::{HotKey, HotKeys};

use crate::cli::HotArgs;
use crate::commands::client;
use crate::exit::{print, print_data, warn};
use crate::terminal;

/// Prints the keys as a table or as JSON.
///
/// # Errors
/// When the router does not respond.
pub async fn run(args: HotArgs) -> Result<()> {
    let json = client(&args.target)?.admin().get("hot-keys").await?;
    if args.json {
        return print_data(&format!("{}\n", String::from_utf8_lossy(&json).trim_end()));
    }
    let hot: HotKeys = serde_json::from_slice(&json).context("cannot parse the hot keys")?;
    for node in &hot.unreachable {
        warn(&format!("node {node} did not respond; its keys are missing"));
    }
    if hot.items.is_empty() {
        return print("no key had enough requests in the last 10 seconds\n");
    }
    let mut table =
        terminal::new_table(&["collection", "id", "sort", "shard", "nodes", "reads/s", "writes/s"], 3..7);
    table.add_rows(hot.items.iter().map(row));
    print(&terminal::fit(table, terminal::size().map_or(u16::MAX, |size| size.columns)))
}

fn row(key: &HotKey) -> [String; 7] {
    [
        key.collection.clone(),
        // Keys may hold terminal control sequences.
        key.id.escape_debug().to_string(),
        key.sort.as_deref().unwrap_or_default().escape_debug().to_string(),
        key.shard.to_string(),
        key.nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(","),
        format!("{:.0}", key.reads_per_second),
        format!("{:.0}", key.writes_per_second),
    ]
}
