//! Options of `borough index`, `borough query` and `borough count`.

use borough_proto::rest::http_api::IndexField;
use clap::{Args, Subcommand};

use super::Target;

#[derive(Debug, Subcommand)]
pub enum IndexCommand {
    /// Create an index unless it exists
    ///
    /// It is built in the background while reads and writes continue. For a unique index, the command waits for the
    /// build. If documents have duplicate values or the wrong type, it names them and fails, and the build ends once you
    /// repair them. Follow a build with `cluster status`, and control it with `cluster pause`, `resume` and `cancel`.
    Create(CreateIndexArgs),
    /// List a collection's indexes
    #[command(after_help = "Example:\n  borough index list users")]
    List {
        /// Collection name
        collection: String,
        #[command(flatten)]
        target: Target,
    },
    /// Delete an index. The documents stay
    #[command(after_help = "Example:\n  borough index delete users byEmail")]
    Delete {
        /// Collection name
        collection: String,
        /// Index name
        name: String,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough index create users byEmail --field email --unique")]
pub struct CreateIndexArgs {
    /// Collection name
    pub collection: String,
    /// Index name: a letter, then letters, digits, _ or -
    pub name: String,
    /// A field such as address.city or price:number; repeat for up to 4. Types: string (default), number, boolean, timestamp,
    /// and words for word search.
    /// Append :ignore-case to ignore upper and lower case, :array to index each element, and :desc for an order with mixed directions
    #[arg(long, required = true, value_name = "PATH[:TYPE]", value_parser = field)]
    pub field: Vec<IndexField>,
    /// Ignore upper and lower case in all string fields. For one field, use --field PATH:ignore-case
    #[arg(long)]
    pub ignore_case: bool,
    /// Reject writes that repeat another document's values
    #[arg(long)]
    pub unique: bool,
    /// What queries and uniqueness span; partition needs a sorted collection. With global, a query that fixes the
    /// first field need not ask every shard, but writes cost more
    #[arg(long, default_value = "collection", value_parser = ["collection", "partition", "global"])]
    pub scope: String,
    /// Index only the documents that meet this condition, such as 'deletedAt = null'
    #[arg(long = "where", value_name = "CONDITION")]
    pub condition: Option<String>,
    /// Wait until the index is ready and show progress (default: with --unique)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub wait: Option<bool>,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough count products --filter 'tenant=\"acme\"'")]
pub struct CountArgs {
    /// Collection name
    pub collection: String,
    /// Count only the items with this id
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    pub partition: Option<String>,
    /// Count only matching documents, as in `list`. Needs an index or --partition
    #[arg(long)]
    pub filter: Option<String>,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  borough query products --filter 'tenant IN (\"acme\", \"zeta\") AND sold != true' --order-by price"
)]
pub struct QueryArgs {
    /// Collection name
    pub collection: String,
    /// Query only the items with this id
    #[arg(long, value_name = "ID", allow_hyphen_values = true)]
    pub partition: Option<String>,
    /// Start at this sort key
    #[arg(long, value_name = "SORT", requires = "partition", allow_hyphen_values = true)]
    pub start: Option<String>,
    /// Stop before this sort key
    #[arg(long, value_name = "SORT", requires = "partition", allow_hyphen_values = true)]
    pub end: Option<String>,
    /// Any condition. Without --scan, an index or an id must narrow it
    #[arg(long)]
    pub filter: Option<String>,
    /// Sort by these fields, such as 'score desc, time'
    #[arg(long, value_name = "FIELDS")]
    pub order_by: Option<String>,
    /// Print only these fields, separated by commas
    #[arg(long)]
    pub fields: Option<Vec<String>>,
    /// Also print the targets of these references, such as ticket,author.name
    #[arg(long, value_name = "REFERENCES")]
    pub expand: Vec<String>,
    /// Leave out the first matches
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub skip: u32,
    /// Maximum number of documents (default: all)
    #[arg(long)]
    pub limit: Option<u64>,
    /// Print the number of all matches to standard error
    #[arg(long)]
    pub total_size: bool,
    /// Read the whole collection instead of an index
    #[arg(long)]
    pub scan: bool,
    /// Print each page's index, the rows that it read and whether it sorted or scanned to standard error
    #[arg(long)]
    pub explain: bool,
    #[command(flatten)]
    pub target: Target,
}

fn field(text: &str) -> Result<IndexField, String> {
    // A quoted name can have commas and colons.
    let rest = text.get(borough_query::language::path::extended_len(text)..).unwrap_or_default();
    if rest.contains(',') {
        return Err("repeat --field for each field instead of using commas".to_owned());
    }
    match text.rsplit_once(':').filter(|_| !rest.is_empty()).unwrap_or((text, "string")) {
        (path, "string") => Ok(IndexField::string(path)),
        (path, "number") => Ok(IndexField::number(path)),
        (path, "boolean") => Ok(IndexField::boolean(path)),
        (path, "timestamp") => Ok(IndexField::timestamp(path)),
        (path, "words") => Ok(IndexField::words(path)),
        (rest, "array") => field(rest).map(IndexField::array),
        (rest, "ignore-case") => field(rest).map(IndexField::ignore_case),
        (rest, "desc") => field(rest).map(IndexField::descending),
        (_, kind) => Err(format!(
            "unknown type {kind:?}; expected string, number, boolean, timestamp or words, then ignore-case, array or desc"
        )),
    }
}
