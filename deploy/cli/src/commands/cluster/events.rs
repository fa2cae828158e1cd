//! `borough cluster events`: what has happened in the cluster recently.

use anyhow::Result;
use borough_proto::rest::http_api::{ClusterEvent, format_time};

use crate::cli::EventsArgs;
use crate::commands::client;
use crate::exit::{print, print_data, warn};

/// Prints one line for each event, the newest last, or JSON.
///
/// # Errors
/// When the router does not respond.
pub async fn run(args: EventsArgs) -> Result<()> {
    let list = client(&args.target)?.admin().events().await?;
    if args.json {
        return print_data(&format!("{}\n", serde_json::to_string(&list)?));
    }
    for node in &list.unreachable {
        warn(&format!("node {node} did not respond; events may be missing"));
    }
    print(&list.items.iter().rev().map(line).collect::<String>())
}

fn line(event: &ClusterEvent) -> String {
    let level = event.severity.map_or("info", |severity| severity.name());
    format!("{}  {level:7}  {}\n", format_time(event.time_ms), event.message)
}
