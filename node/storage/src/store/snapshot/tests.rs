//! A reader that takes overwritten values early still sees the state at the start of the scan, with a much
//! smaller overlay.

use borough_proto::ReplicaId;
use proptest::prelude::*;

use super::*;
use crate::store::{Engine, MemoryEngine, SpaceId};

type Map = BTreeMap<Bytes, Bytes>;

fn space() -> VersionedSpace {
    let id = SpaceId { replica: ReplicaId(1), generation: 0 };
    VersionedSpace::new(MemoryEngine::new().open_space(id).unwrap())
}

/// A spill in memory, or one that cannot be opened.
#[derive(Debug)]
struct TestSpill {
    opens: bool,
}

impl Spill for TestSpill {
    fn open(&self) -> Result<Arc<dyn Space>, StoreError> {
        if self.opens { Ok(Arc::clone(space().space())) } else { Err(no_longer_available("open")) }
    }
}

fn key(n: u32) -> Bytes {
    format!("{n:05}").into()
}

fn put(space: &VersionedSpace, keys: impl IntoIterator<Item = u32>, value: &Bytes) {
    let changes = keys.into_iter().map(|n| (key(n), Some(value.clone()))).collect();
    space.apply(Batch { changes }).unwrap();
}

fn content(space: &VersionedSpace) -> Map {
    space.scan((Bound::Unbounded, Bound::Unbounded), false).map(Result::unwrap).collect()
}

/// Reads the next chunk as a snapshot sender does.
fn next_of_any(scan: &mut PointInTime, chunk_bytes: usize) -> Result<Option<Items>, StoreError> {
    match scan.take_replaced(chunk_bytes)? {
        Some(taken) => Ok(Some(taken)),
        None => scan.next_chunk(chunk_bytes),
    }
}

#[test]
fn taken_values_leave_only_their_keys_in_the_overlay() {
    const KEYS: u32 = 1_000;
    const VALUE_BYTES: u32 = 1_000;
    // A tenth of the values, and all keys.
    let room = u64::from(KEYS * VALUE_BYTES / 10) + u64::from(KEYS) * (ENTRY_BYTES + 5);
    let replace_all = |read: fn(&mut PointInTime, usize) -> Result<Option<Items>, StoreError>| {
        let space = space();
        put(&space, 0..KEYS, &Bytes::from(vec![1; VALUE_BYTES as usize]));
        let expected = content(&space);
        let mut scan = space.begin_scan(room);
        let mut read_all = Map::new();
        // Overwrite from the end, ahead of the scan.
        for n in (0..KEYS).rev() {
            put(&space, [n], &Bytes::from_static(b"new"));
            if n % 10 == 0 {
                read_all.extend(read(&mut scan, 10 * VALUE_BYTES as usize)?.unwrap_or_default());
            }
        }
        while let Some(chunk) = read(&mut scan, 10 * VALUE_BYTES as usize)? {
            read_all.extend(chunk);
        }
        assert_eq!(read_all, expected);
        Ok::<_, StoreError>(())
    };
    assert!(matches!(replace_all(PointInTime::next_chunk), Err(StoreError::ScanOverrun { .. })));
    replace_all(next_of_any).unwrap();
}

#[test]
fn taken_keys_are_freed_once_the_scan_passes_them() {
    let space = space();
    put(&space, 0..100, &Bytes::from_static(&[1; 100]));
    let mut scan = space.begin_scan(1 << 20);
    assert_eq!(scan.filled(), 0.0);
    put(&space, 0..100, &Bytes::from_static(b"new"));
    let (full, mut given) = (scan.filled(), 0);
    while let Some(taken) = scan.take_replaced(1_000).unwrap() {
        given += taken.len();
    }
    let keys = scan.filled();
    assert!(given > 90 && keys < full && keys > 0.0, "{given} taken, {full} before, {keys} after");
    assert!(scan.get(&key(0)).is_err(), "what it held is forgotten");
    while let Some(chunk) = scan.next_chunk(1_000).unwrap() {
        given += chunk.len();
    }
    assert_eq!(given, 100, "each is given once");
    scan.acknowledge(key(100));
    assert_eq!(scan.filled(), 0.0);
}

#[test]
fn a_spill_that_fails_ends_the_scan_but_no_write() {
    let space = space();
    let mut scan = space.begin_spilling_scan(0, Arc::new(TestSpill { opens: false }));
    put(&space, 0..10, &Bytes::from_static(b"new"));
    assert_eq!(content(&space).len(), 10);
    assert!(matches!(scan.next_chunk(1), Err(StoreError::ScanOverrun { .. })));
}

#[derive(Debug, Clone)]
enum Step {
    /// Keys, with the lengths of their new values.
    Apply(Vec<(u32, Option<usize>)>),
    Read(usize),
    /// The reader keeps this many of its recent chunks and loses the others.
    Lose(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let change = (0..60_u32, proptest::option::of(0..40_usize));
    prop_oneof![
        4 => proptest::collection::vec(change, 0..8).prop_map(Step::Apply),
        4 => (1..120_usize).prop_map(Step::Read),
        1 => (0..4_usize).prop_map(Step::Lose),
    ]
}

/// The chunks that a reader has received. It can read scanned chunks again, but must keep taken ones.
#[derive(Default)]
struct Reader {
    kept: Map,
    recent: Vec<(bool, Items)>,
    scanned: Option<Bytes>,
}

impl Reader {
    fn read(&mut self, scan: &mut PointInTime, chunk_bytes: usize) -> bool {
        let taken = scan.take_replaced(chunk_bytes).unwrap();
        let is_taken = taken.is_some();
        let Some(items) = taken.or_else(|| scan.next_chunk(chunk_bytes).unwrap()) else { return false };
        self.recent.push((is_taken, items));
        true
    }

    fn lose(&mut self, scan: &mut PointInTime, kept: usize) {
        for (place, (is_taken, items)) in self.recent.drain(..).enumerate() {
            if place < kept && !is_taken {
                self.scanned = items.last().map(|(key, _)| key.clone());
            }
            if place < kept || is_taken {
                self.kept.extend(items);
            }
        }
        if let Some(last) = &self.scanned {
            scan.acknowledge(last.clone());
        }
        scan.resume_from(self.scanned.clone()).unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(512) })]
    #[test]
    fn scanned_and_taken_values_equal_a_copy(
        before in proptest::collection::btree_set(0..60_u32, 0..60),
        steps in proptest::collection::vec(step(), 1..60),
        overlay_bytes in prop_oneof![0..2_000_u64, Just(1_u64 << 20)],
    ) {
        let space = space();
        put(&space, before, &Bytes::from_static(&[7; 20]));
        let expected = content(&space);
        let mut scan = space.begin_spilling_scan(overlay_bytes, Arc::new(TestSpill { opens: true }));
        let mut reader = Reader::default();
        for step in steps {
            match step {
                Step::Apply(changes) => {
                    let held = |bytes: Option<usize>| bytes.map(|bytes| Bytes::from(vec![9; bytes]));
                    let changes = changes.into_iter().map(|(n, bytes)| (key(n), held(bytes))).collect();
                    space.apply(Batch { changes }).unwrap();
                }
                Step::Read(chunk_bytes) => drop(reader.read(&mut scan, chunk_bytes)),
                Step::Lose(kept) => reader.lose(&mut scan, kept),
            }
        }
        while reader.read(&mut scan, 50) {}
        let everything = reader.recent.len();
        reader.lose(&mut scan, everything);
        prop_assert_eq!(reader.kept, expected);
    }
}
