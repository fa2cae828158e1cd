//! Scans through the cache, compared with scans of the space.

use borough_node_storage::store::{Engine as _, MemoryEngine, SpaceId};
use borough_proto::ReplicaId;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

struct Fixture {
    cache: Cache,
    rows: RowCache,
    space: VersionedSpace,
}

impl Fixture {
    fn new() -> Self {
        let space = MemoryEngine::new().open_space(SpaceId { replica: ReplicaId(1), generation: 0 }).unwrap();
        Self { cache: Cache::new(8 << 20), rows: RowCache::default(), space: VersionedSpace::new(space) }
    }

    fn change(&self, key: Bytes, value: Option<Vec<u8>>) {
        let batch = Batch { changes: vec![(key, value.map(Bytes::from))] };
        self.rows.before_batch(&self.cache, &self.space, &batch);
        borough_node_storage::store::Space::apply(&self.space, batch).unwrap();
    }

    /// Checks the first `rows` of a scan, and returns how often it has read the engine.
    fn engine_reads(&self, range: &KeyRange, reverse: bool, rows: usize) -> u64 {
        let (Self { cache, space, .. }, engine_reads) = (self, &AtomicU64::new(0));
        let cached = Cached { cache, rows: &self.rows, space, on_miss: OnMiss::Fill, engine_reads };
        let first = |view: &dyn View| -> Vec<_> {
            view.scan(range.clone(), reverse).take(rows).map(Result::unwrap).collect()
        };
        assert_eq!(first(&cached), first(space), "{range:?}, reverse {reverse}");
        engine_reads.load(Ordering::Relaxed)
    }

    /// Checks a visit of all rows.
    fn visit(&self, range: &KeyRange, reverse: bool, on_miss: OnMiss) {
        let (Self { cache, rows, space }, engine_reads) = (self, &AtomicU64::new(0));
        let cached = Cached { cache, rows, space, on_miss, engine_reads };
        let mut expected = space.scan(range.clone(), reverse).map(Result::unwrap);
        let visited = cached.visit(range.clone(), reverse, &mut |key, value| {
            assert_eq!(expected.next(), Some((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))));
            ControlFlow::Continue(())
        });
        assert!(visited.unwrap().is_continue() && expected.next().is_none(), "{range:?}, reverse {reverse}");
    }
}

fn row(rest: &[u8]) -> Bytes {
    [b"v", rest].concat().into()
}

#[test]
fn a_range_is_read_from_the_engine_once_until_one_of_its_rows_changes() {
    let fixture = Fixture::new();
    for (group, number) in (1..=2).flat_map(|group| (0..50).map(move |number| (group, number))) {
        fixture.change(row(&[group, number]), Some(vec![number]));
    }
    let group = |group: u8| (Bound::Included(row(&[group])), Bound::Excluded(row(&[group + 1])));
    let reads = |number, rows| fixture.engine_reads(&group(number), true, rows);
    assert_eq!([reads(1, 5), reads(1, 5), reads(1, 3), reads(1, 7)], [5, 0, 0, 2]);
    assert_eq!([reads(2, 100), reads(2, 100), reads(3, 1), reads(3, 1)], [51, 0, 1, 0]);
    let next_page = (Bound::Included(row(&[1])), Bound::Excluded(row(&[1, 45])));
    assert_eq!([fixture.engine_reads(&next_page, true, 5), reads(1, 10)], [3, 0]);
    fixture.change(row(&[2, 99]), Some(vec![]));
    assert_eq!([reads(1, 5), reads(2, 5)], [0, 5]);
}

#[test]
fn a_view_that_fails_on_a_miss_serves_what_is_cached_and_remembers_no_absence() {
    let fixture = Fixture::new();
    for number in 0..5 {
        fixture.change(row(&[1, number]), Some(vec![number]));
    }
    fixture.change(Bytes::from_static(b"d"), Some(vec![7]));
    let (Fixture { cache, rows, space }, engine_reads) = (&fixture, &AtomicU64::new(0));
    let view = |on_miss| Cached { cache, rows, space, on_miss, engine_reads };
    let range = (Bound::Included(row(&[1])), Bound::Excluded(row(&[2])));
    let cached_rows = || view(OnMiss::Fail).scan(range.clone(), false).take_while(Result::is_ok).count();
    assert_eq!(cached_rows(), 0);
    assert!(view(OnMiss::Fail).get(b"d").is_err());
    assert_eq!(fixture.engine_reads(&range, false, 3), 3);
    assert_eq!(cached_rows(), 3);
    assert_eq!(fixture.engine_reads(&range, false, 9), 3);
    assert_eq!(engine_reads.load(Ordering::Relaxed), 0);
    for on_miss in [OnMiss::Fill, OnMiss::Fail] {
        assert_eq!(view(on_miss).get(b"d").unwrap(), Some(Bytes::from_static(&[7])));
    }
}

#[test]
fn scans_see_every_change() {
    for seed in 0..20 {
        println!("seed {seed}");
        let (fixture, mut random) = (Fixture::new(), StdRng::seed_from_u64(seed));
        // Some keys share more than the longest prefix, and some rows fill an entry.
        let start = vec![7; if seed % 4 == 0 { PREFIX_BYTES_MAX - 3 } else { 0 }];
        let value_bytes_max = if seed % 2 == 0 { 4 } else { 2000 };
        let key = |random: &mut StdRng| {
            let mut key = start.clone();
            for _ in 0..random.random_range(0..5_u8) {
                key.push([0, 1, 2, 255][random.random_range(0..4_usize)]);
            }
            row(&key)
        };
        for _ in 0..2000 {
            let (one, other) = (key(&mut random), key(&mut random));
            if random.random_bool(0.15) {
                let value = vec![random.random::<u8>(); random.random_range(0..value_bytes_max)];
                fixture.change(one, random.random_bool(0.7).then_some(value));
            } else if one != other {
                let (low, high) = (one.clone().min(other.clone()), one.max(other));
                let high =
                    if random.random_bool(0.8) { Bound::Excluded(high) } else { Bound::Included(high) };
                let (range, reverse) = ((Bound::Included(low), high), random.random_bool(0.2) == (seed < 10));
                for _ in 0..2 {
                    fixture.engine_reads(&range, reverse, random.random_range(0..20));
                }
                if random.random_bool(0.2) {
                    fixture.visit(&range, reverse, OnMiss::FillRows);
                    fixture.visit(&range, reverse, OnMiss::Fill);
                }
            }
        }
    }
}
