//! Loads a replica's documents into the cache's free room, a few at a time.
//!
//! Like a query, a step keeps apply out while it fills the cache with what it has read (I7). So nothing that was changed,
//! deleted or erased meanwhile is brought back.

use std::ops::Bound;
use std::sync::atomic::Ordering;

use borough_node_storage::store::{Space, StoreError};
use borough_state::Visibility;
use borough_state::index::collection_of;
use bytes::Bytes;

use super::Shard;

const STEP_DOCUMENTS: usize = 512;
const STEP_BYTES: usize = 256 << 10;

/// How far a replica's documents have been read.
#[derive(Debug, Clone, Default)]
pub(crate) struct Pass {
    after: Option<Bytes>,
    bytes: u64,
}

impl Pass {
    fn read(&self, space: &impl Space) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let low = self.after.clone().map_or_else(|| borough_state::collection_range(0).0, Bound::Excluded);
        let (mut documents, mut bytes) = (Vec::new(), 0);
        for document in
            space.scan((low, borough_state::collection_range(u32::MAX).1), false).take(STEP_DOCUMENTS)
        {
            let (key, record) = document?;
            bytes += key.len() + record.len();
            documents.push((key, record));
            if bytes >= STEP_BYTES {
                break;
            }
        }
        Ok(documents)
    }
}

impl Shard {
    /// Takes one step, and returns what is left of `pass`. Blocks.
    ///
    /// # Errors
    /// When the engine cannot be read.
    pub(crate) fn warm(&self, mut pass: Pass, now_ms: u64) -> Result<Option<Pass>, StoreError> {
        let (machine, generation) = (&self.machine, self.group.state.space());
        let exclude_apply = || (machine.rows.read(), machine.writes.load(Ordering::Relaxed));
        let (_, writes_before) = exclude_apply();
        // Apply must not wait for the disk. If it interferes, the second reading finds the pages in memory.
        let mut documents = pass.read(&generation.space)?;
        let (_no_batches, writes) = exclude_apply();
        if writes != writes_before {
            documents = pass.read(&generation.space)?;
        }
        let (indexes, now_ms) = (machine.indexes.load(), now_ms.max(machine.header().time_ms));
        pass.after = documents.last().map(|(key, _)| key.clone());
        for (key, record) in documents {
            pass.bytes += (key.len() + record.len()) as u64;
            let is_open = collection_of(&key).is_some_and(|id| !indexes.closed().contains(id));
            let is_visible = borough_state::decode_document(&key, &record).is_ok_and(|document| {
                borough_state::visibility(document.expires_ms, now_ms) == Visibility::Visible
            });
            if is_open && is_visible {
                machine.cache.warm_between_batches(generation.space.instance(), &key, record);
            }
        }
        // Skipped documents never fill the cache, so they need this bound.
        let goes_on = pass.after.is_some() && pass.bytes < machine.cache.bytes_max();
        Ok(goes_on.then_some(pass))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use borough_state::tests::{close, put, ttl};

    use super::*;
    use crate::shard::tests::Alone;

    /// Empties the cache, warms it and returns the number of its entries.
    fn warmed(shard: &Shard, now_ms: u64) -> u64 {
        let cache = &shard.machine.cache;
        let mut sweep = cache.sweep();
        while sweep.keep_only(&[]) {}
        let mut pass = Some(Pass::default());
        while let Some(rest) = pass {
            pass = shard.warm(rest, now_ms).unwrap();
        }
        cache.entries()
    }

    #[tokio::test(start_paused = true)]
    async fn expired_documents_and_closed_collections_are_not_warmed() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        alone.write(1_000, vec![put("stays", "{}"), ttl(put("expires", "{}"), 50)]).await;
        assert_eq!([1_049, 1_050].map(|now_ms| warmed(&alone.shard, now_ms)), [2, 1]);
        alone.shard.group.propose(crate::raft::proposal(&close(1, 2))).await.unwrap();
        assert_eq!(warmed(&alone.shard, 0), 0);
        assert_eq!((alone.node.cache.hits(), alone.node.cache.misses()), (0, 0));
        alone.end().await;
    }
}
