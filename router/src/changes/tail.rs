//! Reads the newest changes of a shard once, for all watchers of this router. A tail never waits for a watcher.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use borough_net::exchange::changes::{ChangePage, ChangeQuery, ChangesError};
use borough_net::exchange::{ForwardError, Forwarder};
use borough_proto::data::positions::{HashRange, Positions};
use borough_proto::wire::{ChangeFilter, ChangeKind, ChangeRecord};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

mod listener;

pub use listener::Listener;
use listener::SharedTail;

/// Shared equally among the tails. Each also keeps its latest page.
const BUFFERED_BYTES_MAX: usize = 32 << 20;
/// An unused tail is kept for this long, for the next long poll.
const LINGER: Duration = Duration::from_secs(10);
const WAIT: Duration = Duration::from_secs(2);
/// After this long without a response, watchers continue without the shard.
const READ_TIMEOUT: Duration = Duration::from_secs(6);
pub const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A collection, or all of them, within one shard's range.
type Key = (Option<u32>, HashRange);

/// Every record after `from`, up to and including `through`.
pub struct ChangeBuffer {
    pub from: u64,
    pub through: u64,
    pub records: VecDeque<ChangeRecord>,
    /// Collections whose recording began while the tail ran, and at which position.
    pub started: BTreeMap<u32, u64>,
    /// When the latest successful read was sent.
    pub read_at: Instant,
    bytes: usize,
}

#[derive(Default)]
pub struct Tail {
    /// `None` until the first read, and after the tail has lost its position.
    pub buffer: Option<ChangeBuffer>,
    /// Why the latest read failed.
    pub failure: Option<ForwardError>,
}

#[derive(Default)]
pub struct Tails {
    /// Each with the time of its latest use.
    running: Mutex<HashMap<Key, (Arc<SharedTail>, Instant)>>,
    tasks: TaskTracker,
}

impl Tails {
    /// Joins a tail, starting it if necessary. `wake` is notified of whatever concerns `range`.
    pub fn subscribe(
        self: &Arc<Self>,
        key: Key,
        range: HashRange,
        wake: &Arc<Notify>,
        nodes: &Arc<Forwarder>,
        stop: &CancellationToken,
    ) -> Listener {
        let mut running = self.running.lock();
        let (tail, used) = running.entry(key).or_insert_with(|| {
            let tail = Arc::new(SharedTail::default());
            let task = Box::pin(Arc::clone(self).run(key, Arc::clone(nodes), Arc::clone(&tail)));
            self.tasks.spawn(stop.clone().run_until_cancelled_owned(task));
            (tail, Instant::now())
        });
        *used = Instant::now();
        tail.listen(range, wake)
    }

    /// The bytes that a tail may buffer. Removes it and returns `None` if it is no longer used.
    fn budget(&self, key: Key) -> Option<usize> {
        let mut running = self.running.lock();
        let (tail, used) = running.get_mut(&key)?;
        if tail.has_listeners() {
            *used = Instant::now();
        } else if used.elapsed() > LINGER {
            running.remove(&key);
            return None;
        }
        Some(BUFFERED_BYTES_MAX / running.len())
    }

    async fn run(self: Arc<Self>, key: Key, nodes: Arc<Forwarder>, shared: Arc<SharedTail>) {
        while let Some(bytes_max) = self.budget(key) {
            if let Err(error) = extend(&shared, key, &nodes, bytes_max).await {
                match error {
                    ChangesError::Failed(failure) => shared.tail.write().failure = Some(failure),
                    // Watchers are behind the next buffer, and learn the cause from their own reads.
                    ChangesError::Expired { .. } | ChangesError::NotRecorded => shared.restart(None),
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Reads one page.
async fn extend(
    shared: &SharedTail,
    (collection, range): Key,
    nodes: &Forwarder,
    bytes_max: usize,
) -> Result<(), ChangesError> {
    let filter = ChangeFilter { collection, ..ChangeFilter::default() };
    let now = Instant::now();
    let through = shared.tail.read().buffer.as_ref().map(|buffer| buffer.through);
    let Some(through) = through else {
        let from = nodes.change_bounds(range, &filter, now + READ_TIMEOUT).await?.current.lowest(range);
        shared.restart(Some(ChangeBuffer::new(from, now)));
        return Ok(());
    };
    let query = ChangeQuery { filter, wait: WAIT, ..ChangeQuery::default() };
    crate::metrics::change_read("tail");
    let page = nodes.read_changes(range, &Positions::uniform(through), &query, now + READ_TIMEOUT).await?;
    if page.range != range {
        // The shard was split. Watchers move to the tails of its parts.
        return Err(ChangesError::Expired { oldest_ms: 0 });
    }
    shared.append(page, now, bytes_max);
    Ok(())
}

impl ChangeBuffer {
    fn new(from: u64, read_at: Instant) -> Self {
        Self { from, through: from, records: VecDeque::new(), started: BTreeMap::new(), read_at, bytes: 0 }
    }

    fn append(&mut self, page: ChangePage, bytes_max: usize) {
        while self.bytes > bytes_max && !self.records.is_empty() {
            self.drop_oldest(1);
        }
        // The budget falls as more tails start.
        if self.records.capacity() > 4 * self.records.len() {
            self.records.shrink_to_fit();
        }
        for mut record in page.records {
            if record.kind() == ChangeKind::Erasure {
                self.drop_erased(&record.id);
            }
            // A slice would keep the whole receive buffer alive.
            for image in record.after.iter_mut().chain(&mut record.before) {
                *image = Bytes::copy_from_slice(image);
            }
            self.bytes += size(&record);
            self.records.push_back(record);
        }
        self.through = self.through.max(page.position);
        self.started.extend(page.started);
    }

    /// Drops the records that have a document of the erased `id`, which watchers would otherwise still receive. A buffer
    /// must have no gaps, so all older records go too. Watchers that need those read the redacted ones from the shard.
    fn drop_erased(&mut self, id: &str) {
        let has_document =
            |record: &ChangeRecord| record.id == id && (record.after.is_some() || record.before.is_some());
        if let Some(last) = self.records.iter().rposition(has_document) {
            self.drop_oldest(last + 1);
        }
    }

    fn drop_oldest(&mut self, count: usize) {
        for oldest in self.records.drain(..count) {
            self.bytes -= size(&oldest);
            self.from = oldest.position;
        }
    }
}

fn size(record: &ChangeRecord) -> usize {
    size_of::<ChangeRecord>() + prost::Message::encoded_len(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_erasure_takes_the_documents_of_its_id_out_of_a_buffer() {
        let record = |position, id: &str, kind: ChangeKind| ChangeRecord {
            position,
            id: id.to_owned(),
            kind: kind.into(),
            after: (kind == ChangeKind::Created).then(|| Bytes::from_static(b"{}")),
            ..Default::default()
        };
        let records = vec![
            record(1, "a", ChangeKind::Created),
            record(2, "b", ChangeKind::Created),
            record(3, "a", ChangeKind::Deleted),
            record(4, "a", ChangeKind::Erasure),
        ];
        let (mut buffer, started) = (ChangeBuffer::new(0, Instant::now()), BTreeMap::new());
        let page =
            ChangePage { range: HashRange::ALL, records, position: 4, more: false, oldest: 0, started };
        buffer.append(page, usize::MAX);
        assert_eq!((buffer.from, buffer.records.len()), (1, 3));
    }

    #[test]
    fn a_buffer_stays_within_its_budget_and_claims_only_what_it_holds() {
        let mut buffer = ChangeBuffer::new(0, Instant::now());
        for position in 1..=1000 {
            let records =
                vec![ChangeRecord { position, after: Some(vec![0; 1000].into()), ..Default::default() }];
            let started = BTreeMap::new();
            buffer.append(
                ChangePage { range: HashRange::ALL, records, position, more: false, oldest: 0, started },
                10_000,
            );
            assert!(buffer.records.iter().map(|record| record.position).eq(buffer.from + 1..=position));
            assert!((1..=11).contains(&buffer.records.len()));
        }
    }
}
