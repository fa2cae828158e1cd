//! The suite that every engine must pass, and engine-specific tests.

mod buffer;
pub(crate) mod damage;
mod lost_files;
mod point_in_time;
mod purge;
mod removal;

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use borough_proto::ReplicaId;
use bytes::Bytes;
use tempfile::TempDir;

use super::{
    Batch, BufferedEngine, Engine, KeyRange, MemoryEngine, Sorted, Space, SpaceId, StoreError, Verification,
    Visited, Visitor, open_engine,
};
use crate::config::{EngineKind, FjallSizes};

const CACHE_BYTES: u64 = 64 << 20;
/// Small enough that layers are constantly sealed and written.
const BUFFER_BYTES: u64 = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Memory,
    Disk(EngineKind),
    BufferedMemory,
    BufferedDisk(EngineKind),
}

/// An engine in a directory of its own, which can be closed and opened again.
pub(super) struct Fixture {
    kind: Kind,
    memory: Arc<MemoryEngine>,
    engine: Option<Arc<dyn Engine>>,
    dir: TempDir,
}

impl Fixture {
    pub(super) fn new(kind: Kind) -> Self {
        let mut fixture =
            Self { kind, memory: Arc::default(), engine: None, dir: tempfile::tempdir().unwrap() };
        fixture.open();
        fixture
    }

    fn open(&mut self) {
        let buffered = |engine| Arc::new(BufferedEngine::new(engine, BUFFER_BYTES)) as Arc<dyn Engine>;
        let memory = Arc::clone(&self.memory) as Arc<dyn Engine>;
        self.engine = Some(match self.kind {
            Kind::Memory => memory,
            Kind::Disk(kind) => open(kind, self.dir.path()).unwrap(),
            Kind::BufferedMemory => buffered(memory),
            Kind::BufferedDisk(kind) => buffered(open(kind, self.dir.path()).unwrap()),
        });
    }

    fn reopen(&mut self) {
        self.crash(0);
    }

    /// Reopens the engine without its buffered data. The in-memory engine keeps `kept` of the batches since
    /// the last flush.
    fn crash(&mut self, kept: usize) {
        self.engine = None;
        self.memory.crash(kept);
        self.open();
    }

    fn engine(&self) -> &dyn Engine {
        self.engine.as_deref().unwrap()
    }

    pub(super) fn space(&self) -> Arc<dyn Space> {
        self.engine().open_space(id(1, 0)).unwrap()
    }
}

/// Verifies every replica. Each must have one space.
pub(crate) fn verify_all(engine: &dyn Engine) -> Verification {
    let steps: Vec<_> = engine.spaces().unwrap().iter().map(|id| engine.verify(id.replica)).collect();
    Box::new(steps.into_iter().flatten())
}

/// Tells threads to stop when it is dropped, even by a panic. A scope would otherwise wait for them forever.
pub(crate) struct StopOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn open(kind: EngineKind, dir: &Path) -> Result<Arc<dyn Engine>, StoreError> {
    open_engine(kind, dir, CACHE_BYTES, 4, FjallSizes::STANDARD)
}

pub(crate) fn id(replica: u64, generation: u64) -> SpaceId {
    SpaceId { replica: ReplicaId(replica), generation }
}

pub(super) fn bytes(text: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(text.as_ref())
}

pub(crate) fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> (Bytes, Option<Bytes>) {
    (bytes(key), Some(bytes(value)))
}

pub(super) fn removal(key: impl AsRef<[u8]>) -> (Bytes, Option<Bytes>) {
    (bytes(key), None)
}

pub(crate) fn batch(changes: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) -> Batch {
    Batch { changes: changes.into_iter().collect() }
}

pub(super) fn sorted(records: impl IntoIterator<Item = (Bytes, Option<Bytes>)>) -> Sorted {
    let mut sorted = Sorted::default();
    records.into_iter().for_each(|(key, value)| sorted.push(key, value.unwrap()).unwrap());
    sorted
}

const ALL: KeyRange = (Bound::Unbounded, Bound::Unbounded);

pub(crate) fn content(space: &dyn Space) -> Result<BTreeMap<Bytes, Bytes>, StoreError> {
    space.scan(ALL, false).collect()
}

/// The first records of a visit, which must say whether it was stopped.
pub(crate) fn visited(limit: usize, visit: impl FnOnce(Visitor<'_>) -> Visited) -> Vec<(Bytes, Bytes)> {
    let mut records = Vec::new();
    let flow = visit(&mut |key: &[u8], value: &[u8]| {
        records.push((bytes(key), bytes(value)));
        if records.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    assert_eq!(flow.unwrap().is_break(), records.len() == limit);
    records
}

/// Incompressible, and different for each seed.
pub(crate) fn noise(seed: u64, length: usize) -> Bytes {
    let mut state = seed.wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    let words: Vec<[u8; 8]> = std::iter::repeat_with(next).take(length.div_ceil(8)).collect();
    Bytes::from(words.concat()).slice(..length)
}

macro_rules! suite {
    ($($test:ident),* $(,)?) => {
        mod memory { $(#[test] fn $test() { super::$test(super::Fixture::new(super::Kind::Memory)); })* }
        mod sled {
            use crate::config::EngineKind::Sled;
            $(#[test] fn $test() { super::$test(super::Fixture::new(super::Kind::Disk(Sled))); })*
        }
        mod fjall {
            use crate::config::EngineKind::Fjall;
            $(#[test] fn $test() { super::$test(super::Fixture::new(super::Kind::Disk(Fjall))); })*
        }
        mod buffered_memory {
            $(#[test] fn $test() { super::$test(super::Fixture::new(super::Kind::BufferedMemory)); })*
        }
        mod buffered_sled {
            use crate::config::EngineKind::Sled;
            $(#[test] fn $test() { super::$test(super::Fixture::new(super::Kind::BufferedDisk(Sled))); })*
        }
        mod buffered_fjall {
            use crate::config::EngineKind::Fjall;
            $(#[test] fn $test() { super::$test(super::Fixture::new(super::Kind::BufferedDisk(Fjall))); })*
        }
    };
}

suite![
    batch_is_readable_when_apply_returns,
    later_change_in_a_batch_wins,
    ingested_records_are_ordered_with_batches,
    scan_honours_bounds_and_direction,
    large_values_survive_overwriting_and_reopening,
    large_value_and_small_one_in_a_batch_leave_one,
    flushed_batches_survive_reopening,
    dropped_space_gives_its_bytes_back,
    dropped_space_is_new_when_opened_again,
    nothing_is_left_of_the_last_space,
    opening_twice_gives_one_handle,
    spaces_do_not_see_each_other,
    readers_see_whole_values_while_a_writer_overwrites,
    long_batches_take_effect_at_once_and_whole,
    scan_meets_every_untouched_key_while_others_change,
];

fn batch_is_readable_when_apply_returns(fixture: Fixture) {
    let space = fixture.space();
    assert_eq!(space.get(b"a").unwrap(), None);
    space.apply(batch([put("a", "1"), put("b", "2"), put("", "empty key")])).unwrap();
    space.apply(batch([removal("a"), put("c", "3"), removal("never there")])).unwrap();
    space.apply(batch([put("d", "")])).unwrap();
    space.apply(batch([])).unwrap();
    let expected = BTreeMap::from(
        [("", "empty key"), ("b", "2"), ("c", "3"), ("d", "")].map(|(k, v)| (bytes(k), bytes(v))),
    );
    assert_eq!(content(&*space).unwrap(), expected);
    for (key, value) in expected {
        assert_eq!(space.get(&key).unwrap(), Some(value));
    }
    assert_eq!(space.get(b"a").unwrap(), None);
    space.apply(batch([removal("d")])).unwrap();
    assert_eq!(space.get(b"d").unwrap(), None);
}

fn later_change_in_a_batch_wins(fixture: Fixture) {
    let space = fixture.space();
    space
        .apply(batch([
            put("a", "1"),
            put("a", "2"),
            put("b", "1"),
            removal("b"),
            removal("c"),
            put("c", "3"),
        ]))
        .unwrap();
    assert_eq!(space.get(b"a").unwrap(), Some(bytes("2")));
    assert_eq!(space.get(b"b").unwrap(), None);
    assert_eq!(space.get(b"c").unwrap(), Some(bytes("3")));
}

fn ingested_records_are_ordered_with_batches(mut fixture: Fixture) {
    let space = fixture.space();
    let mut first = sorted([put("", "1"), put("a", "1"), put("b", "1"), put("c", "1")]);
    assert!(first.push(bytes("c"), bytes("again")).is_err() && first.push(bytes("b"), bytes("")).is_err());
    space.ingest(first).unwrap();
    space.apply(batch([put("a", "2"), removal("b"), put("d", "2"), removal("e")])).unwrap();
    space.ingest(sorted([put("d", "3"), put("e", "3")])).unwrap();
    space.ingest(Sorted::default()).unwrap();
    space.flush().unwrap();
    drop(space);
    fixture.reopen();
    let space = fixture.space();
    space.apply(batch([put("e", "4")])).unwrap();
    let expected = [("", "1"), ("a", "2"), ("c", "1"), ("d", "3"), ("e", "4")];
    let expected = BTreeMap::from(expected.map(|(key, value)| (bytes(key), bytes(value))));
    assert_eq!(content(&*space).unwrap(), expected);
    for (key, value) in expected {
        assert_eq!(space.get(&key).unwrap(), Some(value));
    }
}

fn scan_honours_bounds_and_direction(fixture: Fixture) {
    let space = fixture.space();
    // 0xff and prefixes of one another are where key encodings go wrong.
    let keys: Vec<Bytes> =
        [&b""[..], b"\0", b"\0\0", b"a", b"a\0", b"ab", b"b", b"\xfe", b"\xff", b"\xff\xff"]
            .map(bytes)
            .to_vec();
    // A buffer then has keys that are new, replaced and removed.
    space.apply(batch(["\0", "a", "aa", "b", "z"].map(|key| put(key, key)))).unwrap();
    space.apply(batch([put("b", "old")])).unwrap();
    space.flush().unwrap();
    let changed = keys.iter().filter(|key| **key != "a").map(|key| put(key, key));
    space.apply(batch(changed.chain([removal("aa"), removal("z")]))).unwrap();
    let kinds: [fn(Bytes) -> Bound<Bytes>; 3] = [Bound::Included, Bound::Excluded, |_| Bound::Unbounded];
    let probes: Vec<Bytes> = keys.iter().cloned().chain([bytes("aa"), bytes("z")]).collect();
    for (low, high) in probes.iter().flat_map(|low| probes.iter().map(move |high| (low, high))) {
        for (from, to) in kinds.iter().flat_map(|from| kinds.iter().map(move |to| (from, to))) {
            let range = (from(low.clone()), to(high.clone()));
            let above = |key: &Bytes| match &range.0 {
                Bound::Included(low) => key >= low,
                Bound::Excluded(low) => key > low,
                Bound::Unbounded => true,
            };
            let below = |key: &Bytes| match &range.1 {
                Bound::Included(high) => key <= high,
                Bound::Excluded(high) => key < high,
                Bound::Unbounded => true,
            };
            let mut expected: Vec<Bytes> =
                keys.iter().filter(|key| above(key) && below(key)).cloned().collect();
            for reverse in [false, true] {
                let found: Vec<Bytes> =
                    space.scan(range.clone(), reverse).map(|item| item.unwrap().0).collect();
                assert_eq!(found, expected, "{range:?} reverse {reverse}");
                for limit in [2, usize::MAX] {
                    let first: Vec<_> =
                        found.iter().take(limit).map(|key| (key.clone(), key.clone())).collect();
                    let lent = visited(limit, |visitor| space.visit(range.clone(), reverse, visitor));
                    assert_eq!(lent, first, "{range:?} reverse {reverse}");
                }
                expected.reverse();
            }
        }
    }
}

fn large_values_survive_overwriting_and_reopening(mut fixture: Fixture) {
    let lengths = [0, 1, 6 << 10, (6 << 10) + 1, 64 << 10, 1 << 20, 1_258_291];
    let mut space = fixture.space();
    for (step, length) in [1 << 20, 1, 1_258_291, 0, 64 << 10, 12 << 10].into_iter().enumerate() {
        let value = noise(step as u64, length);
        space.apply(batch([put("same", &value)])).unwrap();
        assert_eq!(space.get(b"same").unwrap(), Some(value), "{length} bytes over another length");
    }
    space
        .apply(batch(
            lengths.iter().map(|&length| put(format!("k{length:08}"), noise(length as u64, length))),
        ))
        .unwrap();
    space.flush().unwrap();
    for reopened in [false, true] {
        let found = content(&*space).unwrap();
        assert_eq!(found.len(), lengths.len() + 1, "chunks are not shown");
        for &length in &lengths {
            let expected = noise(length as u64, length);
            assert_eq!(found.get(format!("k{length:08}").as_bytes()), Some(&expected), "reopened {reopened}");
        }
        if !reopened {
            drop(space);
            fixture.reopen();
            space = fixture.space();
        }
    }
    // After reopening, overwriting and removing must still find the chunks.
    space
        .apply(batch(lengths.iter().map(|length| removal(format!("k{length:08}"))).chain([put("same", "x")])))
        .unwrap();
    assert_eq!(content(&*space).unwrap(), BTreeMap::from([(bytes("same"), bytes("x"))]));
}

fn large_value_and_small_one_in_a_batch_leave_one(fixture: Fixture) {
    let space = fixture.space();
    let large = noise(1, 100_000);
    space.apply(batch([put("a", &large), put("a", "small"), put("b", "small"), put("b", &large)])).unwrap();
    assert_eq!(space.get(b"a").unwrap(), Some(bytes("small")));
    assert_eq!(space.get(b"b").unwrap(), Some(large));
}

fn flushed_batches_survive_reopening(mut fixture: Fixture) {
    let mut expected = BTreeMap::new();
    for round in 0..3_u64 {
        let space = fixture.space();
        assert_eq!(content(&*space).unwrap(), expected, "round {round}");
        for step in 0..500_u64 {
            let key = format!("{:04}", (step * 7 + round * 131) % 700);
            let value = noise(round * 1_000 + step, 300);
            space.apply(batch([put(&key, &value), put("applied", step.to_be_bytes())])).unwrap();
            expected.insert(bytes(&key), value);
            expected.insert(bytes("applied"), bytes(step.to_be_bytes()));
        }
        space.flush().unwrap();
        space.flush().unwrap();
        drop(space);
        fixture.reopen();
    }
    assert_eq!(content(&*fixture.space()).unwrap(), expected);
    assert_eq!(fixture.engine().spaces().unwrap(), [id(1, 0)]);
}

fn dropped_space_gives_its_bytes_back(fixture: Fixture) {
    let engine = fixture.engine();
    let (kept, dropped) = (engine.open_space(id(1, 0)).unwrap(), engine.open_space(id(2, 0)).unwrap());
    kept.apply(batch([put("k", "kept")])).unwrap();
    let empty = engine.disk_bytes().unwrap();
    for round in 0..40 {
        dropped.apply(batch((0..200).map(|n| put(format!("{round}-{n}"), noise(n, 2_000))))).unwrap();
    }
    dropped.flush().unwrap();
    let full = engine.disk_bytes().unwrap();
    assert!(full > empty + (15 << 20), "{empty} → {full}");
    engine.drop_space(id(2, 0)).unwrap();
    engine.drop_space(id(2, 0)).unwrap();
    let after = engine.disk_bytes().unwrap();
    assert!(after <= empty + (1 << 20), "{empty} → {full} → {after}");
    assert_eq!(engine.spaces().unwrap(), [id(1, 0)]);
    assert!(dropped.get(b"0-0").is_err(), "a handle of a dropped space is dead");
    assert!(dropped.apply(batch([put("a", "b")])).is_err());
    assert_eq!(kept.get(b"k").unwrap(), Some(bytes("kept")));
}

fn nothing_is_left_of_the_last_space(mut fixture: Fixture) {
    let engine = fixture.engine();
    let spaces = [id(1, 0), id(2, 0)].map(|id| (id, engine.open_space(id).unwrap()));
    for (_, space) in &spaces {
        space.apply(batch((0..2_000).map(|n| put(n.to_string(), noise(n, 2_000))))).unwrap();
        space.flush().unwrap();
    }
    assert!(engine.disk_bytes().unwrap() > 8_000_000);
    // Someone is still reading.
    let mut scan = spaces[0].1.scan(ALL, false);
    scan.next().unwrap().unwrap();
    for (id, _) in &spaces {
        engine.drop_space(*id).unwrap();
    }
    let left = engine.disk_bytes().unwrap();
    assert!(left < 100_000, "{left} bytes are left");
    assert_eq!(engine.spaces().unwrap(), []);
    drop(scan);
    drop(spaces);

    fixture.space().apply(batch([put("a", "new")])).unwrap();
    fixture.space().flush().unwrap();
    fixture.reopen();
    assert_eq!(content(&*fixture.space()).unwrap(), BTreeMap::from([(bytes("a"), bytes("new"))]));
}

fn dropped_space_is_new_when_opened_again(mut fixture: Fixture) {
    fixture.space().apply(batch([put("a", "old")])).unwrap();
    fixture.engine().drop_space(id(1, 0)).unwrap();
    assert_eq!(content(&*fixture.space()).unwrap(), BTreeMap::new());
    fixture.space().apply(batch([put("b", "new")])).unwrap();
    fixture.space().flush().unwrap();
    fixture.reopen();
    assert_eq!(content(&*fixture.space()).unwrap(), BTreeMap::from([(bytes("b"), bytes("new"))]));
}

fn opening_twice_gives_one_handle(fixture: Fixture) {
    let opened: Vec<Arc<dyn Space>> = thread::scope(|scope| {
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(|| fixture.space())).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    for other in &opened {
        assert!(std::ptr::addr_eq(Arc::as_ptr(&opened[0]), Arc::as_ptr(other)));
    }
}

fn spaces_do_not_see_each_other(mut fixture: Fixture) {
    let ids = [id(1, 0), id(1, 1), id(2, 0), id(u64::MAX, u64::MAX), id(0, 0)];
    for id in ids {
        let space = fixture.engine().open_space(id).unwrap();
        space.apply(batch([put("", id.to_string()), put("k", id.to_string()), put("\u{ff}", "x")])).unwrap();
        space.flush().unwrap();
    }
    fixture.reopen();
    assert_eq!(fixture.engine().spaces().unwrap().len(), ids.len());
    for id in ids {
        let found = content(&*fixture.engine().open_space(id).unwrap()).unwrap();
        assert_eq!(found.len(), 3, "{id}");
        assert_eq!(found[&b"k"[..]], bytes(id.to_string()));
    }
    fixture.engine().drop_space(id(1, 0)).unwrap();
    assert_eq!(content(&*fixture.engine().open_space(id(1, 1)).unwrap()).unwrap().len(), 3);
}

/// Each value is one byte repeated, so that a mix of two shows.
fn readers_see_whole_values_while_a_writer_overwrites(fixture: Fixture) {
    let space = fixture.space();
    let lengths = [10, 5_000, 70_000, 300];
    let value = |round: usize| vec![u8::try_from(round % 250).unwrap(); lengths[round % lengths.len()]];
    space.apply(batch([put("a", value(0)), put("b", value(0))])).unwrap();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for _ in 0..2 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let read = space.get(b"a").unwrap().unwrap();
                    assert!(read.iter().all(|byte| *byte == read[0]), "a value is a mix of two");
                    for item in space.scan(ALL, false) {
                        let (_, read) = item.unwrap();
                        assert!(read.iter().all(|byte| *byte == read[0]), "a scanned value is a mix of two");
                    }
                }
            });
        }
        for round in 0..300 {
            space.apply(batch([put("a", value(round)), put("b", value(round))])).unwrap();
        }
    });
}

fn long_batches_take_effect_at_once_and_whole(mut fixture: Fixture) {
    let space = fixture.space();
    // 100 values of 5 kB, then of 20 kB, with removals.
    let round = |round: u8, length: usize| {
        batch((0..100_u8).map(|n| {
            let key = format!("{n:03}");
            if (n + round).is_multiple_of(10) { removal(key) } else { put(key, vec![round; length]) }
        }))
    };
    let mut expected = BTreeMap::new();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            let mut newest = 0;
            while !stop.load(Ordering::Relaxed) {
                if let Some(value) = space.get(b"055").unwrap() {
                    assert!(value.iter().all(|byte| *byte == value[0]), "a value is a mix of two");
                    assert!(value[0] >= newest, "an older value came back");
                    newest = value[0];
                }
            }
        });
        for (n, length) in (1..=12).zip([5_000, 20_000, 300].into_iter().cycle()) {
            let changes = round(n, length);
            for (key, value) in &changes.changes {
                match value {
                    Some(value) => expected.insert(key.clone(), value.clone()),
                    None => expected.remove(key),
                };
            }
            space.apply(changes).unwrap();
            assert!(content(&*space).unwrap() == expected, "round {n}");
        }
    });
    space.flush().unwrap();
    drop(space);
    fixture.reopen();
    assert!(content(&*fixture.space()).unwrap() == expected, "opened again");
}

fn scan_meets_every_untouched_key_while_others_change(fixture: Fixture) {
    let space = fixture.space();
    let stable: Vec<Bytes> = (0..500).map(|n| bytes(format!("{n:04}-stable"))).collect();
    space.apply(batch(stable.iter().map(|key| put(key, "s")))).unwrap();
    thread::scope(|scope| {
        // The scan paces the writer. An unpaced writer piles up old versions, which make each scan slower than the last.
        let (request_write, requests) = std::sync::mpsc::sync_channel(1);
        scope.spawn(|| {
            for (round, ()) in requests.into_iter().enumerate() {
                let keys = (0..60).map(|n| format!("{:04}-{}", (round * 37 + n * 8) % 500, n % 3));
                let changes: Vec<_> = if round.is_multiple_of(2) {
                    keys.map(|key| put(key, "x")).collect()
                } else {
                    keys.map(removal).collect()
                };
                space.apply(batch(changes)).unwrap();
                if round.is_multiple_of(25) {
                    space.flush().unwrap();
                }
            }
        });
        for reverse in [false, true].into_iter().cycle().take(30) {
            let mut found = Vec::new();
            for item in space.scan(ALL, reverse) {
                found.push(item.unwrap().0);
                if found.len().is_multiple_of(50) {
                    request_write.send(()).unwrap();
                }
            }
            if reverse {
                found.reverse();
            }
            assert!(found.is_sorted_by(|a, b| a < b), "out of order, reverse {reverse}");
            found.retain(|key| key.ends_with(b"-stable"));
            assert_eq!(found, stable, "reverse {reverse}");
        }
    });
}

/// Files shrink and grow during writes, which can deadlock sled's threads.
#[test]
#[ignore = "slow: writes until the disk falls behind"]
fn writers_that_outrun_the_disk_are_throttled_without_deadlock() {
    const PATIENCE: std::time::Duration = std::time::Duration::from_secs(60);
    const WRITERS: u64 = 6;
    const ROUNDS: usize = 2_000;
    let fixture = Fixture::new(Kind::Disk(EngineKind::Sled));
    let (progress, rounds) = std::sync::mpsc::channel();
    for writer in 0..WRITERS {
        let space = fixture.engine().open_space(id(writer, 0)).unwrap();
        let progress = progress.clone();
        // Not in a scope, which would hang with them.
        thread::spawn(move || {
            for length in [10, 5_000, 70_000, 300].into_iter().cycle().take(ROUNDS) {
                space.apply(batch(["a", "b"].map(|key| put(key, vec![1; length])))).unwrap();
                progress.send(()).unwrap();
            }
        });
    }
    drop(progress);
    let mut done = 0;
    loop {
        match rounds.recv_timeout(PATIENCE) {
            Ok(()) => done += 1,
            Err(std::sync::mpsc::RecvTimeoutError::Disconnected) => break,
            Err(std::sync::mpsc::RecvTimeoutError::Timeout) => panic!("no write for {PATIENCE:?}"),
        }
    }
    assert_eq!(done, ROUNDS * usize::try_from(WRITERS).unwrap());
}

#[test]
fn a_directory_without_a_valid_engine_marker_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(EngineKind::Sled, dir.path()).unwrap());
    let refused = |found: &[u8], kind| {
        std::fs::write(dir.path().join("ENGINE"), found).unwrap();
        open(kind, dir.path()).unwrap_err()
    };
    let other = refused(b"sled\n", EngineKind::Fjall);
    assert!(matches!(other, StoreError::Engine { .. }), "{other}");
    for damaged in [&b"sle\xe4\n"[..], b"sleD\n", b""] {
        let told = refused(damaged, EngineKind::Sled);
        assert!(matches!(told, StoreError::Damaged { .. }), "{told}");
        assert!(told.to_string().contains("ENGINE"), "{told}");
    }
}

#[test]
fn batches_are_split_after_so_many_bytes() {
    let changes = batch([put("a", "12345"), removal("b"), put("c", "1"), put("d", [0; 50]), put("e", "")]);
    let parts: Vec<usize> = changes.clone().split(6).map(|part| part.changes.len()).collect();
    assert_eq!(parts, [1, 3, 1]);
    assert_eq!(changes.clone().split(6).flat_map(|part| part.changes).collect::<Vec<_>>(), changes.changes);
    assert_eq!(batch([]).split(6).count(), 0);
}

#[test]
fn crash_of_memory_keeps_a_prefix_of_unflushed_batches() {
    let engine = MemoryEngine::new();
    let space = engine.open_space(id(1, 0)).unwrap();
    space.apply(batch([put("n", "flushed")])).unwrap();
    space.flush().unwrap();
    for n in ["1", "2", "3"] {
        space.apply(batch([put("n", n)])).unwrap();
    }
    engine.crash(2);
    assert!(space.get(b"n").is_err(), "handles from before are dead");
    assert_eq!(engine.open_space(id(1, 0)).unwrap().get(b"n").unwrap(), Some(bytes("2")));
    engine.crash(0);
    assert_eq!(
        engine.open_space(id(1, 0)).unwrap().get(b"n").unwrap(),
        Some(bytes("2")),
        "what survived is durable"
    );
}

#[test]
fn directory_of_another_engine_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(EngineKind::Sled, dir.path()).unwrap());
    drop(open(EngineKind::Sled, dir.path()).unwrap());
    let refused = open(EngineKind::Fjall, dir.path()).unwrap_err().to_string();
    assert!(refused.contains("\"sled\"") && refused.contains("\"fjall\""), "{refused}");

    let foreign = tempfile::tempdir().unwrap();
    std::fs::write(foreign.path().join("data"), "x").unwrap();
    assert!(open(EngineKind::Sled, foreign.path()).is_err());
}
