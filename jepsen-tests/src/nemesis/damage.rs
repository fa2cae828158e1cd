//! Bits that flip in the logs and engines of one or two nodes, running or stopped.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::field::Field;
use super::processes::{self, choose};
use crate::cluster::replicas::{held, lists};
use crate::cluster::{Cluster, Excuse, whole};
use crate::wait::until;

/// How long earlier damage may take to be repaired. Each fault starts from a whole cluster.
const REPAIR_LIMIT: Duration = Duration::from_secs(180);
/// A compaction of fjall that reads a damaged table stops the node, which repairs the engine when it starts.
const EXCUSE: Excuse = Excuse { fault: "bit-flip", told_by: &["Poisoned"] };
/// The start of a JSON object, which in a log is inside the payload of a record.
const DOCUMENT: &[u8] = b"{\"";

/// Where a bit may flip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Engine,
    Log,
    /// Only documents in the log. Damaged headers on two nodes leave no quorum, and need `borough recover`.
    Records,
}

/// Waits until earlier damage is repaired.
pub async fn repaired(field: &Field<'_>) -> anyhow::Result<()> {
    let (shards, replicas) = field.with(|cluster| (cluster.options().shards, cluster.options().replicas));
    let replicas = usize::try_from(replicas)?;
    until(REPAIR_LIMIT, "all shards to be healthy and fully replicated", || async {
        let running = field.running().len();
        let voters = replicas.min(running);
        let status = field.status().await?;
        whole(&status, shards, voters, running)?;
        // Hashing reads all data, and so finds damage that nothing else has read yet.
        let lists = field.with(|cluster| lists(cluster, true)).await?;
        held(&lists, status.shards.iter().map(|shard| shard.id), voters)
    })
    .await
}

/// Flips a bit on one or two of `awake`, each of which may be killed first. Returns those nodes.
pub async fn flip(
    field: &Field<'_>,
    awake: &[usize],
    rng: &mut StdRng,
) -> anyhow::Result<(Vec<usize>, Value)> {
    let count = if awake.len() >= 3 && rng.random_bool(1.0 / 3.0) { 2 } else { 1 };
    let (nodes, mut flips) = (choose(rng, awake, count)?, Vec::new());
    for (place, &at) in nodes.iter().enumerate() {
        let log = if count == 1 { Part::Log } else { Part::Records };
        let part = if rng.random_bool(0.5) { log } else { Part::Engine };
        // Two nodes that stop together may hold the only copies of the last writes.
        let kill = place + 1 == count && rng.random_bool(0.5);
        match field.with(|cluster| flip_on(cluster, at, part, kill, rng)) {
            Ok(flip) => flips.push(flip),
            Err(error) => return launch(field, at).await.and(Err(error)),
        }
    }
    Ok((nodes, json!(flips)))
}

fn flip_on(
    cluster: &mut Cluster,
    at: usize,
    part: Part,
    kill: bool,
    rng: &mut StdRng,
) -> anyhow::Result<Value> {
    let node = cluster.nodes.get_mut(at).context("no such node")?;
    if kill {
        node.kill()?;
    }
    node.excuse(EXCUSE);
    let (path, offset, bit) = flip_below(&node.data_dir, part, rng)?;
    let path = path.strip_prefix(&node.data_dir).unwrap_or(&path).display().to_string();
    Ok(json!({"node": node.name(), "running": !kill, "file": path, "offset": offset, "bit": bit}))
}

/// Starts the killed node, then restarts the others one by one. Some files are only read at a start, and their damage
/// must not add up with that of later faults.
pub async fn restart(field: &Field<'_>, nodes: &[usize]) -> anyhow::Result<()> {
    for &at in nodes.iter().rev() {
        if field.running().contains(&at) {
            repaired(field).await?;
            processes::restart(field, at, None).await?;
        }
        launch(field, at).await?;
    }
    Ok(())
}

/// Flips a random bit of what is in use in the log or the engine: no byte of zeros, of which segments have many.
fn flip_below(data_dir: &Path, part: Part, rng: &mut StdRng) -> anyhow::Result<(PathBuf, u64, u32)> {
    let mut files = Vec::new();
    list(&data_dir.join(if part == Part::Engine { "engine" } else { "log" }), &mut files)
        .context("list the files")?;
    files.sort_unstable();
    files.retain(|path| path.extension().is_none_or(|extension| extension != "spare"));
    while !files.is_empty() {
        let path = files.swap_remove(rng.random_range(0..files.len()));
        // A running node may have deleted the file.
        let Ok(bytes) = std::fs::read(&path) else { continue };
        let fits = |at: &usize| match part {
            Part::Engine | Part::Log => bytes.get(*at).is_some_and(|byte| *byte != 0),
            Part::Records => {
                bytes.get(*at..).and_then(|rest| rest.strip_prefix(DOCUMENT)).is_some_and(starts_with_name)
            }
        };
        let Some(last) = (0..bytes.len()).rfind(fits) else { continue };
        let offset = (rng.random_range(0..=last)..=last).find(fits).unwrap_or(last);
        let byte = bytes.get(offset).context("no byte in use")?;
        let (offset, bit) = (offset as u64, rng.random_range(0..8));
        let file = OpenOptions::new().write(true).open(&path);
        file.and_then(|file| file.write_all_at(&[byte ^ (1 << bit)], offset))
            .with_context(|| format!("flip a bit of {}", path.display()))?;
        return Ok((path, offset, bit));
    }
    anyhow::ensure!(part == Part::Records, "nothing but zeros in {part:?}");
    flip_below(data_dir, Part::Engine, rng)
}

/// Whether a member's name and its colon follow, which tells a document from a header's checksum.
fn starts_with_name(bytes: &[u8]) -> bool {
    let length = bytes.iter().take_while(|byte| byte.is_ascii_alphanumeric()).count();
    bytes.get(length..).is_some_and(|rest| rest.starts_with(b"\":"))
}

fn list(dir: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            list(&entry.path(), files)?;
        } else {
            files.push(entry.path());
        }
    }
    Ok(())
}

/// Starts a node that was killed or that a fault has ended.
///
/// # Errors
/// When it refuses its directory.
pub async fn launch(field: &Field<'_>, at: usize) -> anyhow::Result<()> {
    field.with(|cluster| cluster.nodes.get_mut(at).context("no such node")?.take_excused())?;
    processes::launch(field, at).await
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn one_bit_that_is_in_use_flips() {
        let dir = tempfile::tempdir().unwrap();
        let mut content = vec![0; 200_000];
        content[150_000] = 0b1000;
        for part in ["log", "engine"] {
            std::fs::create_dir(dir.path().join(part)).unwrap();
            std::fs::write(dir.path().join(part).join("1"), &content).unwrap();
            std::fs::write(dir.path().join(part).join("2.spare"), "not this").unwrap();
        }
        let (path, offset, bit) = flip_below(dir.path(), Part::Log, &mut StdRng::seed_from_u64(5)).unwrap();
        assert_eq!(offset, 150_000);
        let flipped = std::fs::read(&path).unwrap();
        assert_eq!(flipped[150_000], 0b1000 ^ (1 << bit));
        let differ = flipped.iter().zip(&content).filter(|(a, b)| a != b).count();
        assert_eq!(differ, 1, "{}", path.display());
        std::fs::write(&path, br#"header{"?header{"key":1}header"#).unwrap();
        assert_eq!(flip_below(dir.path(), Part::Records, &mut StdRng::seed_from_u64(5)).unwrap().1, 15);
    }
}
