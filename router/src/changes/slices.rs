//! How the slices of the hash space nest, so that a watch that has grown too wide can continue in narrower ones.
//!
//! `slice=K/N` is the Kth of N equal ranges of hashes. Splits can leave a slice with more shards than one watch may
//! cover. [`divide`] then names the slices that replace it, and [`around`] lets each of them accept the old token.

use std::ops::RangeInclusive;

use borough_proto::ClusterMap;
use borough_proto::data::positions::HashRange;

use super::cursor::SHARDS_MAX;

/// The searches below try every count of slices up to this one (I8).
const COUNT_MAX: u32 = 1024;

/// Which of `count` slices has `hash`, from 0.
fn index_of(hash: u64, count: u32) -> u32 {
    (((u128::from(hash) + 1) * u128::from(count) - 1) >> 64) as u32
}

/// The slices that contain all of `range`, from the widest on.
pub fn around(range: HashRange) -> impl Iterator<Item = HashRange> {
    let slices =
        (1..=COUNT_MAX).filter_map(move |count| HashRange::slice(index_of(range.first, count), count));
    slices.filter(move |slice| slice.last >= range.last)
}

/// Whether one watcher may cover `range`.
pub fn fits(map: &ClusterMap, range: HashRange) -> bool {
    let index = |hash| map.position_of_hash(hash).unwrap_or(0);
    index(range.last) - index(range.first) < SHARDS_MAX
}

/// The fewest slices that each fit and together are exactly `range`: their numbers K from 1, and their N.
pub fn divide(map: &ClusterMap, range: HashRange) -> Option<(RangeInclusive<u32>, u32)> {
    (2..=COUNT_MAX).find_map(|count| {
        let (first, last) = (index_of(range.first, count), index_of(range.last, count));
        let slice = |index| HashRange::slice(index, count);
        let is_exact = slice(first)?.first == range.first && slice(last)?.last == range.last;
        let all_fit = || (first..=last).filter_map(slice).all(|slice| fits(map, slice));
        (is_exact && all_fit()).then_some((first + 1..=last + 1, count))
    })
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::key;
    use borough_proto::wire;

    use super::*;

    fn slice(number: u32, count: u32) -> HashRange {
        HashRange::slice(number - 1, count).unwrap()
    }

    #[test]
    fn the_slices_that_replace_a_watch_lie_within_it() {
        let map = |count| {
            let info = |(id, (first, last))| wire::ShardInfo { id, first, last, ..Default::default() };
            let shards = (0..).zip(key::ranges(count)).map(info).collect();
            ClusterMap::try_from(wire::ClusterMap { shards, ..Default::default() }).unwrap()
        };
        assert!(fits(&map(256), HashRange::ALL));
        for (shards, range, expected) in [
            (257, HashRange::ALL, (1..=2, 2)),
            (1024, HashRange::ALL, (1..=4, 4)),
            (1024, slice(2, 3), (3..=4, 6)),
            (4096, slice(7, 7), (19..=21, 21)),
        ] {
            let map = map(shards);
            assert!(!fits(&map, range));
            let (numbers, count) = divide(&map, range).unwrap();
            assert_eq!((numbers.clone(), count), expected);
            assert!(numbers.into_iter().all(|number| around(slice(number, count)).any(|it| it == range)));
        }
    }
}
