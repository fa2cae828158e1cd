//! Options of the commands that follow changes.

use std::path::PathBuf;

use borough_proto::rest::http_api::Images;
use clap::{Args, Subcommand, ValueEnum};

use super::Target;

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough watch users --from documents --token-file users.token")]
pub struct WatchArgs {
    /// Collection name
    #[arg(required_unless_present = "partition")]
    pub collection: Option<String>,
    /// Instead, follow this id in all collections that record changes
    #[arg(long, value_name = "ID", allow_hyphen_values = true, conflicts_with_all = ["collection", "slice"])]
    pub partition: Option<String>,
    /// Where to start if there is no saved position
    #[arg(long, default_value = "now", value_name = "START")]
    pub from: WatchStart,
    /// Save the position here after each batch, and resume from it
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Follow only part K of N equal parts of the ids
    #[arg(long, value_name = "K/N", value_parser = slice)]
    pub slice: Option<(u32, u32)>,
    /// Document versions to include: none, after or both (default: all that are recorded)
    #[arg(long)]
    pub images: Option<Images>,
    /// Exit after the batch that reaches this many events
    #[arg(long, value_name = "EVENTS")]
    pub limit: Option<u64>,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum WatchStart {
    /// Only new changes
    Now,
    /// The oldest retained change
    Oldest,
    /// All documents, then the changes
    Documents,
}

#[derive(Debug, Subcommand)]
pub enum SinkCommand {
    /// Deliver the events of subscriptions until stopped
    ///
    /// Any number of workers can run the same file and share the work. Each sink needs a subscription of its own.
    /// Delivery is at least once, and in order for each id.
    #[command(after_help = "Example:\n  borough sink run --config sinks.toml")]
    Run {
        /// TOML file of `[[webhook]]` tables (subscription, url, secret-file), `[[kafka]]` tables (subscription,
        /// brokers, topic) and `[[postgres]]` tables (subscription, url, table, mode)
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        #[command(flatten)]
        target: Target,
    },
}

fn slice(text: &str) -> Result<(u32, u32), &'static str> {
    let parts = text.split_once('/').and_then(|(number, count)| number.parse().ok().zip(count.parse().ok()));
    parts.filter(|&(number, count)| (1..=count).contains(&number)).ok_or("expected K/N, with K from 1 to N")
}
