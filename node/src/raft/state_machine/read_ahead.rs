//! Loads in parallel what the entries in the log will read, so that apply does not wait for the disk once for each key.
//!
//! The loaded values are dropped. Only the caches of the engine and of the operating system keep them, so this needs no
//! memory of its own and cannot change a result (I5). While the data is in memory, it only times a few loads now and then.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::Space as _;
use bytes::Bytes;
use futures::StreamExt as _;
use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{BATCH_BYTES, BATCH_ENTRIES_MAX, ReplicaState};
use crate::base::blocking::{Adaptive, LOAD_THREADS, SLOW_LOAD};
use crate::raft::types::{decode_payload, proposal_message};

/// How many batches are loaded, including the one that is being applied. More would push the first keys out of a small
/// cache before apply reads them.
const BATCHES_AHEAD: usize = 3;
/// While loads are quick, this many are timed in each period, to notice when they become slow.
const PROBE_KEYS: usize = 16;
const PROBE_EVERY: Duration = Duration::from_millis(100);
/// A smaller backlog gains nothing from parallel loads, so a shard with few writes is never probed.
const PROBE_ENTRIES_MIN: u64 = 8;
const PROBE_BYTES_MIN: u64 = 2048;

pub(super) struct ReadAhead {
    /// Times this replica's loads. The node's mean would hide a shard on disk behind a busier one in memory.
    speed: Arc<Adaptive>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The first entry whose keys are not loaded.
    next: u64,
    /// The index and the size of each entry that is loaded and was not applied at the last look.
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
        if progress.is_running
            || defect::has(Defect::IgnoreBacklog)
            || !(self.read_ahead.speed.is_slow() || self.is_probe_due(&progress))
            || !self.has_entry_to_load(&mut progress)
        {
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

    fn is_probe_due(&self, progress: &Progress) -> bool {
        let applied = self.applied();
        progress.started.is_none_or(|started| started.elapsed() >= PROBE_EVERY)
            && (self.log.last().is_some_and(|(_, last)| last >= applied + PROBE_ENTRIES_MIN)
                || self.log.bytes_behind(applied) >= PROBE_BYTES_MIN)
    }

    /// Forgets the applied entries, and returns whether there is both another entry and room to load it.
    fn has_entry_to_load(&self, progress: &mut Progress) -> bool {
        let applied = self.applied();
        progress.next = progress.next.max(applied + 1);
        progress.loaded.retain(|&(index, _)| index > applied);
        // A large entry is a batch of its own.
        let bytes: usize = progress.loaded.iter().map(|&(_, bytes)| bytes.min(BATCH_BYTES)).sum();
        bytes < BATCHES_AHEAD * BATCH_BYTES
            && progress.loaded.len() < BATCHES_AHEAD * BATCH_ENTRIES_MAX
            && !self.stopped.load(Ordering::Relaxed)
            && self.log.last().is_some_and(|(_, last)| last >= progress.next)
    }

    /// Loads the keys of one batch after another, until it is far enough ahead of apply or loads are quick again.
    async fn load_pages(self: Arc<Self>, threads: Arc<Adaptive>) {
        loop {
            let state = Arc::clone(&self);
            let keys = crate::base::blocking::run(move || state.next_keys()).await.ok().flatten();
            let load = |key: Bytes| {
                let (generation, speed) = (self.space(), Arc::clone(&self.read_ahead.speed));
                // An error is left for apply to meet.
                threads.run_on_thread(move || drop(speed.inline(|| generation.space.get(&key))))
            };
            let has_keys = keys.is_some();
            let loads = futures::stream::iter(keys.unwrap_or_default()).map(load);
            loads.buffer_unordered(LOAD_THREADS).count().await;
            // Decide under the lock, so that an append in between is not missed.
            let mut progress = self.read_ahead.progress.lock();
            if !has_keys || !self.read_ahead.speed.is_slow() || !self.has_entry_to_load(&mut progress) {
                progress.is_running = false;
                return;
            }
        }
    }

    /// The keys of about one batch of entries, which count as loaded from now on. `None` if no entry can be read, or
    /// loads are quick. Blocks.
    fn next_keys(&self) -> Option<Vec<Bytes>> {
        let (speed, next) = (&self.read_ahead.speed, self.read_ahead.progress.lock().next);
        let records = self.log.read(next..u64::MAX, BATCH_BYTES as u64).ok()?;
        let last = records.last()?.index;
        let mut keys = records.iter().flat_map(|record| match decode_payload(&record.payload) {
            Ok(EntryPayload::Normal(proposal)) => self.machine.keys_read_by(proposal_message(&proposal)),
            Ok(EntryPayload::Blank | EntryPayload::Membership(_)) | Err(_) => Vec::new(),
        });
        // Probe from the end, because apply may have read the first keys already.
        for _ in (0..PROBE_KEYS).take_while(|_| !speed.is_slow()) {
            let key = keys.next_back()?;
            drop(speed.inline(|| self.space().space.get(&key)));
        }
        let keys = speed.is_slow().then(|| keys.collect())?;
        let mut progress = self.read_ahead.progress.lock();
        progress.next = last + 1;
        progress.loaded.extend(records.iter().map(|record| (record.index, record.payload.len())));
        Some(keys)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use borough_node_storage::store::Engine;
    use borough_state::parse_key;
    use borough_state::tests::put;

    use super::*;
    use crate::shard::tests::Alone;
    use crate::shard::tests::hooked::{self, Call};

    #[derive(Debug, Default)]
    struct Reads {
        running: AtomicUsize,
        running_max: AtomicUsize,
    }

    /// An engine that takes milliseconds to read a document.
    fn slow(reads: Arc<Reads>) -> Arc<dyn Engine> {
        hooked::engine(move |call| {
            if matches!(call, Call::Get(key) if parse_key(key).is_some()) {
                let running = reads.running.fetch_add(1, Ordering::Relaxed) + 1;
                reads.running_max.fetch_max(running, Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(5));
                reads.running.fetch_sub(1, Ordering::Relaxed);
            }
            Ok(())
        })
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_documents_of_entries_are_read_in_parallel_on_a_bounded_number_of_threads() {
        let reads = Arc::new(Reads::default());
        let engine = slow(Arc::clone(&reads));
        let alone = Alone::on(engine, Duration::from_millis(1), |_| {}).await;
        let running_max = || reads.running_max.load(Ordering::Relaxed);
        for round in (0..50).take_while(|_| running_max() < LOAD_THREADS / 2) {
            alone.write(1, (0..200).map(|id| put(&format!("{round}-{id}"), "{}")).collect()).await;
        }
        assert!((LOAD_THREADS / 2..=LOAD_THREADS + 1).contains(&running_max()), "{reads:?}");
        alone.end().await;
    }
}
