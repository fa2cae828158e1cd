//! Options of `borough apply`.

use std::path::PathBuf;

use clap::{ArgAction, Args};

use super::Target;

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough apply borough.toml --dry-run")]
pub struct ApplyArgs {
    /// TOML or JSON file, or - for stdin
    #[arg(required_unless_present = "dump")]
    pub file: Option<PathBuf>,
    /// Print the difference and change nothing. Fail if stored documents do not fit a new index or reference
    #[arg(long)]
    pub dry_run: bool,
    /// Delete the indexes, references and subscriptions of the file's collections that the file does not list, except
    /// the subscriptions of a migration, and the rules that a rules table omits. Replace the references that it changes
    #[arg(long)]
    pub prune: bool,
    /// With --prune: fail instead of deleting a subscription that has undelivered events or waiting jobs. Pass
    /// --keep-backlogs=false to discard them
    #[arg(long, requires = "prune", value_name = "BOOL", action = ArgAction::Set, default_value_t = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub keep_backlogs: bool,
    /// Put this before the names of all collections and subscriptions. With --dump, print only those, without it
    #[arg(long, value_name = "PREFIX")]
    pub prefix: Option<String>,
    /// Print the cluster's own definitions as a TOML file
    #[arg(long, conflicts_with_all = ["file", "dry_run", "prune"])]
    pub dump: bool,
    /// With --dump: print JSON
    #[arg(long, conflicts_with = "file")]
    pub json: bool,
    #[command(flatten)]
    pub target: Target,
}
