//! Options of `borough bench`.

use std::path::PathBuf;

use borough_benches::options::Options;
use clap::Args;
use clap::builder::RangedU64ValueParser;

use super::Target;

const THREADS_MAX: u64 = 256;

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough bench --seconds 30 --mix get=80,put=20")]
pub struct BenchArgs {
    #[command(flatten)]
    pub load: Options,
    /// Collection to use; created if missing and kept afterwards
    #[arg(long, default_value = "bench", value_name = "NAME", conflicts_with = "requests")]
    pub collection: String,
    /// JSON file of request templates, to benchmark another service
    #[arg(long, value_name = "FILE")]
    pub requests: Option<PathBuf>,
    #[command(flatten)]
    pub target: Target,
    /// Client threads; they compete for CPU with servers on this machine
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = RangedU64ValueParser::<usize>::new().range(1..=THREADS_MAX))]
    pub threads: usize,
    /// Print JSON instead of a table
    #[arg(long)]
    pub json: bool,
}
