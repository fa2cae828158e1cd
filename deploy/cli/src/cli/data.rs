//! Options of the commands that read and write documents and collections.

use borough_proto::limits::TTL_MAX;
use borough_proto::rest::http_api::{Images, format_ttl, parse_ttl};
use borough_proto::text::units;
use borough_query::writes::write::TTL_NONE;
use clap::{Args, Subcommand};

use super::Target;

#[derive(Debug, Subcommand)]
pub enum CollectionCommand {
    /// Create a collection unless it exists
    ///
    /// An existing collection is never changed. The command fails if it differs from the options you give.
    /// To change its options, use `PUT /admin/v1/collections/NAME`.
    Create(CreateArgs),
    /// List collections
    #[command(after_help = "Example:\n  borough collection list")]
    List {
        #[command(flatten)]
        target: Target,
    },
    /// Show a collection's options
    #[command(alias = "show", after_help = "Example:\n  borough collection get posts")]
    Get {
        /// Collection name
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// Start or stop recording a collection's changes
    #[command(after_help = "Example:\n  borough collection changes users after")]
    Changes {
        /// Collection name
        name: String,
        /// Document versions to record with each change: none (keys only), after or both
        #[arg(required_unless_present = "off")]
        images: Option<Images>,
        /// Stop recording. Saved positions in the feed become unusable
        #[arg(long, conflicts_with = "images")]
        off: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Show the size in bytes of a collection or of one partition, and its quota
    #[command(after_help = "Example:\n  borough collection size posts ann")]
    Size {
        /// Collection name
        name: String,
        /// Only the documents with this id
        #[arg(allow_hyphen_values = true)]
        id: Option<String>,
        #[command(flatten)]
        target: Target,
    },
    /// Set or remove a collection's quotas; one that you do not name stays
    #[command(
        after_help = "Example:\n  borough collection quota posts --max-bytes 10GiB --max-partition-bytes off",
        group = clap::ArgGroup::new("quota").args(["max_bytes", "max_partition_bytes"]).required(true).multiple(true)
    )]
    Quota {
        /// Collection name
        name: String,
        #[command(flatten)]
        quotas: QuotaArgs,
        #[command(flatten)]
        target: Target,
    },
    /// Delete a collection and all its documents; asks first on a terminal
    #[command(after_help = "Example:\n  borough collection delete posts")]
    Delete {
        /// Collection name
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Set or remove conditions that written documents must meet; one that you do not name stays
    #[command(
        after_help = "Example:\n  borough collection rules accounts --set 'solvent=balance >= 0'",
        group = clap::ArgGroup::new("rule").args(["set", "remove"]).required(true).multiple(true)
    )]
    Rules {
        /// Collection name
        name: String,
        /// Add or replace a rule. Stored documents are not checked
        #[arg(long, value_name = "RULE=CONDITION", value_parser = rule)]
        set: Vec<(String, String)>,
        /// Remove a rule
        #[arg(long, value_name = "RULE")]
        remove: Vec<String>,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough collection create sessions --default-ttl 1h")]
pub struct CreateArgs {
    /// Collection name: a lowercase letter, then a-z, 0-9, _ or -
    pub name: String,
    /// Store many items per id, ordered by a text sort key
    #[arg(long)]
    pub sort_key: bool,
    /// Time to live for documents written without one: 60 (seconds), 10m, 1h, 7d
    #[arg(long, value_name = "TTL", value_parser = ttl)]
    pub default_ttl: Option<String>,
    /// Require a precondition (If-Match or If-None-Match) on every write
    #[arg(long)]
    pub require_preconditions: bool,
    /// Record changes, with these document versions: none (keys only), after or both
    #[arg(long, value_name = "IMAGES")]
    pub changes: Option<Images>,
    #[command(flatten)]
    pub quotas: QuotaArgs,
    #[command(flatten)]
    pub target: Target,
}

/// Quotas in bytes. 0 stands for `off`.
#[derive(Debug, Clone, Copy, Args)]
pub struct QuotaArgs {
    /// Quota for the whole collection: 5000 (bytes), 10MB, 1GiB, or off
    #[arg(long, value_name = "SIZE", value_parser = quota)]
    pub max_bytes: Option<u64>,
    /// Quota for the documents of each id
    #[arg(long, value_name = "SIZE", value_parser = quota)]
    pub max_partition_bytes: Option<u64>,
}

fn rule(text: &str) -> Result<(String, String), &'static str> {
    // In `balance >= 0`, the name is missing.
    let is_name = |name: &str| !name.contains(['<', '>', '!']);
    let (name, condition) = text
        .split_once('=')
        .filter(|(name, _)| is_name(name))
        .ok_or("expected a name, = and a condition, such as 'solvent=balance >= 0'")?;
    Ok((name.trim().to_owned(), condition.trim().to_owned()))
}

pub(crate) fn quota(text: &str) -> Result<u64, &'static str> {
    if text == "off" {
        return Ok(0);
    }
    let bytes = units::size(text).ok().filter(|&bytes| bytes > 0);
    bytes.ok_or("expected a whole size above 0, such as 5000, 10MB or 1GiB, or off")
}

/// Which document.
#[derive(Debug, Clone, Args)]
pub struct Key {
    /// Collection name
    pub collection: String,
    /// Document id
    #[arg(allow_hyphen_values = true)]
    pub id: String,
    /// Sort key (sorted collections only)
    #[arg(long, allow_hyphen_values = true)]
    pub sort: Option<String>,
}

/// What a write may expect and say.
#[derive(Debug, Clone, Args)]
pub struct WriteArgs {
    /// Write only if the document has this ETag
    #[arg(long, value_name = "ETAG", value_parser = etag)]
    pub if_match: Option<String>,
    /// Idempotency key. A retry with the same key returns the first result
    #[arg(long, value_name = "KEY")]
    pub idempotency_key: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough get posts 1 --sort 2")]
pub struct GetArgs {
    #[command(flatten)]
    pub key: Key,
    /// Also print the targets of these references, such as ticket,author.name. The output is then as in `borough query`
    #[arg(long, value_name = "REFERENCES")]
    pub expand: Vec<String>,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough put users 1 '{\"name\":\"Ada\"}'")]
pub struct PutArgs {
    #[command(flatten)]
    pub key: Key,
    /// A JSON object, `@FILE`, or `-` for stdin
    pub document: String,
    #[command(flatten)]
    pub write: WriteArgs,
    /// Write only if the document does not exist
    #[arg(long, conflicts_with = "if_match")]
    pub if_absent: bool,
    /// Time to live: 60 (seconds), 10m, 1h, 7d or none
    #[arg(long, value_parser = ttl_or_none)]
    pub ttl: Option<String>,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough patch users 1 '{\"name\":null,\"age\":36}'")]
pub struct PatchArgs {
    #[command(flatten)]
    pub key: Key,
    /// A JSON merge patch (RFC 7396), `@FILE`, or `-` for stdin
    pub merge: String,
    #[command(flatten)]
    pub write: WriteArgs,
    /// New time to live: 60 (seconds), 10m, 1h, 7d or none (default: keep the current expiry)
    #[arg(long, value_parser = ttl_or_none)]
    pub ttl: Option<String>,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough update users 1 '{\"add\":{\"logins\":1},\"orCreate\":{}}'")]
pub struct UpdateArgs {
    #[command(flatten)]
    pub key: Key,
    /// A JSON object with merge, set, add, atLeast, atMost, append, addToSet, remove, if or orCreate; `@FILE`; or `-` for stdin
    pub changes: String,
    #[command(flatten)]
    pub write: WriteArgs,
    /// New time to live: 60 (seconds), 10m, 1h, 7d or none (default: keep the current expiry)
    #[arg(long, value_parser = ttl_or_none)]
    pub ttl: Option<String>,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough delete-all 1 --collection posts")]
pub struct DeleteAllArgs {
    /// The id whose documents are deleted
    #[arg(allow_hyphen_values = true)]
    pub id: String,
    /// Delete them in this collection
    #[arg(long, value_name = "NAME", required_unless_present = "all_collections")]
    pub collection: Option<String>,
    /// Delete them in every collection
    #[arg(long, conflicts_with = "collection")]
    pub all_collections: bool,
    /// Also remove their copies from stored responses, change records and backlogs
    #[arg(long)]
    pub erase: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub target: Target,
}

/// Which documents a write by filter changes.
#[derive(Debug, Args)]
pub struct Matches {
    /// Collection name
    pub collection: String,
    /// As in `borough query`
    #[arg(long, required_unless_present_any = ["partition", "scan"])]
    pub filter: Option<String>,
    /// Change only the items with this id
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    pub partition: Option<String>,
    /// Start at this sort key
    #[arg(long, value_name = "SORT", requires = "partition", allow_hyphen_values = true)]
    pub start: Option<String>,
    /// Stop before this sort key
    #[arg(long, value_name = "SORT", requires = "partition", allow_hyphen_values = true)]
    pub end: Option<String>,
    /// Read the whole collection instead of an index
    #[arg(long)]
    pub scan: bool,
    /// Refuse a likely mistake in the filter, such as a field that no document has
    #[arg(long, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(value_name = "BOOL", default_value_t = true, default_missing_value = "true")]
    pub strict: bool,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  borough update-many users --filter 'plan=\"free\"' '{\"add\":{\"credit\":5}}'"
)]
pub struct UpdateManyArgs {
    #[command(flatten)]
    pub matches: Matches,
    /// As in `borough update`, but without if and orCreate
    pub changes: String,
    /// New time to live: 60 (seconds), 10m, 1h, 7d or none (default: keep the current expiry)
    #[arg(long, value_parser = ttl_or_none)]
    pub ttl: Option<String>,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough delete-many posts --filter 'draft=true' --scan")]
pub struct DeleteManyArgs {
    #[command(flatten)]
    pub matches: Matches,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough delete users 1")]
pub struct DeleteArgs {
    #[command(flatten)]
    pub key: Key,
    /// Allow a cascade of any size, which is then not atomic, and print what has changed
    #[arg(long)]
    pub in_steps: bool,
    #[command(flatten)]
    pub write: WriteArgs,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough list posts --partition 1 --reverse --limit 10")]
pub struct ListArgs {
    /// Collection name
    pub collection: String,
    /// List the items with this id, in order (sorted collections only)
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    pub partition: Option<String>,
    /// Start at this sort key
    #[arg(long, value_name = "SORT", requires = "partition", allow_hyphen_values = true)]
    pub start: Option<String>,
    /// Stop before this sort key
    #[arg(long, value_name = "SORT", requires = "partition", allow_hyphen_values = true)]
    pub end: Option<String>,
    /// List in descending order
    #[arg(long, requires = "partition")]
    pub reverse: bool,
    /// A condition as in `query`, such as 'tenant="acme" AND price<20'. Needs an index
    #[arg(long, conflicts_with_all = ["start", "end", "reverse"])]
    pub filter: Option<String>,
    /// Sort by fields, such as 'price desc'
    #[arg(long, value_name = "FIELDS", conflicts_with_all = ["start", "end", "reverse"])]
    pub order_by: Option<String>,
    /// Maximum number of documents (default: all)
    #[arg(long)]
    pub limit: Option<u64>,
    #[command(flatten)]
    pub target: Target,
}

fn ttl_or_none(text: &str) -> Result<String, String> {
    if text == TTL_NONE { Ok(text.to_owned()) } else { ttl(text) }
}

/// Converts `60` or a duration such as `10m` to the API's form, which is in seconds.
pub(crate) fn ttl(text: &str) -> Result<String, String> {
    let text = if text.parse::<f64>().is_ok() { format!("{text}s") } else { text.to_owned() };
    let converted =
        units::duration(&text).map(|duration| format_ttl(u64::try_from(duration.as_millis()).unwrap_or(0)));
    converted.ok().filter(|ttl| parse_ttl(ttl).is_ok()).ok_or_else(|| {
        let days = TTL_MAX.as_secs() / 86_400;
        format!("expected a duration such as 60, 60s, 10m, 1.5h or 7d, above 0 and at most {days}d")
    })
}

/// Quotes are part of an entity tag, and shells take them off: both forms are understood.
fn etag(text: &str) -> Result<String, String> {
    let quoted = if text.starts_with('"') { text.to_owned() } else { format!("\"{text}\"") };
    match borough_proto::data::document::parse_etag(&quoted) {
        Some(_) => Ok(quoted),
        None => Err("expected an ETag such as \"1a2b\"".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ttl_takes_units_and_defaults_to_seconds() {
        for (text, seconds) in [
            ("60", "60s"),
            ("0.5s", "0.500s"),
            ("10m", "600s"),
            ("1.5h", "5400s"),
            ("7d", "604800s"),
            ("1w", "604800s"),
            ("500ms", "0.500s"),
            ("1.5d", "129600s"),
        ] {
            assert_eq!(ttl(text).unwrap(), seconds);
        }
        for text in ["", "0", "-1", "h", "500us", "1M", "36501d", "1766620800000"] {
            assert!(ttl(text).unwrap_err().contains("such as 60"), "{text}");
        }
    }
}
