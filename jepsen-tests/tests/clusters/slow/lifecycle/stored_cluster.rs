//! Unpacks the clusters that releases stored, for one test at a time.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Two copies of the stored cluster would find each other at its stored ports, and the nodes of one would exit.
/// The lock is a file's, because CI runs some tests in processes of their own.
pub async fn lock_stored_cluster() -> Result<File> {
    let file = File::create(Path::new(env!("CARGO_TARGET_TMPDIR")).join("stored-cluster.lock"))?;
    tokio::task::spawn_blocking(move || file.lock().map(|()| file)).await?.context("lock the stored cluster")
}

pub fn unpack(release: &str, engine: &str, dir: &Path) -> Result<()> {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("compat/{release}/{engine}.tar.xz"));
    let mut python = Command::new("python3");
    let status = python.args(["-m", "tarfile", "-e"]).arg(archive).arg(dir.join(release)).status()?;
    ensure!(status.success(), "{status}");
    Ok(())
}
