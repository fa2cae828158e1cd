//! Which rows are finished, saved beside the input so that a later run can skip them.
//!
//! Progress is kept by row number and not by byte offset, which works for every format, compressed or not. A
//! resumed import therefore reads its input again from the start.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::cli::ImportArgs;

/// Bytes at the start of the file that go into its fingerprint.
const HEAD_BYTES: u64 = 64 << 10;

/// A set of row numbers. Rows finish out of order, so it is a complete prefix followed by a bitmap.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct RowSet {
    prefix: u64,
    words: VecDeque<u64>,
}

impl RowSet {
    pub fn contains(&self, row: u64) -> bool {
        let Some(bit) = row.checked_sub(self.prefix) else { return true };
        self.words.get((bit / 64) as usize).is_some_and(|word| word & (1 << (bit % 64)) != 0)
    }

    pub fn insert(&mut self, row: u64) {
        let Some(bit) = row.checked_sub(self.prefix) else { return };
        let index = (bit / 64) as usize;
        self.words.resize(self.words.len().max(index + 1), 0);
        if let Some(word) = self.words.get_mut(index) {
            *word |= 1 << (bit % 64);
        }
        while self.words.pop_front_if(|word| *word == u64::MAX).is_some() {
            self.prefix += 64;
        }
    }
}

/// Totals over all runs of one import.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Progress {
    /// `None` if the import cannot be resumed.
    #[serde(skip)]
    pub path: Option<PathBuf>,
    fingerprint: String,
    pub done: RowSet,
    /// The collections written to.
    pub collections: BTreeSet<String>,
    pub created: u64,
    pub replaced: u64,
    pub kept: u64,
    pub expired: u64,
    pub valid: u64,
    pub missing: u64,
    pub different: u64,
    pub rejected: u64,
}

impl Progress {
    /// What an earlier run with the same file, cluster and options saved, or a fresh start.
    pub fn load(args: &ImportArgs, cluster: &str) -> Result<Self> {
        let fingerprint =
            fingerprint(args, cluster).with_context(|| format!("read {}", args.file().display()))?;
        let path = path_of(args.file());
        let saved = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok());
        let saved = saved.filter(|saved| saved.fingerprint == fingerprint).unwrap_or_default();
        Ok(Self { path: Some(path), fingerprint, ..saved })
    }

    pub fn rows(&self) -> u64 {
        self.created + self.replaced + self.kept + self.expired + self.valid + self.failed()
    }

    pub fn failed(&self) -> u64 {
        self.missing + self.different + self.rejected
    }

    /// Starts over, on disk too: after the next write, nothing would show that the earlier rows are gone.
    pub fn restart(&mut self) -> Result<()> {
        let Self { path, fingerprint, .. } = std::mem::take(self);
        *self = Self { path, fingerprint, ..Self::default() };
        self.remove()
    }

    pub fn save(&self) -> Result<()> {
        let Some(path) = self.path.as_ref().filter(|_| self.rows() > 0) else { return Ok(()) };
        // Renamed into place, so that a kill leaves the old progress or the new.
        let temporary = path.with_added_extension(format!("{}.tmp", std::process::id()));
        std::fs::write(&temporary, serde_json::to_string(self)? + "\n")
            .and_then(|()| std::fs::rename(&temporary, path))
            .with_context(|| format!("write {}", path.display()))
    }

    pub fn remove(&self) -> Result<()> {
        let Some(path) = self.path.as_ref().filter(|path| path.exists()) else { return Ok(()) };
        std::fs::remove_file(path).with_context(|| format!("remove {}", path.display()))
    }
}

pub fn path_of(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".borough-import");
    PathBuf::from(name)
}

/// Covers the file's size, time and beginning, the cluster, and every option that changes what is written.
fn fingerprint(args: &ImportArgs, cluster: &str) -> std::io::Result<String> {
    let file = File::open(args.file())?;
    let metadata = file.metadata()?;
    let mut head = Vec::new();
    file.take(HEAD_BYTES).read_to_end(&mut head)?;
    let ImportArgs { id, sort, rename_id, expires, format, columns, null, no_quotes, if_absent, .. } = args;
    let options = format!(
        "{:?}",
        (
            (args.collection(), id, sort, rename_id, expires, format, columns, null, no_quotes, if_absent),
            (&args.generate_ids, args.decimal, args.escapes, args.replace, &args.column_names, args.header)
        )
    );
    let mut hasher = DefaultHasher::new();
    (metadata.len(), metadata.modified().ok(), head, cluster, options).hash(&mut hasher);
    Ok(format!("{:016x}", hasher.finish()))
}
