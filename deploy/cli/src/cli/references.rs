//! Options of `borough reference`.

use borough_proto::rest::http_api::OnDelete;
use clap::{Args, Subcommand};

use super::Target;

#[derive(Debug, Subcommand)]
pub enum ReferenceCommand {
    /// Create a reference unless it exists, or change its --on-delete
    ///
    /// With --on-delete, it binds new writes at once, and the command waits until the existing documents have been
    /// checked. If some name a missing target, it names them and fails, and the check ends once you repair them.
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
    /// Accept older orphans, and do not wait for the check. With false, bind no write until the check has passed
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", requires = "on_delete")]
    pub enforce_at_once: Option<bool>,
    /// Wait until the existing documents have passed the check, and show progress (default: unless --enforce-at-once)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub wait: Option<bool>,
    #[command(flatten)]
    pub target: Target,
}

fn on_delete(text: &str) -> Result<OnDelete, &'static str> {
    serde_json::from_value(text.into()).map_err(|_| "expected restrict, cascade or unset")
}
