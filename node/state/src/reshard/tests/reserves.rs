//! A split or merge takes from no reader the room that its change records had.

use borough_proto::cluster::format;

use super::tokens::{of_collection, reshard, token, trim, watch};
use super::*;

type Shards = Vec<(HashRange, Shard)>;

const LIMIT: u64 = 4000;
/// So many records nearly fill the share of a collection.
const QUIET_WRITES: usize = 30;

/// The logs of the two halves have the same positions, unless the second is `ahead`.
fn halves(format: u32, ahead: u64) -> Shards {
    [(LOW, 0), (HIGH, ahead)].map(|(hashes, first)| (hashes, in_format(format, source(first, LIMIT)))).into()
}

fn write_both(shards: &mut [(HashRange, Shard)], collection: u32, count: usize) {
    for id in [LOW, HIGH].map(id_in) {
        (0..count).for_each(|_| drop(owner(shards, &id).op(1, wire::Op { collection, ..put(&id, "{}") })));
    }
}

/// Replaces the whole log with records of collection 1.
fn flood(shards: &mut [(HashRange, Shard)]) {
    write_both(shards, 1, 300);
}

fn unread(shards: &[(HashRange, Shard)], token: &Positions) -> Option<usize> {
    watch(shards, &of_collection(2), token).map(|found| found.len())
}

fn set_limits(shard: &mut Shard, bytes_max: u64, held_bytes_max: u64) {
    let limits = Some(wire::ChangeLimits { bytes_max, held_bytes_max, factor: 0 });
    let change_task = Some(Box::new(wire::ChangeTask { limits, ..Default::default() }));
    shard.apply(wire::Command { change_task, ..Default::default() });
}

#[test]
fn a_quiet_collection_keeps_its_unread_changes_until_it_exceeds_its_own_share() {
    for (ahead, is_reserved) in [(0, true), (5000, true), (0, false), (5000, false)] {
        let mut shards = halves(format::V7, ahead);
        let start = token(&shards);
        write_both(&mut shards, 2, QUIET_WRITES);
        if is_reserved {
            flood(&mut shards);
        }
        for ranges in [&[HashRange::ALL][..], &[LOW, HIGH], &[HashRange::ALL]] {
            shards = reshard(shards, ranges);
            assert_eq!(unread(&shards, &start), Some(2 * QUIET_WRITES), "{ahead} {is_reserved} {ranges:?}");
            flood(&mut shards);
            assert_eq!(unread(&shards, &start), Some(2 * QUIET_WRITES), "{ahead} {is_reserved} {ranges:?}");
        }
        write_both(&mut shards, 2, 200);
        assert_eq!(unread(&shards, &start), None);
        let (header, rules) = (shards[0].1.header(), rules(&shards[0].1));
        assert!(header.changes_bytes + rules.reserved_bytes() < LIMIT + LIMIT / 4, "{header:?} {rules:?}");
    }
}

/// The limits of a wide shard fall after a split, and one target may have all of a collection's records.
#[test]
fn a_lower_limit_spares_the_inherited_reserve() {
    let mut shards = vec![(HashRange::ALL, in_format(format::V7, source(0, LIMIT)))];
    let start = token(&shards);
    write_both(&mut shards, 2, QUIET_WRITES / 2);
    flood(&mut shards);
    let mut shards = reshard(shards, &[LOW, HIGH]);
    shards.iter_mut().for_each(|(_, shard)| set_limits(shard, LIMIT / 8, u64::MAX));
    flood(&mut shards);
    assert_eq!(unread(&shards, &start), Some(QUIET_WRITES));
}

#[test]
fn a_copy_that_began_before_format_7_reports_the_reserves_as_lost() {
    let mut sources = vec![(HashRange::ALL, in_format(format::V6, source(0, LIMIT)))];
    let (start, mut targets) = (token(&sources), [(LOW, target()), (HIGH, target())]);
    write_both(&mut sources, 2, 1);
    flood(&mut sources);
    begin(&mut sources);
    targets.iter_mut().for_each(|to| drop(copy(&sources[0], to)));
    sources[0].1.apply(wire::Command { format: format::V7, ..Default::default() });
    write_both(&mut sources, 2, 1);
    flood(&mut sources);
    switch(&mut sources, &mut targets);
    assert_eq!([unread(&sources, &start), unread(&targets, &start)], [Some(4), None]);
    assert!(records(&targets, &[keys::RESERVED_CHANGE]).is_empty());
}

#[test]
fn inherited_reserves_go_with_their_collection() {
    let mut shards = halves(format::V7, 0);
    write_both(&mut shards, 2, 3);
    flood(&mut shards);
    let mut shards = reshard(shards, &[HashRange::ALL]);
    let settings = Some(wire::ChangeSettings { version: 2, collections: [(1, Images::After.into())].into() });
    let change_task = Some(Box::new(wire::ChangeTask { settings, ..Default::default() }));
    shards[0].1.apply(wire::Command { change_task, ..Default::default() });
    trim(&mut shards[0].1, 0);
    assert!(records(&shards, &[keys::RESERVED_CHANGE]).is_empty());
}

#[test]
fn a_merge_keeps_the_records_that_each_source_could_hold() {
    let mut shards = halves(format::V7, 5000);
    for (_, shard) in &mut shards {
        set_limits(shard, LIMIT, 2 * LIMIT);
        let (name, action) = ("backup".to_owned(), wire::hold_change::Action::Create.into());
        let hold = Some(wire::HoldChange { name, action, ttl_ms: 1000, position: 0, record_all: true });
        let change_task = Some(Box::new(wire::ChangeTask { hold, ..Default::default() }));
        shard.apply(wire::Command { change_task, ..Default::default() });
    }
    let start = token(&shards);
    while shards[0].1.header().changes_bytes < LIMIT * 3 / 2 {
        write_both(&mut shards, 1, 1);
    }
    let all = ChangeFilter { all: true, ..Default::default() };
    let held = watch(&shards, &all, &start);
    let mut shards = reshard(shards, &[HashRange::ALL]);
    trim(&mut shards[0].1, 0);
    assert!(held.is_some() && watch(&shards, &all, &start) == held);
    flood(&mut shards);
    assert_eq!(watch(&shards, &all, &start), None, "the hold still has its limit");
}
