//! Options of `borough doctor`, and of `borough cluster events`, `hot` and `queries`.

use std::path::PathBuf;

use clap::Args;

use super::Target;

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough doctor --config /etc/borough/node.toml")]
pub struct DoctorArgs {
    #[command(flatten)]
    pub target: Target,
    /// Also check this machine, for the node with this data directory
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<String>,
    /// Also check this machine, for the node with this configuration file
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Only check /readyz of each --router, which may also be a node's admin port. Needs no token
    #[arg(long, conflicts_with_all = ["data_dir", "config"])]
    pub quick: bool,
    /// With --quick, also succeed if this URL is ready, for an image that runs either a router or a node
    #[arg(long, requires = "quick", value_name = "URL")]
    pub fallback: Option<String>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough cluster hot --json")]
pub struct HotArgs {
    #[command(flatten)]
    pub target: Target,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough cluster queries")]
pub struct QueriesArgs {
    #[command(flatten)]
    pub target: Target,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough cluster events")]
pub struct EventsArgs {
    #[command(flatten)]
    pub target: Target,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}
