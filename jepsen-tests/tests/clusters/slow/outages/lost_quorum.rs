//! Getting the data out of a cluster that has lost its quorum for good: stale reads, `borough recover` and revivals.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

mod directories;
mod revival;
mod survivor;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use borough_backup::{Point, Storage, read_documents};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, Options};
use serde_json::Value;

use crate::operations::backups::Shell;

fn options(nodes: usize, replicas: u32, shards: u32, engine: &str) -> Options {
    // Small log segments, because the tests copy and hash whole directories.
    let env = [("BOROUGH_ENGINE", engine), ("BOROUGH_LOG__SEGMENT_BYTES", "1048576")];
    let env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    Options { nodes, replicas, shards, env, ..Options::default() }
}

fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        found.extend(if path.is_dir() { files(&path)? } else { vec![path] });
    }
    Ok(found)
}

fn checksums(dirs: &[&Path]) -> Result<BTreeMap<PathBuf, u64>> {
    let mut checksums = BTreeMap::new();
    for dir in dirs {
        for file in files(dir)? {
            let mut hasher = DefaultHasher::new();
            hasher.write(&std::fs::read(&file)?);
            checksums.insert(file, hasher.finish());
        }
    }
    Ok(checksums)
}

fn command(dirs: &[&Path]) -> String {
    let dirs: Vec<_> = dirs.iter().map(|dir| dir.display().to_string()).collect();
    format!("recover --to @ --data-dir {}", dirs.join(" "))
}

/// A backup that `recover` has written.
struct Recovered {
    backup: PathBuf,
    printed: String,
    report: Value,
    /// By `COLLECTION/ID`.
    documents: BTreeMap<String, Value>,
}

/// Also checks that the directories are unchanged, that nothing is left behind, and that the backup is valid.
async fn recover(cluster: &Cluster, name: &str, dirs: &[&Path], flags: &str) -> Result<Recovered> {
    let (backup, work, before) = (cluster.dir().join(name), tempfile::tempdir()?, checksums(dirs)?);
    let shell = Shell::new(cluster, &backup).with("TMPDIR", work.path().display());
    let printed = shell.ok(&(command(dirs) + flags)).await?;
    check_eq!(checksums(dirs)?, before);
    check_eq!(std::fs::read_dir(work.path())?.count(), 0);
    shell.says("backup verify --from @ --deep", "0 problems").await?;
    let mut documents = BTreeMap::new();
    for ((collection, id, _), record) in read_documents(&Storage::directory(&backup)?, Point::Latest).await? {
        documents.insert(format!("{collection}/{id}"), serde_json::from_slice(&record.body)?);
    }
    let report = serde_json::from_slice(&std::fs::read(backup.join("recovery.json"))?)?;
    Ok(Recovered { backup, printed, report, documents })
}

impl Recovered {
    fn list(&self, member: &str) -> &[Value] {
        self.report[member].as_array().map_or(&[], Vec::as_slice)
    }

    fn says(&self, text: &str) -> Result<()> {
        ensure!(self.printed.contains(text), "expected {text:?} in: {}", self.printed);
        Ok(())
    }

    /// Transactions write `ledger/N-a` and `ledger/N-b`. Returns the documents whose partner is missing.
    fn halves(&self) -> Result<BTreeSet<String>> {
        let mut halves = BTreeSet::new();
        for key in self.documents.keys().filter(|key| key.starts_with("ledger/")) {
            let (stem, _) = key.rsplit_once('-').context("a ledger id")?;
            if ["a", "b"].iter().any(|side| !self.documents.contains_key(&format!("{stem}-{side}"))) {
                halves.insert(key.clone());
            }
        }
        Ok(halves)
    }

    /// The documents of the ledger that the report lists in a transaction's `member`.
    fn reported(&self, member: &str) -> BTreeSet<String> {
        let listed = self.list("transactions").iter().filter_map(|found| found[member].as_array()).flatten();
        let ids = listed.filter(|key| key["collection"] == "ledger").filter_map(|key| key["id"].as_str());
        ids.map(|id| format!("ledger/{id}")).collect()
    }
}
