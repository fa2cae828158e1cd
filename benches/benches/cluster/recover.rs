//! `borough recover` on the directory of one killed node.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use borough_benches::options::Options;
use borough_launch::local_cluster::LocalCluster;

use crate::import;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[arg(long, default_value_t = 1_000_000)]
    documents: u64,
}

pub async fn run(cluster: &mut LocalCluster, binary: &Path, args: &Args) -> Result<()> {
    import::run(cluster, binary, &Options { keys: args.documents, ..Options::default() }).await?;
    for node in cluster.nodes.values_mut() {
        node.process()?.kill()?;
    }
    let (survivor, dir) = (cluster.nodes.values().next().context("no node")?, cluster.data_dir());
    let mut command = tokio::process::Command::new(binary);
    command.args(["recover", "--data-dir"]).arg(&survivor.data_dir).arg("--to").arg(dir.join("recovered"));
    let start = Instant::now();
    let output = command.arg("--work-dir").arg(dir).kill_on_drop(true).output().await?;
    ensure!(output.status.success(), "recover: {}", String::from_utf8_lossy(&output.stderr));
    let summary = String::from_utf8(output.stdout)?;
    println!("{}: {:.1?}", summary.lines().next().unwrap_or_default(), start.elapsed());
    Ok(())
}
