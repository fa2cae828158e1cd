//! Options of `borough migrate`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{Secret, Target};

#[derive(Debug, Subcommand)]
pub enum MigrateCommand {
    /// Print a plan of collections, keys and indexes, for you to edit
    ///
    /// Changes nothing. Its comments list what is not carried over and what would fail.
    #[command(after_help = "Example:\n  borough migrate plan --from postgres://app@db/shop > migration.toml")]
    Plan {
        /// The database, as a URL or libpq settings. Put its password in PGPASSWORD or ~/.pgpass
        #[arg(long, value_name = "URL")]
        from: Secret,
        /// The migration's name (default: the database's)
        #[arg(long)]
        name: Option<String>,
        /// Rows of each table to test against Borough's limits
        #[arg(long, default_value_t = 100_000)]
        rows: usize,
    },
    /// Copy, index and verify the tables, and follow their changes
    ///
    /// Runs until the cutover or an abort, and resumes after any interruption.
    #[command(after_help = "Example:\n  borough migrate run migration.toml")]
    Run(MigrationArgs),
    /// Show progress, lag and retained WAL; exit with 0 if it is safe to switch
    #[command(after_help = "Example:\n  borough migrate status migration.toml")]
    Status(MigrationArgs),
    /// Refuse further writes to the tables, and copy their last changes
    ///
    /// Prints the `borough sink` file for the way back.
    #[command(after_help = "Example:\n  borough migrate cutover migration.toml > sinks.toml")]
    Cutover {
        #[command(flatten)]
        migration: MigrationArgs,
        /// Do not compare all rows once more before stopping writes
        #[arg(long)]
        no_verify: bool,
        /// Give up and allow writes again if the last changes take longer than this
        #[arg(long, default_value_t = 10, value_name = "SECONDS")]
        pause_seconds: u64,
    },
    /// Remove the migration's slot, publication and triggers; keep the collections
    #[command(after_help = "Example:\n  borough migrate abort migration.toml")]
    Abort {
        #[command(flatten)]
        migration: MigrationArgs,
        /// After a cutover: first wait for the sink, verify the tables and set their sequences
        #[arg(long)]
        go_back: bool,
        /// After a cutover: allow writes even if the tables are out of date or Borough is unreachable
        #[arg(long, conflicts_with = "go_back")]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub struct MigrationArgs {
    /// The file from `borough migrate plan`
    pub plan: PathBuf,
    #[command(flatten)]
    pub target: Target,
}
