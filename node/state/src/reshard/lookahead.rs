//! Reads a journal in order, and tells whether a later entry names the same key.
//!
//! The copy can then pass over the earlier entry. That needs no memory between pages, and holds whoever reads the next
//! page, because the cursor has yet to pass the later entry.

use std::collections::{BTreeMap, VecDeque};

use borough_node_storage::store::{Scan, StoreError};
use bytes::Bytes;

/// Each byte of a value that may be saved pays for looking this many bytes ahead, which is about one entry.
const BYTES_PER_VALUE_BYTE: usize = 32;
/// The most bytes of entries that are kept (I8).
const BYTES_MAX: usize = 2 << 20;

pub(super) struct Lookahead<'a> {
    scan: std::iter::Fuse<Scan<'a>>,
    /// The entries that were read ahead, each with the key that it names.
    entries: VecDeque<(Bytes, Bytes)>,
    bytes: usize,
    /// The last of those entries for each key.
    last: BTreeMap<Bytes, Bytes>,
}

impl<'a> Lookahead<'a> {
    pub fn new(scan: Scan<'a>) -> Self {
        Self { scan: scan.fuse(), entries: VecDeque::new(), bytes: 0, last: BTreeMap::new() }
    }

    /// Reads as far ahead as is worthwhile to save the copy of `value_bytes`.
    pub fn extend_for(&mut self, value_bytes: usize) -> Result<(), StoreError> {
        while self.bytes < value_bytes.saturating_mul(BYTES_PER_VALUE_BYTE).min(BYTES_MAX) {
            let Some((entry, key)) = self.scan.next().transpose()? else { break };
            self.bytes += entry.len() + key.len();
            self.last.insert(key.clone(), entry.clone());
            self.entries.push_back((entry, key));
        }
        Ok(())
    }

    /// Whether an entry that was read ahead names `key`.
    pub fn names(&self, key: &[u8]) -> bool {
        self.last.contains_key(key)
    }
}

impl Iterator for Lookahead<'_> {
    type Item = Result<(Bytes, Bytes), StoreError>;

    fn next(&mut self) -> Option<Self::Item> {
        let Some((entry, key)) = self.entries.pop_front() else { return self.scan.next() };
        self.bytes -= entry.len() + key.len();
        if self.last.get(&key) == Some(&entry) {
            self.last.remove(&key);
        }
        Some(Ok((entry, key)))
    }
}
