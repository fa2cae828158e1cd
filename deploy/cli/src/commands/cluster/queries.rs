//! `borough cluster queries`: the costliest queries, and the indexes that would help.

use anyhow::{Context, Result};
use borough_proto::health::diagnostics::{QueryShape, QueryShapes};
use borough_proto::text::escape;

use crate::cli::QueriesArgs;
use crate::commands::client;
use crate::exit::{print, print_data, warn};
use crate::hints::index_command;

/// Prints the queries as text or as JSON.
///
/// # Errors
/// When the router does not respond.
pub async fn run(args: QueriesArgs) -> Result<()> {
    let json = client(&args.target)?.admin().get("query-shapes").await?;
    if args.json {
        return print_data(&format!("{}\n", String::from_utf8_lossy(&json).trim_end()));
    }
    let shapes: QueryShapes = serde_json::from_slice(&json).context("cannot parse the queries")?;
    for node in &shapes.unreachable {
        warn(&format!("node {node} did not respond; some queries may be missing"));
    }
    if shapes.items.is_empty() {
        return print("no query was slow, scanned or sorted in the last 15 minutes\n");
    }
    print(&Vec::from_iter(shapes.items.iter().map(entry)).join("\n"))
}

fn entry(query: &QueryShape) -> String {
    let QueryShape { collection, shape, requests, rows_read, total_ms, .. } = query;
    let index = query.index.as_ref().map(|name| format!(", index: {name}")).unwrap_or_default();
    let advice = match query.suggested_index.as_ref().zip(query.suggested_name.as_ref()) {
        Some((index, name)) => {
            let caveat = query.caveat.as_ref().map(|caveat| format!(" ({caveat})")).unwrap_or_default();
            Some(format!("needs an index{caveat}: {}", index_command(collection, name, index)))
        }
        None => query.advice.clone(),
    };
    let lines = [
        format!("{collection}: {shape}"),
        format!("  requests: {requests}, total time: {total_ms} ms, rows read: {rows_read}{index}"),
    ];
    let lines = lines.into_iter().chain(advice.map(|advice| format!("  {advice}")));
    lines.map(|line| format!("{}\n", escape::line(&line))).collect()
}
