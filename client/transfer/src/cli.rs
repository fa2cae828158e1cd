//! Arguments of `borough import` and `borough export`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use borough_client::{Client, ClientBuilder};
use borough_proto::text::secret::Secret;
use clap::{Args, ValueEnum};

/// The variable in which `borough serve` lists the routers of all machines.
///
/// `BOROUGH_ROUTER` keeps one URL there, for programs such as curl. A name closer to that one would stop a server of release
/// 0.7, which takes it for a typo.
pub const ALL_ROUTERS: &str = "BOROUGH_ALL_ROUTERS";

/// Which routers a command talks to.
#[derive(Debug, Clone, Args)]
pub struct Target {
    /// Router URLs, http:// or https://, separated by commas or repeated. If one fails, the others are used. Without this
    /// flag, BOROUGH_ALL_ROUTERS replaces a BOROUGH_ROUTER that it contains
    #[arg(long, env = "BOROUGH_ROUTER", default_value = "http://127.0.0.1:8080", value_name = "URL,...")]
    #[arg(value_delimiter = ',')]
    pub router: Vec<String>,
    /// Bearer token, if the cluster requires one. Prefer BOROUGH_TOKEN: other users can see command-line
    /// arguments
    #[arg(long, env = "BOROUGH_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    pub token: Option<Secret>,
    /// PEM file of CA certificates for https:// (default: system roots)
    #[arg(long, env = "BOROUGH_CA", value_name = "FILE")]
    pub ca: Option<OsString>,
}

impl Target {
    /// Whether the command line has `--router`, which overrides every variable that names a cluster.
    pub fn has_router_flag() -> bool {
        let is_router = |argument: &str| argument == "--router" || argument.starts_with("--router=");
        std::env::args_os().any(|argument| argument.to_str().is_some_and(is_router))
    }

    /// The URLs of all routers that the command may use.
    pub fn routers(&self) -> Vec<String> {
        let listed = std::env::var(ALL_ROUTERS).ok().filter(|_| !Self::has_router_flag()).unwrap_or_default();
        let all: Vec<&str> = listed.split(',').map(str::trim).filter(|url| !url.is_empty()).collect();
        let mut given: Vec<&str> = self.router.iter().map(|url| url.trim()).collect();
        if given.iter().any(|url| !url.is_empty()) {
            given.retain(|url| !url.is_empty());
        }
        // Otherwise `BOROUGH_ROUTER` has since been set to another cluster, or to a proxy.
        let is_same_cluster = given.iter().all(|url| all.contains(url));
        let urls = if is_same_cluster { all } else { given };
        urls.into_iter().map(str::to_owned).collect()
    }

    /// Starts a client with these routers, token and CA.
    pub fn builder(&self) -> ClientBuilder {
        self.builder_for(self.routers())
    }

    /// As [`Self::builder`], for exactly these `routers`.
    pub fn builder_for(&self, routers: Vec<String>) -> ClientBuilder {
        let mut builder = Client::builder().routers(routers);
        // An empty variable counts as unset.
        if let Some(path) = self.ca.as_ref().filter(|path| !path.is_empty()) {
            builder = builder.ca_file(path);
        }
        match self.token.as_ref().filter(|token| !token.reveal().is_empty()) {
            Some(token) => builder.bearer_token(token.reveal()),
            None => builder,
        }
    }
}

/// Load JSON, CSV or a full export into the cluster
///
/// The format, gzip compression and UTF-16 are detected from the content. A missing collection is created. Rows that
/// cannot be imported are reported and skipped, and the exit code is 1. That includes a row whose key already belongs to
/// a different document or row, unless you pass --replace or --if-absent.
///
/// Progress is saved in FILE.borough-import, so the same command resumes an interrupted import.
#[derive(Debug, Clone, Args)]
#[command(
    override_usage = "borough import [OPTIONS] <COLLECTION> <FILE>\n       borough import [OPTIONS] --all <FILE>",
    after_help = "Example:\n  borough import posts posts.ndjson --id userId --sort id"
)]
pub struct ImportArgs {
    /// Collection to write to (omit it with --all)
    #[arg(value_name = "COLLECTION")]
    first: String,
    /// File to read, or `-` for standard input
    #[arg(value_name = "FILE", required_unless_present = "all", conflicts_with = "all")]
    second: Option<PathBuf>,
    /// Restore every collection in a full export
    #[arg(long)]
    pub all: bool,
    /// Field that holds the id, a string or an integer
    #[arg(long, default_value = "id", value_name = "FIELD", group = "key")]
    pub id: String,
    /// Derive ids from the rows' content, so that a rerun adds no copies. Another LABEL gives other ids
    #[arg(long, value_name = "LABEL", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    #[arg(group = "key", conflicts_with_all = ["sort", "all"])]
    pub generate_ids: Option<String>,
    /// Field that holds the sort key. Keys sort as text ("10" before "9"), so pad numbers with zeros
    #[arg(long, value_name = "FIELD")]
    pub sort: Option<String>,
    /// New name for the rows' own `id` field, with --id or --generate-ids
    #[arg(long, value_name = "NAME", requires = "key")]
    pub rename_id: Option<String>,
    /// Field that holds the expiry time: RFC 3339, Unix seconds or milliseconds, or null for never
    #[arg(long, value_name = "FIELD")]
    pub expires: Option<String>,
    /// Input format [default: detected]
    #[arg(long)]
    pub format: Option<Format>,
    /// CSV column types (text, number, boolean, json), such as age:number,zip:text [default: from the collection, or inferred]
    #[arg(long, value_name = "NAME:TYPE", value_delimiter = ',', value_parser = column)]
    pub columns: Vec<(String, ColumnType)>,
    /// Names of the columns of a CSV file that has no header, such as id,name,zip
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub column_names: Vec<String>,
    /// The CSV file has a header, even if that looks like data. With --column-names, the header is skipped
    #[arg(long)]
    pub header: bool,
    /// CSV value that means null, such as '\N'
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub null: Option<String>,
    /// Decimal mark of CSV numbers, which may then have thousands separators
    #[arg(long, value_name = "MARK")]
    pub decimal: Option<DecimalMark>,
    /// Treat quotes in a table as ordinary text, as in TSV from sqlite3
    #[arg(long)]
    pub no_quotes: bool,
    /// Decode backslash escapes and read \N as null, as in PostgreSQL's COPY text format and in MySQL's output.
    /// --escapes=false keeps backslashes as text
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub escapes: Option<bool>,
    /// Overwrite stored documents. If several rows have the same key, the last one wins
    #[arg(long, conflicts_with = "if_absent")]
    pub replace: bool,
    /// Keep existing documents and write only the missing ones
    #[arg(long)]
    pub if_absent: bool,
    /// From a full export, write only the documents, into collections that exist and keep their options and definitions.
    /// --keep-options=false instead gives an existing collection the export's options
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub keep_options: Option<bool>,
    /// From a full export, enforce references to other collections although the collection gets another name
    #[arg(long, conflicts_with = "no_enforce_references")]
    pub enforce_references: bool,
    /// From a full export, create references to other collections only for `expand`, so that they block no deletion
    #[arg(long, conflicts_with = "all")]
    pub no_enforce_references: bool,
    /// Compare the input with the stored documents and write nothing
    #[arg(long, conflicts_with_all = ["dry_run", "if_absent"])]
    pub verify: bool,
    /// Check the whole input and print its first three documents, without contacting the cluster
    #[arg(long)]
    pub dry_run: bool,
    /// Append every error to this file as NDJSON (only the first 20 are printed)
    #[arg(long, value_name = "FILE")]
    pub errors: Option<PathBuf>,
    /// Documents per request
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=100))]
    pub batch: u16,
    /// Concurrent requests; lower it to reduce the load on the cluster
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub concurrency: u16,
    /// Create a missing collection, with a sort key if --sort is given (the default)
    #[arg(long, overrides_with = "no_create")]
    pub create: bool,
    /// Fail if the collection does not exist
    #[arg(long)]
    pub no_create: bool,
    #[command(flatten)]
    pub target: Target,
}

impl ImportArgs {
    /// `None` with `--all`.
    pub fn collection(&self) -> Option<&str> {
        (!self.all).then_some(&self.first)
    }

    pub(crate) fn has_escapes(&self) -> bool {
        self.escapes == Some(true)
    }

    /// Whether a full export's options and definitions are ignored.
    pub(crate) fn only_documents(&self) -> bool {
        self.keep_options == Some(true)
    }

    pub fn file(&self) -> &Path {
        self.second.as_deref().unwrap_or(Path::new(&self.first))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// One JSON object per line
    #[value(alias = "jsonl")]
    Ndjson,
    /// An array of objects, or objects that span several lines
    Json,
    /// A table separated by commas, semicolons, tabs or |
    Csv,
    /// A table separated by tabs
    Tsv,
    /// One CSV column of JSON objects, as PostgreSQL's COPY writes it
    JsonCsv,
    /// Extended JSON from mongoexport
    Mongodb,
    /// DynamoDB's JSON, with typed values such as `{"S":"text"}`
    Dynamodb,
    /// The output of `borough export --full` or `--all`
    Full,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ColumnType {
    Text,
    Number,
    Boolean,
    Json,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum DecimalMark {
    /// 1,234.5
    #[value(alias = ".")]
    Point,
    /// 1.234,5
    #[value(alias = ",")]
    Comma,
}

fn column(text: &str) -> Result<(String, ColumnType), &'static str> {
    let expected = "expected NAME:TYPE, where TYPE is text, number, boolean or json";
    let (name, kind) = text.rsplit_once(':').ok_or(expected)?;
    Ok((name.trim().to_owned(), ColumnType::from_str(kind.trim(), true).map_err(|_| expected)?))
}

/// Write a collection, or all collections, to standard output
///
/// By default each line is one document, with its key added if the document lacks it. That form omits expiry times,
/// collection options, indexes and references. To keep them use --full or --all, which `borough import` restores
/// exactly. No export contains subscriptions.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough export posts --full > posts.export")]
pub struct ExportArgs {
    /// Collection to export
    #[arg(required_unless_present = "all")]
    pub collection: Option<String>,
    /// Include keys, exact bytes, expiry times, collection options, indexes and references
    #[arg(long, conflicts_with_all = ["id", "sort"])]
    pub full: bool,
    /// Export every collection; implies --full
    #[arg(long, conflicts_with_all = ["collection", "partition", "id", "sort"])]
    pub all: bool,
    /// Export only the items with this id, or the document with this id
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    pub partition: Option<String>,
    /// Field for the id [default: detected]
    #[arg(long, value_name = "FIELD")]
    pub id: Option<String>,
    /// Field for the sort key [default: detected]
    #[arg(long, value_name = "FIELD")]
    pub sort: Option<String>,
    /// Read from any replica, however far behind. This works without a quorum
    #[arg(long)]
    pub stale: bool,
    #[command(flatten)]
    pub target: Target,
}
