//! Options of `borough reference`.

use borough_proto::http_api::OnDelete;
use clap::{Args, Subcommand};

use super::Target;

#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum ReferenceCommand {
    /// Create a reference unless it exists, or change its --on-delete
    ///
    /// With --on-delete, it is enforced once the existing documents have been checked. The check is an operation, like
    /// the build of an index. If documents name a missing target, it lists them and waits until you repair them.
    Create(CreateReferenceArgs),
    /// List the references that a collection declares
    #[command(after_help = "Example:\n  borough reference list comments")]
    List {
        /// Collection name
        collection: String,
        #[command(flatten)]
        target: Target,
    },
    /// Delete a reference. The documents stay
    #[command(after_help = "Example:\n  borough reference delete comments ticket")]
    Delete {
        /// Collection name
        collection: String,
        /// Reference name
        name: String,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  borough reference create comments ticket --field ticket --to tickets --on-delete cascade"
)]
#[non_exhaustive]
pub struct CreateReferenceArgs {
    /// Collection name
    pub collection: String,
    /// Reference name: a letter, then letters, digits, _ or -
    pub name: String,
    /// The field that holds a target's id or an array of them; for a sorted target, sort keys under the document's own id.
    /// A path such as `.lines[].product` leads through an array of objects
    #[arg(long, value_name = "PATH")]
    pub field: String,
    /// The target collection
    #[arg(long, value_name = "COLLECTION")]
    pub to: String,
    /// Enforce it, and restrict, cascade or unset when a target is deleted. Needs a sorted target, or --field id
    #[arg(long, value_name = "ACTION", value_parser = on_delete)]
    pub on_delete: Option<OnDelete>,
    /// Enforce it while the existing documents are still being checked
    #[arg(long, requires = "on_delete")]
    pub enforce_at_once: bool,
    /// Wait until the existing documents have passed the check, and show progress
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub target: Target,
}

fn on_delete(text: &str) -> Result<OnDelete, &'static str> {
    serde_json::from_value(text.into()).map_err(|_| "expected restrict, cascade or unset")
}
