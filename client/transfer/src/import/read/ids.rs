//! `--generate-ids`: derives a row's id from its content, so that a retry or another run writes the same document.
//!
//! Identical rows are told apart by how many came before. Nothing else about a row's position counts, so correcting,
//! adding or removing one row changes no other id. The derivation must never change: a new version would import an old
//! file a second time.

use std::collections::HashMap;

use sha2::{Digest as _, Sha256};

/// Distinct rows that are counted, in about 70 MB.
pub const ROWS_MAX: usize = 3_500_000;

pub struct Ids {
    label: String,
    /// Occurrences by a prefix of the content's hash. A collision only skips a number.
    seen: HashMap<u64, u64>,
    pub(super) rows_max: usize,
    rows: u64,
}

impl Ids {
    pub fn new(label: &str) -> Self {
        Self { label: label.to_owned(), seen: HashMap::new(), rows_max: ROWS_MAX, rows: 0 }
    }

    /// The id of the next row, a UUID of version 8. `values` are as in the input, so that no option changes them.
    pub fn next<'a>(&mut self, values: impl IntoIterator<Item = &'a [u8]>) -> String {
        let mut content = Sha256::new();
        let mut add = |part: &[u8]| {
            content.update((part.len() as u64).to_be_bytes());
            content.update(part);
        };
        add(self.label.as_bytes());
        values.into_iter().for_each(add);
        let content: [u8; 32] = content.finalize().into();
        let prefix = u64::from_be_bytes(content.first_chunk().copied().unwrap_or_default());
        self.rows += 1;
        let occurrence = if self.is_full() && !self.seen.contains_key(&prefix) {
            // The position also tells identical rows apart. It is negated to differ from any count.
            !self.rows
        } else {
            *self.seen.entry(prefix).and_modify(|count| *count += 1).or_default()
        };
        let hash: [u8; 32] =
            Sha256::new().chain_update(content).chain_update(occurrence.to_be_bytes()).finalize().into();
        uuid::Builder::from_custom_bytes(hash.first_chunk().copied().unwrap_or_default())
            .into_uuid()
            .to_string()
    }

    /// Whether the ids of new rows now depend on their position.
    pub fn is_full(&self) -> bool {
        self.seen.len() >= self.rows_max
    }
}
