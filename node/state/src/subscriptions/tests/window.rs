//! What a pull reads, and that it finds the same whatever is kept in memory.

use std::sync::atomic::{AtomicUsize, Ordering};

use borough_node_storage::store::Scan;

use super::*;
use crate::Memory;
use crate::subscriptions::select::select_among;
use crate::tests::apply_next;

/// Counts the records that scans return.
struct Counted<'a> {
    view: &'a MemoryView,
    scanned: AtomicUsize,
}

impl View for Counted<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.view.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        Box::new(self.view.scan(range, reverse).inspect(move |_| {
            self.scanned.fetch_add(1, Ordering::Relaxed);
        }))
    }
}

impl World {
    fn with_backlog(hundreds: u32) -> Self {
        let mut world = Self::new();
        for batch in 0..hundreds {
            world.write((0..100).map(|n| put(&format!("{batch}-{n}"), "{}")).collect());
        }
        world
    }

    /// As the leader does it, with the memory of apply.
    fn peek_at(&mut self, max: u32, now_ms: u64) -> Selection {
        let (queue, locked) = (self.queue(), LockedJobs::default());
        peek(&mut self.shard.memory, &self.shard.view, &queue, &pull(max), now_ms, &locked).unwrap()
    }

    fn give_back(&mut self, leases: &[wire::Lease], delay_ms: Option<u64>) {
        let update = wire::UpdateLeases {
            leases: leases.to_vec(),
            extend_ms: Some(0),
            delay_ms,
            ..Default::default()
        };
        self.run(Task::Update(update));
    }

    fn acknowledge(&mut self, leases: &[wire::Lease]) {
        self.run(Task::Update(wire::UpdateLeases { leases: leases.to_vec(), ..Default::default() }));
    }

    /// Compares a peek with a look at all stored entries. The leader's clock may be ahead of the next log entry.
    pub(super) fn check_window(&mut self, n: u8) {
        let (queue, max, now_ms) = (self.queue(), u32::from(n % 5), self.now_ms + u64::from(n % 7));
        let stored = self.shard.view.scan(queue.range(), false).take(queue.window());
        let entries: Vec<_> = stored.map(|stored| queue.decode_entry(stored.unwrap().1).unwrap()).collect();
        let (expected, _) = select_among(&entries, &queue, &pull(max), now_ms, &LockedJobs::default());
        let found = self.peek_at(max, now_ms);
        assert_eq!(found.first, entries.first().map_or(0, |entry| entry.event));
        assert_eq!((found.ready, found.exhausted), (expected.ready, expected.exhausted));
    }

    /// Peeks, and then pulls one event. Returns its attempt, and how many records both have scanned.
    fn counted_pull(&mut self) -> (u32, usize) {
        let (queue, now_ms, locked) = (self.queue(), self.now_ms, LockedJobs::default());
        self.shard.index += 1;
        let entry = (self.shard.index, wire::Command { stamp_ms: now_ms, ..task(Task::Pull(pull(1))) });
        let counted = Counted { view: &self.shard.view, scanned: AtomicUsize::new(0) };
        let memory = &mut self.shard.memory;
        peek(memory, &counted, &queue, &pull(1), now_ms, &locked).unwrap();
        let mut replies = apply_next(&counted, &|batch| counted.view.write(batch), memory, &[entry]);
        let outcome = replies.remove(0).units.remove(0).leases.unwrap();
        (outcome.leases[0].attempt, counted.scanned.load(Ordering::Relaxed))
    }
}

#[test]
fn a_pull_reads_no_job_that_is_leased_or_waits_for_a_retry() {
    let mut world = World::with_backlog(10);
    let leases = world.run(Task::Pull(pull(900))).leases;
    world.give_back(&leases[..400], None);
    for restarts in [false, true] {
        if restarts {
            world.shard.memory = Memory::default();
            assert!(world.counted_pull().1 > 900);
        }
        let (attempt, scanned) = world.counted_pull();
        assert!(attempt == 1 && scanned < 10, "attempt {attempt} after {scanned} records");
        let queue = world.queue();
        assert_eq!(world.shard.memory.windows().of(&queue).awake().len(), 1);
    }
    let found = world.peek_at(1, world.now_ms);
    assert_eq!((found.leased, found.retry_at_ms), (503, Some(world.now_ms + RETRY_DELAY_MS)));

    world.now_ms += RETRY_DELAY_MS;
    let (attempt, scanned) = world.counted_pull();
    assert!(attempt == 2 && scanned < 10, "attempt {attempt} after {scanned} records");
}

#[test]
fn the_delay_of_a_later_event_neither_hides_an_earlier_one_nor_depends_on_memory() {
    for seeks in [false, true] {
        let mut world = World::new();
        if seeks {
            world.seek(Some(0), false);
        }
        (0..2).for_each(|_| world.write(vec![put("a", "{}")]));
        let leases = world.run(Task::Pull(pull(2))).leases;
        world.give_back(&leases[..1], Some(0));
        world.give_back(&leases[1..], Some(50));
        assert_eq!(world.peek_at(2, world.now_ms).ready.len(), 1);
        let retried = world.run(Task::Pull(pull(2))).leases;
        assert_eq!(retried.len(), 1);
        world.acknowledge(&retried);
        (0..35).for_each(|n| world.check_window(n));
    }
}

#[test]
fn a_new_retry_delay_applies_to_the_jobs_that_already_wait() {
    let mut world = World::with_backlog(1);
    let leases = world.run(Task::Pull(pull(100))).leases;
    world.give_back(&leases, None);
    assert!(world.peek_at(100, world.now_ms).ready.is_empty());
    let info = wire::SubscriptionInfo { revision: ID + 1, retry_delay_ms: 0, ..world.queue().info.clone() };
    world.run(Task::Define(info));
    assert_eq!(world.run(Task::Pull(pull(100))).leases.len(), 100);
}

#[test]
fn a_queue_is_stalled_from_a_pull_that_its_oldest_jobs_block_until_one_of_them_leaves() {
    let mut world = World::with_backlog(10);
    let is_stalled_after_peek = |world: &mut World, max: u32| {
        world.peek_at(max, world.now_ms);
        world.shard.memory.is_stalled(ID)
    };
    let leases = world.run(Task::Pull(pull(1000))).leases;
    assert!(!is_stalled_after_peek(&mut world, 1), "no job is held back");
    world.write(vec![put("a", "{}"), put("b", "{}")]);
    assert!(!is_stalled_after_peek(&mut world, 0), "no worker has asked");
    assert!(is_stalled_after_peek(&mut world, 1));
    assert_eq!(world.queue().held_back(), 2);

    world.give_back(&leases[1..], None);
    world.now_ms += RETRY_DELAY_MS;
    assert!(is_stalled_after_peek(&mut world, 1), "retries let no later job in");
    world.acknowledge(&leases[..1]);
    assert!(!world.shard.memory.is_stalled(ID));
    assert!(!is_stalled_after_peek(&mut world, 1));
}
