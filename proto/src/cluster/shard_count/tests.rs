use super::*;
use crate::cluster::key;

const SMALL: SplitRules =
    SplitRules { started_small: true, nodes: 3, replicas: 3, split_bytes: 4000, first_split_bytes: None };

/// Each has 100 bytes and one key.
fn equal(count: u32) -> Vec<ShardStatus> {
    let shard = |(id, (first, last)): (u32, (u64, u64))| {
        let range = [first, last].map(|hash| format!("{hash:#018x}"));
        ShardStatus { id, range, bytes: 100, keys: 1, ..Default::default() }
    };
    (0..).zip(key::ranges(count)).map(shard).collect()
}

/// Merges as a cluster would, which prefers the neighbour on one side if both are equal. Returns how many of the equal
/// shards each new one has, and how many were copied.
fn merged(from: u32, to: usize, prefers_right: bool) -> (Vec<u64>, u64) {
    let (mut shards, mut copied) = (equal(from), 0);
    while shards.len() > to {
        let id = next_merge(&groups(&shards, to)).unwrap();
        let named = shards.iter().position(|shard| shard.id == id).unwrap();
        let neighbours = [named.wrapping_sub(1), named + 1].into_iter().filter(|&at| at < shards.len());
        let order =
            |&at: &usize| (range(&shards[at]).last - range(&shards[at]).first, (at < named) == prefers_right);
        let low = neighbours.min_by_key(order).unwrap().min(named);
        let high = shards.remove(low + 1);
        shards[low].range[1].clone_from(&high.range[1]);
        shards[low].keys += high.keys;
        copied += shards[low].keys;
    }
    (shards.iter().map(|shard| shard.keys).collect(), copied)
}

#[test]
fn nodes_need_as_many_shards_as_an_even_spread_takes() {
    let needed = |nodes| SplitRules { nodes, ..SMALL }.shards_needed();
    assert_eq!([0, 1, 3, 4, 5, 6, 7, 8, 10, 11, 12, 20].map(needed), [1, 1, 1, 4, 4, 4, 4, 8, 8, 16, 16, 16]);
    let usual = |nodes| SplitRules { nodes, started_small: false, ..SMALL }.shards_needed();
    assert_eq!([1, 2, 6].map(usual), [1, 4, 12]);
}

#[test]
fn neither_a_removal_nor_an_upgrade_needs_more_shards() {
    for replicas in 1..=7 {
        let needed = |nodes| SplitRules { nodes, replicas, ..SMALL }.shards_needed();
        for nodes in 1..100 {
            assert!(needed(nodes - 1) <= needed(nodes) && needed(nodes) <= (2 * nodes).next_power_of_two());
            assert!(needed(nodes) * replicas >= nodes, "one of {nodes} nodes has no replica");
        }
    }
}

#[test]
fn merges_end_in_even_shards_and_copy_little() {
    for prefers_right in [false, true] {
        assert_eq!(merged(16, 1, prefers_right), (vec![16], 4 * 16));
        assert_eq!(merged(16, 4, prefers_right), (vec![4; 4], 2 * 16));
        assert_eq!(merged(12, 4, prefers_right).0, [3; 4]);
        assert_eq!(merged(8, 3, prefers_right).0, [3, 2, 3]);
        for (from, to) in (2..=32).flat_map(|from| (1..from as usize).map(move |to| (from, to))) {
            let (sizes, _) = merged(from, to, prefers_right);
            assert!(*sizes.iter().max().unwrap() <= u64::from(from).div_ceil(to as u64), "{sizes:?}");
        }
    }
}

#[test]
fn a_number_that_would_split_again_has_an_objection() {
    let objection =
        |rules: SplitRules, to| rules.objection(&groups(&equal(16), to), |_| true).unwrap_or_default();
    assert_eq!(objection(SMALL, 1), "a shard would have 1.56 KiB, and splits above 1000 B");
    assert_eq!(objection(SMALL, 2), "");
    let six = SplitRules { nodes: 6, ..SMALL };
    assert_eq!([2, 4].map(|to| objection(six, to)), ["its 6 nodes need 4 shards", ""]);
    let usual = SplitRules { started_small: false, ..SMALL };
    assert_eq!([5, 6].map(|to| objection(usual, to)), ["its 3 nodes need 6 shards", ""]);

    // No shard ends at the first quarter.
    let mut uneven = equal(16);
    uneven[0].range[1] = uneven[2].range[1].clone();
    uneven[3].range[1] = uneven[6].range[1].clone();
    uneven.retain(|shard| ![1, 2, 4, 5, 6].contains(&shard.id));
    assert!(six.objection(&groups(&uneven, 4), |_| true).unwrap().contains("more than 1/4 of the hashes"));
}

#[test]
fn the_size_of_the_first_split_holds_for_its_halves_and_needs_room() {
    let limits = |rules: SplitRules| {
        [(1, true), (2, true), (1, false), (2, false)]
            .map(|(shards, has_room)| rules.bytes_max(shards, has_room))
    };
    let first = |bytes| SplitRules { first_split_bytes: Some(bytes), ..SMALL };
    assert_eq!(limits(SMALL), [1000, 4000, 1000, 4000]);
    assert_eq!(limits(first(16_000)), [16_000, 16_000, 1000, 4000]);
    assert_eq!(limits(first(500)), [500, 4000, 500, 4000]);
    assert_eq!(limits(SplitRules { started_small: false, ..first(16_000) }), [4000; 4]);

    let objection = |has_room| first(16_000).objection(&groups(&equal(16), 1), |_| has_room);
    assert_eq!(objection(true), None);
    assert!(objection(false).unwrap().ends_with("splits above 1000 B on disks this full"));
}
