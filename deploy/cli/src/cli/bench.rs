//! Options of `borough bench`.

use std::ffi::OsString;
use std::path::PathBuf;

use borough_benches::options::Options;
use clap::Args;
use clap::builder::RangedU64ValueParser;

use super::{Secret, Target};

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
    /// Router URLs, http:// or https://; connections are spread over them
    #[arg(
        long,
        env = "BOROUGH_ROUTER",
        default_value = "http://127.0.0.1:8080",
        value_name = "URL,…",
        value_delimiter = ','
    )]
    pub router: Vec<String>,
    /// Bearer token, if the cluster requires one. Prefer BOROUGH_TOKEN: other users can see command-line
    /// arguments
    #[arg(long, env = "BOROUGH_TOKEN", hide_env_values = true, value_name = "TOKEN")]
    pub token: Option<Secret>,
    /// PEM file of CA certificates for https:// (default: system roots)
    #[arg(long, env = "BOROUGH_CA", value_name = "FILE")]
    pub ca: Option<OsString>,
    /// Client threads; they compete for CPU with servers on this machine
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = RangedU64ValueParser::<usize>::new().range(1..=THREADS_MAX))]
    pub threads: usize,
    /// Print JSON instead of a table
    #[arg(long)]
    pub json: bool,
}

impl BenchArgs {
    /// Each of the routers, as other commands know one.
    pub fn targets(&self) -> impl Iterator<Item = Target> {
        self.router.iter().map(|router| Target {
            router: router.clone(),
            token: self.token.clone(),
            ca: self.ca.clone(),
        })
    }
}
