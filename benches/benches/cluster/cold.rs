//! Reads as if the operating system had no memory to spare for its page cache (Linux).

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use borough::local_cluster::LocalCluster;
use borough_benches::options::Options;
use borough_benches::report::Report;

use crate::on;

/// Evicting only once is not enough: the reads and their read-ahead soon bring the files back.
const EVICT_EVERY: Duration = Duration::from_millis(100);

/// Runs `load` while it evicts the cluster's files, and prints how much the nodes read from the disk.
pub async fn measure(cluster: &LocalCluster, load: Options) -> Result<Report> {
    // Pages that are not written yet cannot be evicted.
    for_each_file(cluster.data_dir(), File::sync_data)?;
    for_each_file(cluster.data_dir(), evict)?;
    let (before, load) = (disk_read_bytes(cluster)?, on(cluster, &Options { warm_up: 0.0, ..load })?);
    let mut measuring = Box::pin(load.measure());
    let report = loop {
        if let Ok(report) = tokio::time::timeout(EVICT_EVERY, &mut measuring).await {
            break report?;
        }
        let dir = cluster.data_dir().to_owned();
        tokio::task::spawn_blocking(move || for_each_file(&dir, evict)).await??;
    };
    let bytes = disk_read_bytes(cluster)?.saturating_sub(before);
    println!("read from the disk: {} bytes for each request", bytes / report.all.requests.max(1));
    Ok(report)
}

fn for_each_file(dir: &Path, action: fn(&File) -> std::io::Result<()>) -> Result<()> {
    // A running node renames and removes files.
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            for_each_file(&path, action)?;
        } else if let Ok(file) = File::open(&path) {
            action(&file).with_context(|| format!("evict {}", path.display()))?;
        }
    }
    Ok(())
}

#[cfg(target_os = "linux")]
fn evict(file: &File) -> std::io::Result<()> {
    use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
    Ok(posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

#[cfg(not(target_os = "linux"))]
fn evict(_file: &File) -> std::io::Result<()> {
    Err(std::io::ErrorKind::Unsupported.into())
}

fn disk_read_bytes(cluster: &LocalCluster) -> Result<u64> {
    let mut sum = 0;
    for node in cluster.nodes.values() {
        let path = format!("/proc/{}/io", node.pid().context("a node has exited")?);
        let text = std::fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
        let bytes = text.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse::<u64>().ok());
        sum += bytes.with_context(|| format!("{path} has no read_bytes"))?;
    }
    Ok(sum)
}
