//! Work must not grow with past deletions. These tests count how often scans pass each tombstone.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use borough_node_storage::store::{Space, VersionedSpace};
use borough_proto::cluster::format;
use borough_proto::data::subscription::TYPES;
use borough_proto::wire::subscription_task::Task;

use super::*;
use crate::index::{Cursor, Index, Indexes, Replaced, Tallies, Watch};
use crate::subscriptions::Queues;
use crate::subscriptions::tests::peek_afresh;
use crate::{Emptied, SweepLimits, document_key, page, sweep_due};

const ROUNDS: u64 = 20;
const PER_ROUND: u64 = 50;
/// The least time that passing a tombstone takes. A busy machine only makes tombstones easier to notice.
const PASS: Duration = Duration::from_micros(50);

/// Like an LSM tree that never compacts.
#[derive(Debug, Default)]
struct Uncompacted {
    entries: Mutex<BTreeMap<Bytes, Option<Bytes>>>,
    passes: Mutex<BTreeMap<Bytes, u64>>,
    scans: AtomicUsize,
    scanned_value_bytes: AtomicUsize,
}

impl Space for Uncompacted {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.entries.lock().get(key).cloned().flatten())
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        self.scans.fetch_add(1, Ordering::Relaxed);
        let mut entries: Vec<_> =
            self.entries.lock().range(range).map(|(key, value)| (key.clone(), value.clone())).collect();
        if !reverse {
            entries.reverse();
        }
        Box::new(std::iter::from_fn(move || {
            let mut passed = 0;
            while let Some((key, _)) = entries.pop_if(|(_, value)| value.is_none()) {
                *self.passes.lock().entry(key).or_default() += 1;
                passed += 1;
            }
            std::thread::sleep(PASS * passed);
            let (key, value) = entries.pop().map(|(key, value)| (key, value.unwrap()))?;
            self.scanned_value_bytes.fetch_add(value.len(), Ordering::Relaxed);
            Some(Ok((key, value)))
        }))
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        self.entries.lock().extend(batch.changes);
        Ok(())
    }

    fn flush(&self) -> Result<(), StoreError> {
        Ok(())
    }
}

struct Replica {
    engine: Arc<Uncompacted>,
    space: VersionedSpace,
    memory: Memory,
    index: u64,
    now_ms: u64,
}

impl Replica {
    fn new() -> Self {
        let engine = Arc::new(Uncompacted::default());
        let space = VersionedSpace::new(Arc::clone(&engine) as Arc<dyn Space>);
        Self { engine, space, memory: Memory::default(), index: 0, now_ms: 1000 }
    }

    fn restart(&mut self) {
        self.space = VersionedSpace::new(Arc::clone(&self.engine) as Arc<dyn Space>);
        self.memory = Memory::default();
        self.engine.passes.lock().clear();
    }

    fn apply(&mut self, command: wire::Command) -> wire::CommandReply {
        self.index += 1;
        let command = wire::Command { stamp_ms: self.now_ms, format: format::V3, ..command };
        let write = |batch| self.space.apply(batch).unwrap();
        apply_next(&self.space, &write, &mut self.memory, &[(self.index, command)]).remove(0)
    }

    fn write(&mut self, ops: impl Iterator<Item = wire::Op>) {
        self.apply(command(0, ops.map(|op| unit(vec![op])).collect()));
    }

    /// Sweeps until nothing is due.
    fn sweep(&mut self, deleted: u32) {
        let limits = SweepLimits {
            expire_max: PER_ROUND as u32,
            keys_retention: Duration::from_millis(1),
            ..SweepLimits::new(u64::MAX)
        };
        let deleted = deleted..deleted + 1;
        while let sweep @ Some(_) = sweep_due(
            &self.space,
            &self.header(),
            self.now_ms,
            limits,
            None,
            false,
            std::slice::from_ref(&deleted),
        )
        .unwrap()
        {
            self.apply(wire::Command { sweep, ..Default::default() });
        }
    }

    fn task(&mut self, task: Task) -> wire::LeaseOutcome {
        let subscription_task = Some(Box::new(wire::SubscriptionTask { subscription: 1, task: Some(task) }));
        *self.apply(wire::Command { subscription_task, ..Default::default() }).units.remove(0).leases.unwrap()
    }

    fn header(&self) -> Header {
        load_header(&self.space).unwrap()
    }

    /// Without gaps, the first tombstones would be passed in every round.
    #[track_caller]
    fn assert_few_passes(&self) {
        let most = self.engine.passes.lock().values().copied().max().unwrap();
        assert!(most <= 4, "a tombstone was passed {most} times");
    }
}

fn numbers(round: u64) -> impl Iterator<Item = String> {
    (round * PER_ROUND..(round + 1) * PER_ROUND).map(|number| format!("{number:05}"))
}

#[test]
fn a_deleted_collection_is_not_read_again_by_later_steps_or_sweeps() {
    let mut replica = Replica::new();
    replica.write((0..ROUNDS).flat_map(numbers).map(|id| put(&id, "{}")));
    for _ in 0..2 {
        (0..ROUNDS).for_each(|_| replica.sweep(1));
        assert_eq!(replica.header().documents, 0);
        replica.assert_few_passes();
        replica.restart();
    }
}

#[test]
fn sweeps_sizes_and_quota_checks_skip_what_has_expired() {
    let mut replica = Replica::new();
    replica.write([wire::Op { collection: 2, ..put("a", "{}") }].into_iter());
    for round in 0..ROUNDS {
        let keyed = |key: String| wire::Unit {
            ops: vec![ttl(put(&key, "{}"), 5)],
            idempotency: Some(wire::Idempotency { key, ..Default::default() }),
            ..Default::default()
        };
        replica.apply(command(0, numbers(round).map(keyed).collect()));
        assert_eq!(replica.header().idempotency_records, PER_ROUND);
        replica.now_ms += 10;
        replica.sweep(3);
        assert_eq!((replica.header().documents, replica.header().idempotency_records), (1, 0));

        let scan = wire::IndexScan { collection: 2, size: true, ..Default::default() };
        let mut size = Cursor::new(scan, replica.now_ms);
        assert!(size.advance(&replica.space, &Indexes::default(), 10).unwrap());
        assert_eq!(size.reply.count, 3);

        let quotas = vec![wire::Quota { collection: 1, max_partition_bytes: Some(1), ..Default::default() }];
        let reply = replica.apply(wire::Command { quotas, ..command(0, vec![unit(vec![put("b", "{}")])]) });
        assert_eq!(statuses(&reply.units[0]), [OpStatus::PartitionFull]);
    }
    replica.assert_few_passes();
}

#[test]
fn sizes_and_counts_subtract_a_long_backlog_that_changes_meanwhile() {
    use wire::index_task::Task::{Backfill, Define};
    const LARGE_BYTES: usize = 500_000;
    let mut replica = Replica::new();
    for task in [Define(Index::counter(1)), Backfill(wire::Backfill { index: 1, ..Default::default() })] {
        let index_task = Some(Box::new(wire::IndexTask { task: Some(task) }));
        replica.apply(wire::Command { index_task, ..Default::default() });
    }
    let large = format!(r#"{{"a":"{}"}}"#, "x".repeat(LARGE_BYTES));
    let small = |name: &str, number: u32| put(&format!("{name}{number}"), "{}");
    replica.write((0..50).map(|number| put(&format!("large{number}"), &large)));
    replica.write((0..200).map(|number| ttl(small("early", number), 1)));
    for first in (0..12_000).step_by(100) {
        let other = |number| wire::Op { collection: 2, ..ttl(small("other", number), 2) };
        replica.write((first..first + 100).flat_map(|number| [small("live", number), other(number)]));
    }
    replica.write((0..50).map(|number| ttl(small("late", number), 3)));
    replica.now_ms += 10;

    let (indexes, now_ms) = (Indexes::load(&replica.space).unwrap(), replica.now_ms);
    let cursor = |collection, size, hashes| {
        Cursor::new(wire::IndexScan { collection, size, hashes, ..Default::default() }, now_ms)
    };
    // The other collection costs less to read than the backlog.
    let mut other = cursor(2, true, None);
    assert!(!other.advance(&replica.space, &indexes, 10).unwrap());
    assert!(other.advance(&replica.space, &indexes, usize::MAX).unwrap());
    assert_eq!(other.reply.count, 0);

    let mut readers = [false, true].map(|size| (cursor(1, size, None), Watch::default()));
    replica.engine.scanned_value_bytes.store(0, Ordering::Relaxed);
    for chunk in 0.. {
        let [is_counted, is_measured] = readers.each_mut().map(|(cursor, watch)| {
            cursor
                .advance_in(&replica.space, &Replaced::default(), watch, &indexes, &Tallies::default(), 10)
                .unwrap()
        });
        assert_eq!(is_counted, is_measured);
        if is_counted {
            break;
        }
        // Documents behind and ahead of the readers are replaced, and the second sweep overtakes them.
        replica.write([small("early", chunk), small("late", chunk)].into_iter());
        let expire_max = if chunk == 1 { 2100 } else { 20 };
        let sweep = Some(wire::Sweep { expire_max, keys_bytes_max: u64::MAX, ..Default::default() });
        replica.apply(wire::Command { sweep, ..Default::default() });
    }
    assert!(replica.engine.scanned_value_bytes.load(Ordering::Relaxed) < LARGE_BYTES);

    let finish = |mut cursor: Cursor| {
        assert!(cursor.advance(&replica.space, &indexes, usize::MAX).unwrap());
        cursor.reply.count
    };
    // A range of hashes has no stored total.
    let all = Some(wire::HashRange { first: 0, last: u64::MAX });
    let scanned = [false, true].map(|size| finish(cursor(1, size, all)));
    assert_eq!(readers.map(|(cursor, _)| cursor.reply.count), scanned);
}

/// Writes wait during a chunk.
#[test]
fn a_size_reads_large_expired_documents_in_several_chunks() {
    let (mut replica, large) = (Replica::new(), format!(r#"{{"a":"{}"}}"#, "x".repeat(500_000)));
    replica.write((0..12).map(|number| ttl(put(&format!("large{number}"), &large), 1)));
    let indexes = Indexes::load(&replica.space).unwrap();
    let scan = wire::IndexScan { collection: 1, size: true, ..Default::default() };
    let (mut cursor, mut watch) = (Cursor::new(scan, replica.now_ms + 10), Watch::default());
    let mut advance = || {
        cursor
            .advance_in(
                &replica.space,
                &Replaced::default(),
                &mut watch,
                &indexes,
                &Tallies::default(),
                usize::MAX,
            )
            .unwrap()
    };
    assert_eq!([advance(), advance()], [false, true]);
    assert_eq!(cursor.reply.count, 0);
}

#[test]
fn listings_and_deletions_of_a_partition_skip_its_earlier_items() {
    let mut replica = Replica::new();
    for round in 0..ROUNDS {
        replica.write(numbers(round).map(|sort| wire::Op { sort: Some(sort), ..put("a", "{}") }));
        for reverse in [false, true] {
            let scan =
                wire::Scan { collection: 1, partition: Some("a".into()), reverse, ..Default::default() };
            assert_eq!(page(&replica.space, &scan, 0).unwrap().items.len() as u64, PER_ROUND);
        }
        let all = wire::DeleteAll { collections: vec![1], ..Default::default() };
        replica.write([op("a", Action::DeleteAll(Box::new(all)))].into_iter());
    }
    replica.assert_few_passes();
}

/// The queue's own lower bound stays at the stuck event.
#[test]
fn pulls_skip_the_acknowledged_events_behind_a_stuck_one() {
    let mut replica = Replica::new();
    let recording = wire::ChangeTask {
        settings: Some(wire::ChangeSettings { version: 1, collections: [(1, 1)].into() }),
        limits: Some(wire::ChangeLimits { bytes_max: u64::MAX, held_bytes_max: u64::MAX, factor: 0 }),
        ..Default::default()
    };
    replica.apply(wire::Command { change_task: Some(Box::new(recording)), ..Default::default() });
    let kinds = TYPES.map(|(_, kind)| kind.into()).into();
    let info = wire::SubscriptionInfo { id: 1, revision: 1, collection: 1, kinds, ..Default::default() };
    replica.task(Task::Define(info));
    let pull = wire::Pull { max: 100, bytes_max: u64::MAX, lease_ms: 1000 };
    replica.write([put("stuck", "{}")].into_iter());
    replica.task(Task::Pull(pull));
    for round in 0..ROUNDS {
        replica.write(numbers(round).map(|id| put(&id, "{}")));
        let leases = replica.task(Task::Pull(pull)).leases;
        assert_eq!(leases.len() as u64, PER_ROUND);
        replica.task(Task::Update(wire::UpdateLeases { leases, ..Default::default() }));
    }
    for _ in 0..2 {
        let queues = Queues::load(&replica.space).unwrap();
        for _ in 0..ROUNDS {
            assert_eq!(
                peek_afresh(&replica.space, queues.get(1).unwrap(), &pull, replica.now_ms).unwrap().leased,
                1
            );
        }
        replica.assert_few_passes();
        replica.restart();
    }
}

/// As in the queue of released claims, whose keys are in hash order.
#[test]
fn keys_that_come_and_go_in_random_order_cost_the_same_in_every_round() {
    let Replica { engine, space, .. } = Replica::new();
    for round in 0..2 * ROUNDS {
        let changes = numbers(round).map(|id| (document_key(1, &id, None), Some(Bytes::new()))).collect();
        space.apply(Batch { changes }).unwrap();
        let changes: Vec<_> = dump(&space).into_iter().map(|(key, _)| (key, None)).collect();
        assert_eq!(changes.len() as u64, PER_ROUND);
        space.apply(Batch { changes }).unwrap();
        assert!(Space::scan(&space, (Bound::Unbounded, Bound::Unbounded), false).next().is_none());
    }
    // Without gaps, 40 for each tombstone.
    let passes: u64 = engine.passes.lock().values().sum();
    assert!(passes <= 5 * 2 * ROUNDS * PER_ROUND, "{passes}");
}

#[test]
fn an_emptied_collection_is_looked_at_again_only_after_a_write_or_a_snapshot() {
    let (mut replica, emptied) = (Replica::new(), Emptied::default());
    let mut deleted: Vec<_> = (1..=100).map(|number| 2 * number..2 * number + 1).collect();
    let look = |replica: &Replica, deleted: &[_]| {
        let found = emptied.first_left(&replica.space, deleted).unwrap();
        (found, replica.engine.scans.swap(0, Ordering::Relaxed))
    };
    let change = |replica: &Replica, collection, record| {
        let changes = vec![(document_key(collection, "a", None), record)];
        replica.space.apply(Batch { changes: changes.clone() }).unwrap();
        emptied.after_batch(&changes);
    };
    assert_eq!(look(&replica, &deleted), (None, 100));
    change(&replica, 201, Some(Bytes::new()));
    assert_eq!(look(&replica, &deleted), (None, 0));

    change(&replica, 50, Some(Bytes::new()));
    deleted[99].end = 202;
    assert_eq!([look(&replica, &deleted), look(&replica, &deleted)], [(Some(50), 1); 2]);
    change(&replica, 50, None);
    assert_eq!(look(&replica, &deleted).0, Some(201));
    change(&replica, 201, None);
    assert_eq!([look(&replica, &deleted), look(&replica, &deleted)], [(None, 1), (None, 0)]);

    replica.engine.entries.lock().insert(document_key(4, "a", None), Some(Bytes::new()));
    replica.restart();
    assert_eq!(look(&replica, &deleted), (Some(4), 2));
}
