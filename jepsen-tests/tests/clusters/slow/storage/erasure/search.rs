//! Finds markers in files, in every form in which a node stores text.
//!
//! The log and sled compress nothing, and fjall compresses the blocks of its tables with LZ4. Both engines store only
//! the part of a key that differs from its neighbour's, so a marker differs from all others before its tag begins.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jepsen_tests::cluster::Cluster;
use lsm_tree::CompressionType;
use lsm_tree::table::Block;
use memchr::memmem;

/// The part that all markers share, so that one pass over a file finds them all.
const TAG: &str = "q7zk3vx9wj5ht2";
/// Enough for the tag and the name behind it, in any form.
const WINDOW_BYTES: usize = 64;

/// `name` has only lower-case letters.
pub fn marker(name: &str) -> String {
    format!("{name}-{TAG}-{name}---")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Form {
    Plain,
    /// In an index row, where each byte is one higher.
    Row,
    /// In the id of a claim or a global row, which is the Base64 of that.
    Claim,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Hit {
    pub name: String,
    pub form: Form,
    pub file: PathBuf,
}

impl Form {
    fn decode(self, stored: &[u8]) -> Vec<u8> {
        match self {
            Self::Plain => stored.to_vec(),
            Self::Row => stored.iter().map(|byte| byte.wrapping_sub(1)).collect(),
            Self::Claim => {
                let digits =
                    stored.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte));
                let whole = &stored[..digits.count() / 4 * 4];
                Self::Row.decode(&URL_SAFE_NO_PAD.decode(whole).unwrap_or_default())
            }
        }
    }
}

/// The names and forms of the markers in `bytes`.
pub fn markers_in(bytes: &[u8]) -> BTreeSet<(String, Form)> {
    let row: Vec<u8> = TAG.bytes().map(|byte| byte + 1).collect();
    let mut needles = vec![(Form::Plain, TAG.as_bytes().to_vec()), (Form::Row, row.clone())];
    // Base64 encodes three bytes at a time, and the tag can start at any of them.
    needles.extend(row.windows(12).map(|part| (Form::Claim, URL_SAFE_NO_PAD.encode(part).into_bytes())));
    let mut found = BTreeSet::new();
    for (form, needle) in needles {
        for at in memmem::find_iter(bytes, &needle) {
            let decoded = form.decode(&bytes[at..bytes.len().min(at + WINDOW_BYTES)]);
            let text = String::from_utf8_lossy(&decoded);
            let Some((name, _)) = text.split_once('-').and_then(|(_, rest)| rest.split_once("--")) else {
                continue;
            };
            if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase()) {
                found.insert((name.to_owned(), form));
            }
        }
    }
    found
}

/// The markers in the data directories and the processes' output.
pub fn in_cluster(cluster: &Cluster) -> Result<BTreeSet<Hit>> {
    search(cluster.dir(), cluster.nodes.iter().filter_map(|node| node.pid()))
}

/// Searches the files in `dir`, and those that were deleted from it while these processes still hold them open.
pub fn search(dir: &Path, pids: impl Iterator<Item = u32>) -> Result<BTreeSet<Hit>> {
    let dir = dir.canonicalize()?;
    let mut sources: Vec<_> = files(&dir)?.into_iter().map(|file| (file.clone(), file)).collect();
    for pid in pids {
        for descriptor in fs::read_dir(format!("/proc/{pid}/fd"))? {
            let descriptor = descriptor?.path();
            let Some(file) = unless_gone(fs::read_link(&descriptor))? else { continue };
            if file.starts_with(&dir)
                && file.to_string_lossy().ends_with(" (deleted)")
                && descriptor.is_file()
            {
                sources.push((descriptor, file));
            }
        }
    }
    let mut hits = BTreeSet::new();
    for (source, file) in sources {
        let Some(bytes) = unless_gone(fs::read(source))? else { continue };
        // Only directories from before data format 4 have one.
        let is_journal = file.to_string_lossy().contains(".jnl");
        ensure!(!is_journal, "the search cannot decompress {}", file.display());
        let mut found = markers_in(&bytes);
        for at in memmem::find_iter(&bytes, &lsm_tree::file::MAGIC_BYTES) {
            // This fails for a block that is not compressed.
            if let Ok(block) = Block::from_reader(&mut &bytes[at..], CompressionType::Lz4) {
                found.extend(markers_in(&block.data));
            }
        }
        hits.extend(found.into_iter().map(|(name, form)| Hit { name, form, file: file.clone() }));
    }
    Ok(hits)
}

/// The files in `dir` and below it.
pub fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in unless_gone(fs::read_dir(dir))?.into_iter().flatten() {
        let Some(entry) = unless_gone(entry)? else { break };
        let path = entry.path();
        if path.is_dir() {
            found.extend(files(&path)?);
        } else {
            found.push(path);
        }
    }
    Ok(found)
}

/// Nodes delete files while they are searched.
fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

#[test]
fn a_marker_is_found_in_a_compressed_table_that_is_deleted_but_open() -> Result<()> {
    use lsm_tree::AbstractTree as _;

    let dir = tempfile::tempdir()?;
    let tree = lsm_tree::Config::new(dir.path(), Default::default(), Default::default()).open()?;
    // The second marker's tag becomes a reference to the first one's.
    tree.insert("key", marker("first") + &marker("hidden") + &"x".repeat(100), 0);
    tree.flush_active_memtable(0)?;
    tree.major_compact(u64::MAX, 0)?;
    drop(tree);
    let hidden = ("hidden".to_owned(), Form::Plain);
    let mut held = Vec::new();
    for file in files(dir.path())? {
        if !markers_in(&fs::read(&file)?).contains(&hidden) {
            held.push(fs::File::open(&file)?);
        }
        fs::remove_file(file)?;
    }
    let hits = search(dir.path(), [std::process::id()].into_iter())?;
    ensure!(hits.iter().any(|hit| hit.name == "hidden"), "{hits:?} in {held:?}");
    Ok(())
}
