//! Sizes against the documents over random logs, and quotas where they meet transactions, expiry and older data.

use borough_proto::cluster::format::{Feature, V3, V4};
use borough_proto::wire::OpStatus::{
    Aborted, Blocked, CollectionFull, Created, Deleted, Merged, PartitionFull, Replaced,
};
use borough_proto::wire::step::Kind;
use proptest::prelude::*;

use super::*;
use crate::documents::size::{Sizes, recorded, recorded_documents};
use crate::index::{Cursor, Indexes};
use crate::maintenance::leftovers::has_deleted_key;
use crate::tests::{
    MemoryView, Shard, apply_group, command, delete, dump, log_strategy, merge, put, statuses, ttl, unit,
};
use crate::txn::step_unit;

const POSTS: u32 = 2;

fn of(sort: &str, op: wire::Op) -> wire::Op {
    wire::Op { collection: POSTS, sort: Some(sort.to_owned()), ..op }
}

/// An item of the partition `u` with this size.
fn item(sort: &str, bytes: usize) -> wire::Op {
    of(sort, put("u", &format!(r#"{{"a":"{}"}}"#, "x".repeat(bytes - 9 - sort.len()))))
}

fn limited(command: wire::Command, max_partition_bytes: u64) -> wire::Command {
    let quota = |collection| wire::Quota {
        collection,
        max_partition_bytes: Some(max_partition_bytes),
        ..Default::default()
    };
    wire::Command { format: V3, quotas: vec![quota(1), quota(POSTS)], ..command }
}

/// Applies one unit with a quota of 100 bytes for each partition.
fn run(shard: &mut Shard, time_ms: u64, unit: wire::Unit) -> Vec<OpStatus> {
    statuses(&shard.apply(limited(command(time_ms, vec![unit]), 100)).units[0])
}

fn step(nonce: u64, kind: Kind, ops: Vec<wire::Op>) -> wire::Unit {
    wire::Unit { ops, ..step_unit(wire::Txn { nonce, expires_ms: u64::MAX }, kind) }
}

fn resolve(nonce: u64, entry: u64, commit: bool) -> wire::Unit {
    step(nonce, Kind::Resolve(wire::Resolve { commit, entry }), vec![])
}

fn measure() -> wire::Command {
    wire::Command { format: V3, measure: true, ..Default::default() }
}

/// The sizes of all partitions, from their documents that are visible at `now_ms`.
fn partitions(shard: &Shard, now_ms: u64) -> BTreeMap<Bytes, u64> {
    let mut sizes = BTreeMap::<Bytes, u64>::new();
    for (key, value) in dump(&shard.view).into_iter().filter(|(key, _)| key[0] == keys::DOCUMENT) {
        let document = crate::decode_document(&key, &value).unwrap();
        if document.expires_ms.is_none_or(|expires_ms| expires_ms > now_ms) {
            let bytes = document.id.len() + document.sort.map_or(0, |sort| sort.len()) + document.body.len();
            *sizes.entry(key.slice_ref(keys::partition_of(&key))).or_default() += bytes as u64;
        }
    }
    sizes
}

/// As a caller reads it.
fn size(shard: &Shard, collection: u32, partition: Option<&str>, now_ms: u64) -> u64 {
    let mut scan = wire::IndexScan {
        collection,
        size: true,
        partition: partition.map(str::to_owned),
        ..Default::default()
    };
    let mut bytes = 0;
    loop {
        let mut cursor = Cursor::new(scan.clone(), now_ms);
        while !cursor.advance(&shard.view, &Indexes::default(), 3).unwrap() {}
        bytes += cursor.reply.count;
        let Some(start) = cursor.reply.resume else { return bytes };
        scan.start = start;
    }
}

fn check_sizes(shard: &Shard) {
    let now_ms = shard.header().time_ms;
    let visible = partitions(shard, now_ms);
    for collection in [1, POSTS] {
        let own = visible.iter().filter(|(key, _)| keys::parse_collection(key) == Some(collection));
        assert_eq!(size(shard, collection, None, now_ms), own.map(|(_, bytes)| bytes).sum::<u64>());
        for id in ["u", "u0", "u1", "u2", "u3"] {
            let expected = visible.get(&keys::partition(collection, id, 0)[..]).copied().unwrap_or(0);
            assert_eq!(size(shard, collection, Some(id), now_ms), expected, "{collection}/{id}");
        }
    }
}

#[test]
fn a_collection_is_counted_from_its_first_document() {
    let shard = &mut Shard::default();
    let write = |shard: &mut Shard, feature: Feature, ops: Vec<wire::Op>| {
        shard.apply(wire::Command { format: feature.format(), ..command(1, vec![unit(ops)]) });
        [1, POSTS].map(|collection| recorded_documents(&shard.view, collection).unwrap())
    };
    assert_eq!(write(shard, Feature::Sizes, vec![put("old", "{}")]), [None, Some(0)]);
    assert_eq!(
        write(shard, Feature::Counts, vec![put("new", "{}"), item("a", 20), item("b", 20)]),
        [None, Some(2)]
    );
    assert_eq!(write(shard, Feature::Counts, vec![item("a", 30), of("b", delete("u"))]), [None, Some(1)]);
    let aborted = vec![item("c", 20), merge("absent", "{}")];
    assert_eq!(write(shard, Feature::Counts, aborted), [None, Some(1)]);
    // An older collection is counted once it has been empty.
    assert_eq!(
        write(shard, Feature::Counts, vec![delete("old"), delete("new"), put("a", "{}")]),
        [Some(1), Some(1)]
    );
}

#[test]
fn a_partition_fills_to_the_byte_and_can_always_shrink() {
    let shard = &mut Shard::default();
    assert_eq!(run(shard, 1, unit(vec![item("a", 60)])), [Created]);
    assert_eq!(run(shard, 1, unit(vec![item("b", 41)])), [PartitionFull]);
    assert_eq!(
        run(shard, 1, unit(vec![item("b", 20), item("c", 21), put("v", "{}")])),
        [Aborted, PartitionFull, Aborted]
    );
    assert_eq!(run(shard, 1, unit(vec![item("b", 40)])), [Created]);
    assert_eq!(run(shard, 1, unit(vec![of("b", merge("u", r#"{"n":1}"#))])), [PartitionFull]);
    assert_eq!(run(shard, 1, unit(vec![item("c", 60), of("a", delete("u"))])), [Created, Deleted]);
    shard.apply(command(1, vec![unit(vec![item("d", 500)])]));
    assert_eq!(run(shard, 1, unit(vec![item("d", 500)])), [Replaced], "over the quota, but no larger");
    assert_eq!(run(shard, 1, unit(vec![of("d", merge("u", r#"{"a":null}"#))])), [Merged]);
    assert_eq!(
        run(shard, 1, unit(vec![put("v", &format!(r#"{{"a":"{}"}}"#, "x".repeat(92)))])),
        [PartitionFull]
    );
    check_sizes(shard);
    run(shard, 1, unit(["b", "c", "d"].map(|sort| of(sort, delete("u"))).into()));
    assert_eq!(run(shard, 1, unit(vec![item("a", 101)])), [PartitionFull]);
    assert_eq!(dump(&shard.view).len(), 1, "only the header is left");
}

#[test]
fn a_collection_counts_the_other_shards() {
    let shard = &mut Shard::default();
    let mut run = |other_bytes, op| {
        let quotas =
            vec![wire::Quota { collection: POSTS, max_bytes: Some(100), other_bytes, ..Default::default() }];
        let reply = shard.apply(wire::Command { format: V3, quotas, ..command(1, vec![unit(vec![op])]) });
        (reply.units[0].ops[0].status(), reply.units[0].ops[0].limit)
    };
    assert_eq!(run(50, item("a", 51)), (CollectionFull, 100));
    assert_eq!(run(50, item("a", 50)), (Created, 0));
    assert_eq!(run(900, item("a", 49)), (Replaced, 0));
    assert_eq!(run(900, put("v", "{}")), (Created, 0), "another collection");
}

#[test]
fn a_write_waits_if_a_prepared_transaction_decides_whether_it_fits() {
    for (commit, then) in [(true, PartitionFull), (false, Created)] {
        let shard = &mut Shard::default();
        assert_eq!(run(shard, 1, step(1, Kind::Prepare(0), vec![item("a", 101)])), [PartitionFull]);
        assert_eq!(run(shard, 1, step(2, Kind::Prepare(0), vec![item("a", 60)])), [Created]);
        assert_eq!(run(shard, 1, unit(vec![item("b", 20)])), [Created]);
        assert_eq!(run(shard, 1, unit(vec![item("c", 81)])), [PartitionFull]);
        assert_eq!(run(shard, 1, unit(vec![item("c", 21)])), [Blocked]);
        assert_eq!(run(shard, 1, step(3, Kind::Prepare(0), vec![item("c", 21)])), [Blocked]);
        let replies = vec![status(Created), status(OpStatus::Unspecified)];
        let decision = Kind::Commit(wire::Commit { replies, ..Default::default() });
        assert_eq!(run(shard, 1, step(4, decision, vec![item("c", 21)])), [Blocked, Blocked]);
        run(shard, 1, resolve(2, 2, commit));
        assert_eq!(run(shard, 1, unit(vec![item("c", 21)])), [then]);
    }
    // The caller of a committed delete does not wait for its resolve.
    let shard = &mut Shard::default();
    run(shard, 1, unit(vec![item("a", 100)]));
    run(shard, 1, step(1, Kind::Prepare(0), vec![of("a", delete("u"))]));
    assert_eq!(run(shard, 1, unit(vec![item("b", 100)])), [Blocked]);
}

#[test]
fn expired_documents_make_room_unless_a_transaction_may_keep_them() {
    let shard = &mut Shard::default();
    run(shard, 0, unit(vec![ttl(item("a", 50), 10), ttl(item("b", 50), 10)]));
    assert_eq!(run(shard, 9, unit(vec![item("c", 50)])), [PartitionFull]);
    assert_eq!(run(shard, 9, step(1, Kind::Prepare(0), vec![item("b", 50)])), [Replaced]);
    assert_eq!(run(shard, 10, unit(vec![item("c", 50)])), [Created]);
    assert_eq!(run(shard, 10, unit(vec![item("d", 50)])), [PartitionFull]);
    run(shard, 10, resolve(1, 3, true));
    assert_eq!(
        run(shard, 10, unit(vec![item("a", 20)])),
        [PartitionFull],
        "it replaces nothing that is visible"
    );
    assert_eq!(size(shard, POSTS, Some("u"), 10), 100);
}

#[test]
fn older_data_is_measured_in_steps_while_it_changes() {
    const ITEM: usize = 1 << 20;
    let shard = &mut Shard::default();
    for sort in 10..30 {
        shard.apply(command(1, vec![unit(vec![item(&sort.to_string(), ITEM)])]));
    }
    let grow = |shard: &mut Shard, bytes| {
        let command = command(1, vec![unit(vec![item("new", bytes)])]);
        statuses(&shard.apply(limited(command, 19 * ITEM as u64)).units[0])
    };
    assert_eq!(grow(shard, ITEM), [Blocked]);
    shard.apply(measure());
    // One of them was measured, and the other was not.
    assert_eq!(run(shard, 1, unit(vec![of("10", delete("u")), of("29", delete("u"))])), [Deleted, Deleted]);
    check_sizes(shard);
    assert_eq!([grow(shard, ITEM + 1), grow(shard, ITEM + 1)], [[Blocked], [PartitionFull]]);
    assert_eq!(grow(shard, ITEM), [Created]);
    assert_eq!(recorded(&shard.view, POSTS, None).unwrap(), None);
    while !shard.header().measured {
        shard.apply(measure());
    }
    assert_eq!(recorded(&shard.view, POSTS, None).unwrap(), Some(19 * ITEM as u64));
    let sweep = Some(wire::Sweep { expire_max: 100, collections: vec![POSTS], ..Default::default() });
    shard.apply(wire::Command { sweep, ..Default::default() });
    assert_eq!(dump(&shard.view).len(), 1, "a deleted collection leaves only the header");
}

#[test]
fn measuring_keeps_no_key_of_a_deleted_document() {
    let shard = &mut Shard::default();
    for sort in 10..20 {
        shard.apply(command(1, vec![unit(vec![item(&sort.to_string(), 1 << 20)])]));
    }
    let remove = |shard: &mut Shard, sort: u32| {
        let removal = command(1, vec![unit(vec![of(&sort.to_string(), delete("u"))])]);
        shard.apply(wire::Command { format: V4, ..removal });
    };
    // The partition is measured through its eighth item, and the collection through its first.
    assert_eq!(run(shard, 1, unit(vec![item("new", 50)])), [Blocked]);
    shard.apply(measure());
    let has_record = |shard: &Shard| dump(&shard.view).iter().any(|(key, _)| key[0] == keys::PARTITION_SIZE);
    remove(shard, 10);
    assert!(has_record(shard) && has_deleted_key(&shard.view).unwrap());
    remove(shard, 17);
    assert!(!has_record(shard));
    (11..20).for_each(|sort| remove(shard, sort));
    assert!(shard.header().measured && !has_deleted_key(&shard.view).unwrap());
}

proptest! {
    #[test]
    fn sizes_follow_the_documents_and_no_partition_grows_past_its_quota(
        commands in log_strategy(40),
        choices in prop::collection::vec(0..10_u8, 40),
        older in 0..10_usize,
    ) {
        const QUOTA: u64 = 36;
        // An empty batch still writes the header.
        prop_assume!(!commands.is_empty());
        let (mut shard, mut log, mut resolves) = (Shard::default(), Vec::new(), Vec::new());
        for (number, (mut next, choice)) in commands.into_iter().zip(choices).enumerate() {
            let entry = shard.index + 1;
            if number >= older {
                if let Some(taken) = next.units.pop_if(|_| choice < 3) {
                    next = command(next.stamp_ms, vec![step(entry, Kind::Prepare(0), taken.ops)]);
                    resolves.push(resolve(entry, entry, choice > 0));
                } else if choice > 6 {
                    next = command(next.stamp_ms, std::mem::take(&mut resolves));
                }
                next = wire::Command { measure: choice == 5, ..limited(next, QUOTA) };
            }
            log.push((entry, next.clone()));
            shard.apply(next);
            check_sizes(&shard);
            for (partition, bytes) in partitions(&shard, shard.header().time_ms) {
                // What was written before the quota may exceed it.
                prop_assert!(older > 0 || bytes <= QUOTA, "{:?} has {}", partition, bytes);
            }
        }
        let together = MemoryView::default();
        apply_group(&together, &|batch| together.write(batch), &log);
        prop_assert_eq!(dump(&together), dump(&shard.view));
        let header = shard.header();
        let total: u64 = Sizes::load(&shard.view, &header).unwrap().all().map(|(_, bytes)| bytes).sum();
        prop_assert!(!header.measured || total == header.document_bytes);
    }
}
