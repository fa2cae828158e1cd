//! Logs: to stderr, as text for people or JSON for machines.

use std::io::IsTerminal;

use borough_proto::text::escape;
use tracing::Level;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::cli::{LogArgs, LogFormat};
use crate::exit::Failure;

/// What services log. openraft warns of every message to a peer that is away; what a person can act on is logged above it.
/// Its API and heartbeats log an error for each message to a replica that was just removed, which callers handle.
/// lsm_tree reports each tree that it opens, with a warning if the cache is small, and every replica on fjall has one. It also
/// logs an error for each compaction that a stop or a move cancels. The node logs real failures itself.
pub const SERVICE: &str = "info,lsm_tree=warn,lsm_tree::tree=error,lsm_tree::compaction=off,openraft=error,openraft::raft=off,openraft::core::heartbeat=off";
/// What `borough sink` logs. It reports the Kafka client's errors itself.
pub const SINK: &str = "info,rskafka=off";
/// What other commands log.
pub const COMMAND: &str = "warn,openraft=error";

/// Sets up logging; `default_filter` is what is logged unless the caller or `RUST_LOG` says otherwise.
///
/// # Errors
/// When the filter cannot be read.
pub fn init(args: &LogArgs, default_filter: &str) -> Result<(), Failure> {
    let inherited = || std::env::var("RUST_LOG").ok().filter(|text| !text.is_empty());
    let text = args.log.clone().or_else(inherited).unwrap_or_else(|| default_filter.to_owned());
    let filter =
        EnvFilter::try_new(&text).map_err(|error| Failure::Usage(format!("--log {text:?}: {error}")))?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    let private = filter_fn(|line| !can_quote_data(line.target(), *line.level()));
    let set = match args.log_format {
        LogFormat::Json => builder.json().flatten_event(true).finish().with(private).try_init(),
        LogFormat::Text => {
            builder.with_ansi(colour()).fmt_fields(EscapedFields).finish().with(private).try_init()
        }
    };
    set.map_err(|error| Failure::Failed(anyhow::anyhow!("cannot set up logging: {error}")))
}

/// Keeps each entry of a text log on one line, whatever keys it quotes.
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape::line(&text))
    }
}

/// The libraries' lines that no filter turns on, because they have documents' values.
fn can_quote_data(target: &str, level: Level) -> bool {
    match target.split("::").next() {
        // The keys of index rows are made of values.
        Some("sled" | "fjall" | "lsm_tree") => level > Level::INFO,
        // It logs the parameters of statements, and the notices of triggers.
        Some("tokio_postgres") => level > Level::WARN,
        _ => false,
    }
}

/// Colour on a terminal, unless `NO_COLOR` is set (no-color.org).
fn colour() -> bool {
    std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    #[test]
    fn a_cancelled_compaction_logs_no_error() {
        let filter: Targets = super::SERVICE.parse().unwrap();
        assert!(!filter.would_enable("lsm_tree::compaction::worker", &Level::ERROR));
        assert!(filter.would_enable("lsm_tree::tree", &Level::ERROR));
    }
}
