//! Counts with tallies, compared with a model.

use borough_proto::wire;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::index::{Cursor, Index, Indexes, Replaced};
use crate::keys;
use crate::tests::MemoryView;

const INDEX: u32 = 2;

#[derive(Default)]
struct Fixture {
    view: MemoryView,
    tallies: Tallies,
    replaced: Replaced,
    /// The deadline of each row.
    model: BTreeMap<u32, Option<u64>>,
}

fn position(number: u32) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn key(number: u32) -> Bytes {
    keys::scoped(keys::ROW, INDEX, &position(number))
}

impl Fixture {
    fn write(&self, number: u32, value: Option<Bytes>) {
        let batch = Batch { changes: vec![(key(number), value)] };
        self.tallies.before_batch(&self.view, &batch);
        if self.replaced.wants(&key(number)) {
            self.replaced.save(key(number), self.view.get(&key(number)).unwrap());
        }
        self.view.write(batch);
    }

    fn put(&mut self, number: u32, expires_ms: Option<u64>) {
        self.model.insert(number, expires_ms);
        self.write(number, Some(RowRecord { expires_ms, ..RowRecord::default() }.encode_to_vec().into()));
    }

    fn remove(&mut self, number: u32) {
        self.model.remove(&number);
        self.write(number, None);
    }

    fn expected(&self, range: Range<u32>, now_ms: u64) -> u64 {
        self.model
            .range(range)
            .filter(|(_, deadline)| deadline.is_none_or(|deadline| deadline > now_ms))
            .count() as u64
    }

    /// Checks a count, and returns the seeks and rows that it has read.
    fn reads(&self, range: Range<u32>, now_ms: u64) -> usize {
        let (mut rest, mut rows, mut read) = (Some(key(range.start)), 0, 0);
        while let Some(start) = rest {
            let counted = self.tallies.count(&self.view, start..key(range.end), now_ms, 100).unwrap();
            (rest, rows, read) = (counted.rest, rows + counted.rows, read + counted.read);
        }
        assert_eq!(rows, self.expected(range, now_ms));
        read
    }
}

#[test]
fn a_count_reads_only_its_edges_and_the_stretches_with_expired_rows() {
    let mut fixture = Fixture::default();
    (0..1000).for_each(|number| fixture.put(2 * number, None));
    assert_eq!([fixture.reads(0..2000, 0), fixture.reads(0..2000, 0)], [1010, 0]);
    fixture.put(501, Some(5));
    fixture.put(700, None);
    fixture.remove(900);
    fixture.remove(901);
    assert_eq!([fixture.reads(0..2000, 4), fixture.reads(180..1820, 4)], [0, 22]);
    assert_eq!(fixture.reads(0..2000, 5), 103);
    fixture.remove(501);
    assert_eq!([fixture.reads(0..2000, 5), fixture.reads(0..2000, 5)], [101, 0]);
    (0..=CHANGES_MAX).for_each(|_| fixture.put(0, None));
    assert_eq!(fixture.reads(0..2000, 5), 101, "a stretch that is only written to is forgotten");
}

#[test]
fn counts_of_several_ranges_stay_exact_while_rows_change_and_expire() {
    let mut indexes = Indexes::default();
    indexes.insert(Index { info: wire::IndexInfo { id: INDEX, ..Default::default() }, ..Index::default() });
    for seed in 0..5 {
        println!("seed {seed}");
        let (mut fixture, mut random) = (Fixture::default(), StdRng::seed_from_u64(seed));
        (0..1000).for_each(|number| fixture.put(number, None));
        for now_ms in 0..200_u64 {
            let change = |fixture: &mut Fixture, random: &mut StdRng| {
                for _ in 0..random.random_range(0..8_u8) {
                    let number = random.random_range(0..1000_u32);
                    match random.random_range(0..8_u8) {
                        0 => fixture.put(number, Some(now_ms + random.random_range(0..50_u64))),
                        1..4 => fixture.remove(number),
                        _ => fixture.put(number, None),
                    }
                }
            };
            change(&mut fixture, &mut random);
            let mut bounds: [u32; 4] = std::array::from_fn(|_| random.random_range(0..50_u32) * 20);
            bounds.sort_unstable();
            let ranges = [bounds[0]..bounds[1], bounds[2]..bounds[3]];
            let on_wire = |range: &Range<u32>| wire::PositionRange {
                start: position(range.start),
                end: position(range.end),
            };
            let scan = wire::IndexScan {
                index: INDEX,
                count: true,
                ranges: ranges.iter().map(on_wire).collect(),
                ..Default::default()
            };
            let expected: u64 = ranges.into_iter().map(|range| fixture.expected(range, now_ms)).sum();
            fixture.replaced = Replaced::new(&scan, std::sync::Arc::new(indexes.clone()), true);
            // A small budget also ends chunks at the rows that have changed.
            let (mut cursor, budget) =
                (Cursor::new(scan, now_ms), if now_ms.is_multiple_of(10) { 2 } else { 40 });
            while !cursor
                .advance_with(&fixture.view, &fixture.replaced, &indexes, &fixture.tallies, budget)
                .unwrap()
            {
                // Every other count is outdated by the time that it ends.
                if now_ms.is_multiple_of(2) {
                    change(&mut fixture, &mut random);
                }
            }
            assert_eq!(cursor.reply.count, expected, "{bounds:?} at {now_ms}");
        }
    }
}

#[test]
fn the_memory_of_stretches_is_bounded() {
    let mut stretches = Stretches::default();
    for number in 0..10_000 {
        stretches
            .insert(key(number), Stretch { end: key(number + 1), rows: 1, valid_until_ms: 1, changes: 0 });
        assert!(stretches.by_start.len() * STRETCH_BYTES <= BYTES_MAX);
    }
}
