//! Loads in parallel what the entries in the log will read, so that apply does not wait for the disk once for each key.
//!
//! The loaded values are dropped. Only the caches of the engine and of the operating system keep them, so this needs no
//! memory of its own and cannot change a result (I5). While the data is in memory, it only times a few loads now and then.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::ReplicaState;
use crate::blocking::{Adaptive, LOAD_THREADS, SLOW_LOAD};
use crate::raft::types::{decode_payload, proposal_message};
use crate::store::Space as _;

/// No further entry is read while the unapplied ones have this many loaded keys. More would push the first out of a
/// small cache before apply reads them.
const KEYS_AHEAD_MAX: usize = 256;
/// The bytes of the log that are decoded at once, unless one entry has more.
const PAGE_BYTES_MAX: u64 = 64 << 10;
/// While loads are quick, this many are timed in each period, to notice when they become slow.
const PROBE_KEYS: usize = 16;
const PROBE_EVERY: Duration = Duration::from_millis(100);

pub(super) struct ReadAhead {
    /// Times this replica's loads. The node's mean would hide a shard on disk behind a busier one in memory.
    speed: Arc<Adaptive>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The first entry whose keys are not loaded.
    next: u64,
    /// The index and the number of keys of each entry that is loaded and was not applied at the last look.
    loaded: VecDeque<(u64, usize)>,
    is_running: bool,
    started: Option<Instant>,
}

impl Default for ReadAhead {
    fn default() -> Self {
        Self { speed: Adaptive::new(SLOW_LOAD, 0), progress: Mutex::default() }
    }
}

impl ReplicaState {
    /// Starts to read ahead if that is due. Call it after an append, and before each batch is applied.
    pub(in crate::raft) fn read_ahead(self: &Arc<Self>) {
        let Some(threads) = self.machine.load_threads() else { return };
        let mut progress = self.read_ahead.progress.lock();
        let is_due = self.read_ahead.speed.is_slow()
            || progress.started.is_none_or(|started| started.elapsed() >= PROBE_EVERY);
        if progress.is_running || !is_due || self.keys_wanted(&mut progress) == 0 {
            return;
        }
        (progress.is_running, progress.started) = (true, Some(Instant::now()));
        #[expect(
            clippy::disallowed_methods,
            reason = "it ends with the unapplied entries, or with the replica"
        )]
        tokio::spawn(Arc::clone(self).load_pages(Arc::clone(threads)));
    }

    /// Forgets the loaded entries after `last`, which another leader's will replace.
    pub(in crate::raft) fn rewind_read_ahead(&self, last: u64) {
        let mut progress = self.read_ahead.progress.lock();
        progress.next = progress.next.min(last + 1);
        progress.loaded.retain(|&(index, _)| index <= last);
    }

    /// How many more keys may be loaded now. It is 0 if the log has no further entry.
    fn keys_wanted(&self, progress: &mut Progress) -> usize {
        let applied = self.applied();
        progress.next = progress.next.max(applied + 1);
        progress.loaded.retain(|&(index, _)| index > applied);
        if self.stopped.load(Ordering::Relaxed)
            || self.log.last().is_none_or(|(_, last)| last < progress.next)
        {
            return 0;
        }
        KEYS_AHEAD_MAX.saturating_sub(progress.loaded.iter().map(|&(_, keys)| keys).sum())
    }

    async fn load_pages(self: Arc<Self>, threads: Arc<Adaptive>) {
        loop {
            let state = Arc::clone(&self);
            let keys = crate::blocking::run(move || state.next_keys()).await.ok().flatten();
            let load = |key: Bytes| {
                let (generation, speed) = (self.space(), Arc::clone(&self.read_ahead.speed));
                // An error is left for apply to meet.
                threads.run_on_thread(move || drop(speed.inline(|| generation.space.get(&key))))
            };
            let is_readable = keys.is_some();
            let loads = futures::stream::iter(keys.unwrap_or_default()).map(load);
            loads.buffer_unordered(LOAD_THREADS).count().await;
            // Under the lock, so that an append in between is not missed.
            let mut progress = self.read_ahead.progress.lock();
            if !is_readable || !self.read_ahead.speed.is_slow() || self.keys_wanted(&mut progress) == 0 {
                progress.is_running = false;
                return;
            }
        }
    }

    /// The keys of the next entries, which count as loaded from now on. `None` if no entry can be read. Blocks.
    fn next_keys(&self) -> Option<Vec<Bytes>> {
        let (next, wanted) = {
            let mut progress = self.read_ahead.progress.lock();
            let wanted = self.keys_wanted(&mut progress);
            (progress.next, wanted)
        };
        let is_probe = !self.read_ahead.speed.is_slow();
        let wanted = if is_probe { wanted.min(PROBE_KEYS) } else { wanted };
        let records =
            self.log.read(next..u64::MAX, PAGE_BYTES_MAX).ok().filter(|records| !records.is_empty())?;
        let mut keys = Vec::new();
        for record in records {
            if keys.len() >= wanted {
                break;
            }
            let own = match decode_payload(&record.payload) {
                Ok(EntryPayload::Normal(proposal)) => self.machine.keys_read_by(proposal_message(&proposal)),
                Ok(EntryPayload::Blank | EntryPayload::Membership(_)) | Err(_) => Vec::new(),
            };
            if is_probe && keys.len() + own.len() > wanted {
                // The entry does not count as loaded, so that the rest follows if these keys turn out to be slow.
                keys.extend(own);
                keys.truncate(wanted);
                break;
            }
            let mut progress = self.read_ahead.progress.lock();
            progress.next = record.index + 1;
            // An entry without keys counts too, which bounds this list.
            progress.loaded.push_back((record.index, own.len().max(1)));
            keys.extend(own);
        }
        Some(keys)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;
    use crate::shard::tests::Alone;
    use crate::state::parse_key;
    use crate::state::tests::put;
    use crate::store::{Batch, Engine, KeyRange, MemoryEngine, Scan, Space, SpaceId, StoreError};

    #[derive(Debug, Default)]
    struct Reads {
        running: AtomicUsize,
        running_max: AtomicUsize,
    }

    /// An engine, or one of its spaces, that takes milliseconds to read a document.
    #[derive(Debug)]
    struct Slow<T>(T, Arc<Reads>);

    impl Engine for Slow<MemoryEngine> {
        fn open_space(&self, id: SpaceId) -> Result<Arc<dyn Space>, StoreError> {
            Ok(Arc::new(Slow(self.0.open_space(id)?, Arc::clone(&self.1))))
        }

        fn spaces(&self) -> Result<Vec<SpaceId>, StoreError> {
            self.0.spaces()
        }

        fn drop_space(&self, id: SpaceId) -> Result<(), StoreError> {
            self.0.drop_space(id)
        }

        fn disk_bytes(&self) -> Result<u64, StoreError> {
            self.0.disk_bytes()
        }
    }

    impl Space for Slow<Arc<dyn Space>> {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
            if parse_key(key).is_some() {
                let running = self.1.running.fetch_add(1, Ordering::Relaxed) + 1;
                self.1.running_max.fetch_max(running, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(5));
                self.1.running.fetch_sub(1, Ordering::Relaxed);
            }
            self.0.get(key)
        }

        fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
            self.0.scan(range, reverse)
        }

        fn apply(&self, batch: Batch) -> Result<(), StoreError> {
            self.0.apply(batch)
        }

        fn flush(&self) -> Result<(), StoreError> {
            self.0.flush()
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_documents_of_entries_are_read_in_parallel_on_a_bounded_number_of_threads() {
        let reads = Arc::new(Reads::default());
        let engine = Arc::new(Slow(MemoryEngine::new(), Arc::clone(&reads)));
        let alone = Alone::on(engine, Duration::from_millis(1), |_| {}).await;
        let running_max = || reads.running_max.load(Ordering::Relaxed);
        // A probe alone reads no more than its own keys at once, beside apply.
        for round in (0..50).take_while(|_| running_max() <= PROBE_KEYS + 1) {
            alone.write(1, (0..100).map(|id| put(&format!("{round}-{id}"), "{}")).collect()).await;
        }
        assert!((PROBE_KEYS + 2..=LOAD_THREADS + 1).contains(&running_max()), "{reads:?}");
        alone.end().await;
    }
}
