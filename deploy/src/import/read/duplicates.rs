//! Notices rows that would overwrite each other.

use std::collections::HashSet;

use anyhow::{Result, bail};
use borough_proto::document::{KeyField, inspect};
use borough_proto::key::hash_id;

use crate::cli::ImportArgs;
use crate::import::rows::{Item, counted};

/// Key hashes that are remembered, in about 38 MB.
const KEYS_MAX: usize = 3_500_000;
const EXAMPLES_MAX: usize = 5;

#[derive(Default)]
pub struct Duplicates {
    seen: HashSet<u64>,
    count: u64,
    examples: Vec<String>,
}

impl Duplicates {
    /// `repeated` says that the caller has already recognised the key.
    pub fn add(&mut self, key_hash: u64, repeated: bool, line: u64, item: &Item) {
        let seen = if self.seen.len() < KEYS_MAX {
            !self.seen.insert(key_hash)
        } else {
            self.seen.contains(&key_hash)
        };
        if seen || repeated {
            self.count += 1;
            if self.examples.len() < EXAMPLES_MAX {
                self.examples.push(format!("{} on line {line}", item.key()));
            }
        }
    }

    pub fn warnings(&self, args: &ImportArgs) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.count > 0 {
            warnings.push(format!(
                "warning: {} ({}{}); only the {} row with each key is kept. To keep all rows, name a field that tells them apart with --sort",
                counted(self.count, "duplicate key"),
                self.examples.join(", "),
                if self.count > EXAMPLES_MAX as u64 { ", ..." } else { "" },
                if args.if_absent { "first" } else if args.expires.is_some() { "last unexpired" } else { "last" },
            ));
        }
        if self.seen.len() >= KEYS_MAX {
            warnings.push(format!(
                "note: after the first {}, duplicates that are far apart only count as replaced",
                counted(KEYS_MAX as u64, "key")
            ));
        }
        warnings
    }
}

/// Recognises a plain export of a sorted collection: every row has `sort`, in the order of id hash and then sort key.
pub struct SortedExport {
    possible: bool,
    previous: Option<(u64, String)>,
}

impl SortedExport {
    pub fn new(args: &ImportArgs) -> Self {
        Self { possible: args.sort.is_none() && args.format.is_none(), previous: None }
    }

    /// Fails at the first item that would replace another one of its partition.
    pub fn check(&mut self, line: u64, item: &Item) -> Result<()> {
        if !self.possible {
            return Ok(());
        }
        let current = match inspect(item.text().as_bytes()).map(|inspected| inspected.sort) {
            Ok(KeyField::Text(sort)) => Some((hash_id(&item.id), sort.into_owned())),
            Ok(KeyField::Absent | KeyField::Other(_)) | Err(_) => None,
        };
        self.possible = current > self.previous;
        if self.possible && current.as_ref().zip(self.previous.as_ref()).is_some_and(|(a, b)| a.0 == b.0) {
            bail!(
                "line {line}: id {} repeats with another `sort` value, as in an export of a sorted collection. \
                 Add `--sort sort` to keep every item, or set --format to keep only the last row of each id",
                item.key()
            );
        }
        self.previous = current;
        Ok(())
    }
}
