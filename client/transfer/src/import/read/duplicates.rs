//! Notices rows that share a key, without asking the cluster.

use std::collections::HashMap;

use anyhow::{Result, ensure};
use borough_proto::cluster::key::hash_id;
use borough_proto::data::document::{KeyField, inspect};

use crate::cli::ImportArgs;
use crate::import::rows::Item;

/// Keys that are remembered, in about 70 MB.
const KEYS_MAX: usize = 3_500_000;

/// Hashes of each key and its first row, by which a dry run finds the conflicts that the cluster would.
#[derive(Default)]
pub struct Duplicates(HashMap<u64, u64>);

impl Duplicates {
    /// Whether an earlier row has this key and other content.
    pub fn conflicts(&mut self, key: u64, content: u64) -> bool {
        if self.0.len() < KEYS_MAX {
            self.0.entry(key).or_insert(content);
        }
        self.0.get(&key).is_some_and(|&first| first != content)
    }
}

/// Recognises a plain export of a sorted collection: every row has `sort`, in the order of id hash and then sort key.
pub struct SortedExport {
    possible: bool,
    previous: Option<(u64, String)>,
}

impl SortedExport {
    pub fn new(args: &ImportArgs) -> Self {
        let possible = args.sort.is_none()
            && args.format.is_none()
            && args.generate_ids.is_none()
            && !args.replace
            && !args.if_absent;
        Self { possible, previous: None }
    }

    /// Fails at the second item of a partition, usually before a collection without a sort key is created.
    pub fn check(&mut self, line: u64, item: &Item) -> Result<()> {
        if !self.possible {
            return Ok(());
        }
        let current = match inspect(item.text().as_bytes()).map(|inspected| inspected.sort) {
            Ok(KeyField::Text(sort)) => Some((hash_id(&item.id), sort.into_owned())),
            Ok(KeyField::Absent | KeyField::Other(_)) | Err(_) => None,
        };
        self.possible = current > self.previous;
        ensure!(
            !self.possible || current.as_ref().zip(self.previous.as_ref()).is_none_or(|(a, b)| a.0 != b.0),
            "line {line}: id {} repeats with another `sort` value, as in an export of a sorted collection: import it \
             with `--sort sort`, into a new or sorted collection",
            item.key()
        );
        self.previous = current;
        Ok(())
    }
}
