//! Finds the stored documents with [hidden keys](hidden_keys), which references accepted below data format 7.

use std::ops::Bound;

use borough_node_storage::store::StoreError;
use borough_proto::data::work::Work;
use borough_proto::wire::{IndexInfo, IndexProgress};
use borough_query::index::reference::hidden_keys;
use borough_query::language::path::Lookup;
use bytes::Bytes;

use crate::documents::record::Record;
use crate::{View, keys};

const STEP_BYTES_MAX: usize = 256 << 10;
const EXAMPLES_MAX: usize = 10;

pub(super) fn hides_keys(info: &IndexInfo, record: &Record) -> bool {
    !hidden_keys(info, &Lookup::new(&record.body, &Work::unlimited())).is_empty()
}

/// One pass over a reference's documents in a shard. It changes nothing.
#[derive(Debug, Default)]
pub struct HiddenSearch {
    /// The documents with hidden keys that were found so far, counted as violations.
    pub found: IndexProgress,
    pub is_done: bool,
    after: Option<Bytes>,
}

impl HiddenSearch {
    /// Reads the next documents.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn step<V: View + ?Sized>(
        mut self,
        view: &V,
        info: &IndexInfo,
        now_ms: u64,
    ) -> Result<Self, StoreError> {
        self.found.index = info.id;
        let (first, end) = keys::collection_range(info.collection);
        let mut bytes = 0;
        for entry in view.scan((self.after.take().map_or(first, Bound::Excluded), end), false) {
            let (key, stored) = entry?;
            let record = Record::decode(&stored)?;
            if record.is_visible(now_ms) && hides_keys(info, &record) {
                let (id, sort) = keys::parse_document_key(&key).unwrap_or_default();
                self.found.violations += 1;
                if self.found.bad_values.len() < EXAMPLES_MAX {
                    self.found
                        .bad_values
                        .push(sort.map_or_else(|| id.to_owned(), |sort| format!("{id}/{sort}")));
                }
            }
            bytes += key.len() + stored.len();
            if bytes >= STEP_BYTES_MAX {
                return Ok(Self { after: Some(key), ..self });
            }
        }
        Ok(Self { is_done: true, ..self })
    }
}
