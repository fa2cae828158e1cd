//! Spares apply the lookup of a new key that starts with the time. Nearly all of those lookups would find nothing.
//!
//! Each current [`Period`] has a Bloom filter of its records. The filter starts from the stored records, which lie side by
//! side, and gets every record that is stored afterwards. So it is right whatever brought them: the log, a snapshot or a
//! split. It changes no outcome, and replicas need not agree on it.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::ControlFlow;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::StoreError;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::periods::Period;
use crate::{Apply, View, keys};

/// With 20,000 keys a second, a filter of 32 KiB still spares six lookups in seven.
const WORDS: usize = 4096;
/// A period that already has more stored bytes gets no filter, because reading them would hold up apply.
const LOADED_BYTES_MAX: usize = 256 << 10;

struct Filter(Vec<u64>);

impl Filter {
    fn place(key: &[u8]) -> (usize, u64) {
        let hash = xxh3_64(key);
        ((hash >> 32) as usize % WORDS, 1 << (hash % 64))
    }

    fn add(&mut self, key: &[u8]) {
        let (word, bit) = Self::place(key);
        self.0.get_mut(word).into_iter().for_each(|word| *word |= bit);
    }

    fn lacks(&self, key: &[u8]) -> bool {
        let (word, bit) = Self::place(key);
        self.0.get(word).is_some_and(|word| word & bit == 0)
    }
}

/// The filters of the periods near the shard's time, of which there are at most twenty.
#[derive(Default)]
pub(crate) struct RecentKeys(BTreeMap<Period, Option<Filter>>);

impl fmt::Debug for RecentKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl RecentKeys {
    /// Call it for every record that is stored.
    pub(super) fn add(&mut self, period: Period, key: &[u8]) {
        self.0.get_mut(&period).into_iter().flatten().for_each(|filter| filter.add(key));
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Whether it is certain that no record has this key.
    pub(super) fn is_new_key(&mut self, key: &Bytes) -> Result<bool, StoreError> {
        let time_ms = self.header.time_ms;
        // A trial would load a filter for one lookup.
        let period = Period::of(key).filter(|period| period.is_near(time_ms) && !self.batch.is_trial);
        let Some(period) = period else { return Ok(false) };
        if !self.shard.recent_keys.0.contains_key(&period) {
            let filter = self.load_filter(&period.prefix(key))?;
            self.shard.recent_keys.0.retain(|period, _| period.is_near(time_ms));
            self.shard.recent_keys.0.insert(period, filter);
        }
        Ok(matches!(self.shard.recent_keys.0.get(&period), Some(Some(filter)) if filter.lacks(key)))
    }

    fn load_filter(&self, prefix: &[u8]) -> Result<Option<Filter>, StoreError> {
        let (mut filter, mut bytes) = (Filter(vec![0; WORDS]), 0);
        if defect::has(Defect::FilterStartsEmpty) {
            return Ok(Some(filter));
        }
        let visited = self.overlay.visit(keys::prefixed(prefix), &mut |key, value| {
            filter.add(key);
            bytes += key.len() + value.len();
            if bytes > LOADED_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(visited.is_continue().then_some(filter))
    }
}
