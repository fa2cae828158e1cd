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

    /// Counts the duplicates and names the first few.
    pub fn describe(&self, args: &ImportArgs) -> Option<String> {
        let kept = match (args.if_absent, &args.expires) {
            (true, _) => "first",
            (false, Some(_)) => "last unexpired",
            (false, None) => "last",
        };
        (self.count > 0).then(|| {
            format!(
                "{} ({}{}); only the {kept} row with each key is kept",
                counted(self.count, "duplicate key"),
                self.examples.join(", "),
                if self.count > EXAMPLES_MAX as u64 { ", ..." } else { "" },
            )
        })
    }

    /// A note for input with more keys than are remembered.
    pub fn overflow(&self) -> Option<String> {
        (self.seen.len() >= KEYS_MAX).then(|| {
            format!(
                "note: after the first {}, duplicates that are far apart only count as replaced",
                counted(KEYS_MAX as u64, "key")
            )
        })
    }
}

/// How much the input looks like a plain export of a sorted collection that is imported without `--sort`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resemblance {
    None,
    /// Every row fits, and no id repeats.
    OneItemPerId,
    /// Reading stopped at an id's second item.
    RepeatedId,
}

/// Recognises a plain export of a sorted collection: every row has `sort`, in the order of id hash and then sort key.
pub struct SortedExport {
    possible: bool,
    repeated: bool,
    previous: Option<(u64, String)>,
}

impl SortedExport {
    pub fn new(args: &ImportArgs) -> Self {
        let possible = args.sort.is_none() && args.format.is_none() && args.generate_ids.is_none();
        Self { possible, repeated: false, previous: None }
    }

    pub fn resemblance(&self) -> Resemblance {
        if self.repeated {
            Resemblance::RepeatedId
        } else if self.possible && self.previous.is_some() {
            Resemblance::OneItemPerId
        } else {
            Resemblance::None
        }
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
            self.repeated = true;
            bail!(
                "line {line}: id {} repeats with another `sort` value, as in an export of a sorted collection",
                item.key()
            );
        }
        self.previous = current;
        Ok(())
    }
}
