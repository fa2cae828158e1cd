//! Options of `borough index` and `borough count`.

use borough_proto::http_api::IndexField;
use clap::{Args, Subcommand};

use super::Target;

#[derive(Debug, Subcommand)]
pub enum IndexCommand {
    /// Create an index unless it exists
    ///
    /// It is built in the background while reads and writes continue. The build is an operation: follow it with
    /// `cluster status`, and control it with `cluster pause`, `resume` and `cancel`. If documents have duplicate
    /// values or the wrong type, it lists them and waits until you repair them.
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
#[command(after_help = "Example:\n  borough index create users byEmail --field email --unique --wait")]
pub struct CreateIndexArgs {
    /// Collection name
    pub collection: String,
    /// Index name: a letter, then letters, digits, _ or -
    pub name: String,
    /// A field such as address.city or price:number; repeat for up to 4. Types: string (default), number, boolean
    #[arg(long, required = true, value_name = "PATH[:TYPE]", value_parser = field)]
    pub field: Vec<IndexField>,
    /// Treat A-Z as a-z in the string fields
    #[arg(long)]
    pub ignore_case: bool,
    /// Reject writes that repeat another document's values
    #[arg(long)]
    pub unique: bool,
    /// What queries and uniqueness span; partition needs a sorted collection
    #[arg(long, default_value = "collection", value_parser = ["collection", "partition"])]
    pub scope: String,
    /// Wait until the index is ready and show progress
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough count products --filter 'tenant=\"acme\"'")]
pub struct CountArgs {
    /// Collection name
    pub collection: String,
    /// Count only matching documents, as in `list`. Needs an index
    #[arg(long)]
    pub filter: Option<String>,
    #[command(flatten)]
    pub target: Target,
}

fn field(text: &str) -> Result<IndexField, String> {
    if text.contains(',') {
        return Err("repeat --field for each field instead of using commas".to_owned());
    }
    match text.rsplit_once(':').unwrap_or((text, "string")) {
        (path, "string") => Ok(IndexField::string(path)),
        (path, "number") => Ok(IndexField::number(path)),
        (path, "boolean") => Ok(IndexField::boolean(path)),
        (_, kind) => Err(format!("unknown type {kind:?}; expected string, number or boolean")),
    }
}
