//! Gaps never hide a key, however scans and writes overlap. The state machine's tests count what they save.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use proptest::prelude::*;

use super::*;
use crate::store::tests::{StopOnDrop, batch, id, put, removal, visited};
use crate::store::{Engine, MemoryEngine};

const ALL: KeyRange = (Bound::Unbounded, Bound::Unbounded);

/// A space whose every empty range counts as slow.
#[derive(Debug)]
struct Racing {
    gaps: Gaps,
    space: Arc<dyn Space>,
    /// Each is written right after a scan has taken its snapshot.
    racing: Mutex<Vec<Batch>>,
    /// The number of the next scans that fail.
    failures: AtomicU64,
}

impl Racing {
    fn new() -> Self {
        Self {
            gaps: Gaps { slow: Duration::ZERO, ..Gaps::default() },
            space: MemoryEngine::new().open_space(id(1, 0)).unwrap(),
            racing: Mutex::default(),
            failures: AtomicU64::new(0),
        }
    }

    fn keys(&self, range: KeyRange, reverse: bool, limit: usize) -> Vec<Bytes> {
        self.gaps.scan(self, range, reverse).take(limit).map(|item| item.unwrap().0).collect()
    }

    fn visited_keys(&self, range: KeyRange, reverse: bool, limit: usize) -> Vec<Bytes> {
        let records = visited(limit, |visitor| self.gaps.visit(self, range, reverse, visitor));
        records.into_iter().map(|(key, _)| key).collect()
    }

    fn stored(&self, range: KeyRange, reverse: bool) -> Vec<Bytes> {
        self.space.scan(range, reverse).map(|item| item.unwrap().0).collect()
    }
}

impl Space for Racing {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.space.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        if self.failures.load(Ordering::Relaxed) > 0 {
            self.failures.fetch_sub(1, Ordering::Relaxed);
            let error = StoreError::Dropped { operation: "scan", space: String::new() };
            return Box::new(std::iter::once(Err(error)));
        }
        let snapshot = self.space.scan(range, reverse);
        let racing = self.racing.lock().pop();
        if let Some(batch) = racing {
            self.apply(batch).unwrap();
        }
        snapshot
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        let _writing = self.gaps.begin_write(&batch);
        self.space.apply(batch)
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.space.flush()
    }
}

/// Few keys, many of which are direct neighbours.
fn key() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(prop::sample::select(vec![0_u8, 1, 255]), 0..4).prop_map(Bytes::from)
}

fn changes() -> impl Strategy<Value = Batch> {
    let change = (key(), prop::option::weighted(0.4, Just(Bytes::new())));
    prop::collection::vec(change, 0..6).prop_map(|changes| Batch { changes })
}

fn range() -> impl Strategy<Value = KeyRange> {
    let bound = || {
        prop_oneof![key().prop_map(Bound::Included), key().prop_map(Bound::Excluded), Just(Bound::Unbounded)]
    };
    (bound(), bound())
}

proptest! {
    /// In each round one write is in progress throughout a scan, and others come between its seeks and their results.
    #[test]
    fn gaps_never_hide_a_key(
        rounds in prop::collection::vec(
            (changes(), prop::collection::vec(changes(), 0..3), range(), any::<bool>(), 0..12_usize),
            1..30,
        ),
        visits: bool,
    ) {
        let space = Racing::new();
        for (pending, racing, range, reverse, limit) in rounds {
            let raced: Vec<_> = racing.iter().flat_map(|batch| &batch.changes).map(|it| it.0.clone()).collect();
            let writing = space.gaps.begin_write(&pending);
            *space.racing.lock() = racing;
            let read = if visits && limit > 0 { Racing::visited_keys } else { Racing::keys };
            let (mut found, mut expected) = (read(&space, range.clone(), reverse, limit), space.stored(range, reverse));
            let ended = found.len() < limit;
            found.retain(|key| !raced.contains(key));
            expected.retain(|key| !raced.contains(key));
            prop_assert!(expected.starts_with(&found) && (!ended || found == expected), "{found:?} of {expected:?}");
            space.racing.lock().clear();
            space.space.apply(pending).unwrap();

            let (known, stored) = (space.gaps.known.lock(), space.stored(ALL, false));
            for gap in &known.gaps {
                prop_assert!(!gap.range.is_empty() && within(&gap.range, &stored).is_empty(), "{gap:?} in {stored:?}");
            }
            prop_assert!(known.gaps.is_sorted_by(|one, next| one.range.end < next.range.start));
            prop_assert!(known.seeks.is_empty());
            drop(known);
            drop(writing);
        }
        prop_assert_eq!(space.keys(ALL, false, usize::MAX), space.stored(ALL, false));
        prop_assert_eq!(space.keys(ALL, true, usize::MAX), space.stored(ALL, true));
        let known = space.gaps.known.lock();
        prop_assert!(!known.gaps.is_empty() && known.writes.is_empty());
    }
}

#[test]
fn a_writer_finds_its_key_while_other_threads_scan() {
    let (space, done) = (Racing::new(), AtomicBool::new(false));
    thread::scope(|scope| {
        let _stop = StopOnDrop(&done);
        for reverse in [false, true] {
            let (space, done) = (&space, &done);
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    space.keys(ALL, reverse, usize::MAX);
                }
            });
        }
        for number in 0..2000_u32 {
            let key = Bytes::from(number.to_le_bytes().to_vec());
            space.apply(batch([put(&key, "")])).unwrap();
            assert_eq!(space.keys(ALL, false, 2), std::slice::from_ref(&key));
            space.apply(batch([removal(&key)])).unwrap();
        }
    });
}

#[test]
fn a_visit_finds_the_gaps_in_all_of_its_blocks() {
    for reverse in [false, true] {
        let (space, count) = (Racing::new(), 2 * BLOCK_RECORDS + 5);
        space.apply(batch((0..count).map(|number| put(number.to_be_bytes(), "")))).unwrap();
        for _ in 0..2 {
            assert_eq!(space.visited_keys(ALL, reverse, usize::MAX), space.stored(ALL, reverse));
            assert_eq!(space.gaps.known.lock().gaps.len(), count + 1);
        }
    }
}

#[test]
fn a_failed_scan_ends_and_leaves_no_gap() {
    let space = Racing::new();
    space.apply(batch([put("a", ""), put("z", "")])).unwrap();
    assert!(space.keys((Bound::Included("m".into()), Bound::Excluded("n".into())), false, 1).is_empty());
    space.failures.store(1, Ordering::Relaxed);
    assert!(matches!(space.gaps.scan(&space, ALL, false).collect::<Vec<_>>()[..], [Err(_)]));
    assert_eq!(space.keys(ALL, false, 3), ["a", "z"]);
}

#[test]
fn memory_is_bounded_and_a_gap_in_use_outlasts_costlier_idle_ones() {
    let mut known = Known::default();
    let gap = |number: u32| Edge::before(&number.to_be_bytes())..Edge::after(&number.to_be_bytes());
    let is_skipped = |known: &mut Known, number| {
        known.next_part(&mut Path { range: gap(number), reverse: false }).is_none()
    };
    known.add(gap(0), 2 * SLOW, SLOW);
    known.add(gap(1), 3 * SLOW, SLOW);
    for number in 2..10_000 {
        known.add(gap(number), SLOW, SLOW);
        assert!(is_skipped(&mut known, 0), "after {number}");
    }
    assert!(!is_skipped(&mut known, 1));
    assert!(known.gaps.iter().map(Gap::bytes).sum::<usize>() <= BYTES_MAX);
}
