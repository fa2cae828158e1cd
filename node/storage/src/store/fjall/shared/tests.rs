//! Tables that are replaced while the database is in use.

use std::time::{Duration, Instant};

use super::*;
use crate::store::KeyRange;
use crate::store::tests::damage::flip;
use crate::store::tests::{batch, content, id, noise, put, removal};

const ALL: KeyRange = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);

fn open(dir: &Path) -> SharedEngine {
    // Without a cache, which would hide the damage.
    SharedEngine::open(dir, &BlockCache::new(0)).unwrap()
}

fn key(number: u64) -> String {
    format!("{number:04}")
}

fn value(replica: u64, number: u64) -> bytes::Bytes {
    noise(replica * 10_000 + number, 3000)
}

fn write_table(engine: &SharedEngine) {
    let store = Arc::clone(&engine.store().unwrap());
    store.run("flush", Open::flush_memtable).unwrap();
}

/// Three spaces in one table, over a table of older values. Key 100 of the second is damaged.
fn damaged(dir: &Path) -> (SharedEngine, [Arc<dyn Space>; 3]) {
    let engine = open(dir);
    let spaces = [1, 2, 3].map(|replica| engine.open_space(id(replica, 0)).unwrap());
    for is_old in [true, false] {
        for (space, replica) in spaces.iter().zip(1..) {
            let change = |n| put(key(n), if is_old { "old".into() } else { value(replica, n) });
            space.apply(batch((0..200).map(change))).unwrap();
        }
        write_table(&engine);
    }
    flip(dir, &value(2, 100));
    (engine, spaces)
}

fn only_the_gap_is_lost(engine: &SharedEngine) {
    for replica in [1, 3] {
        let found = content(&*engine.open_space(id(replica, 0)).unwrap()).unwrap();
        assert!(found.into_values().eq((0..200).map(|n| value(replica, n))), "{replica}");
    }
    let hit = engine.open_space(id(2, 0)).unwrap();
    assert!(hit.get(key(100).as_bytes()).unwrap_err().is_damage(), "its older value must not show");
    assert_eq!(hit.get(key(150).as_bytes()).unwrap(), Some(value(2, 150)));
    for reverse in [false, true] {
        let read: Vec<_> = hit.scan(ALL, reverse).collect();
        assert!((90..=101).contains(&read.len()) && read.last().unwrap().is_err(), "{}", read.len());
    }
    assert_eq!(Vec::from_iter(engine.damaged().into_iter().map(|(space, _)| space)), [id(2, 0)]);
    assert!(engine.verify().all(|step| step.is_ok()));
}

#[test]
fn a_background_compaction_that_meets_damage_costs_only_the_damaged_records() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, [first, second, third]) = damaged(dir.path());
    let mut scan = third.scan(ALL, false);
    scan.next().unwrap().unwrap();
    let deadline = Instant::now() + Duration::from_secs(120);
    for round in 0.. {
        assert!(Instant::now() < deadline, "no compaction has read the table");
        if round < 12 {
            first.apply(batch([put(key(0), value(1, 0))])).unwrap();
            third.apply(batch([put(key(0), value(3, 0))])).unwrap();
            write_table(&engine);
        }
        engine.check().unwrap();
        if !engine.damaged().is_empty() {
            break;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(scan.map(|found| found.unwrap().1).eq((1..200).map(|n| value(3, n))), "the scan continues");
    first.flush().unwrap();
    only_the_gap_is_lost(&engine);
    drop((first, second, third, engine));
    let engine = open(dir.path());
    only_the_gap_is_lost(&engine);
    engine.drop_space(id(2, 0)).unwrap();
    assert!(content(&*engine.open_space(id(2, 0)).unwrap()).unwrap().is_empty());
    assert!(engine.damaged().is_empty());
}

#[test]
fn the_scrub_a_removal_and_a_start_after_a_failure_each_mend_a_table() {
    for finder in ["scrub", "removal", "start"] {
        let dir = tempfile::tempdir().unwrap();
        let (mut engine, spaces) = damaged(dir.path());
        drop(spaces);
        match finder {
            "scrub" => assert_eq!(engine.verify().filter(Result::is_err).count(), 1),
            "removal" => engine.drop_space(id(2, 0)).unwrap(),
            _ => {
                drop(engine);
                std::fs::write(dir.path().join("SUSPECT"), "").unwrap();
                engine = open(dir.path());
            }
        }
        if finder == "removal" {
            assert!(engine.verify().all(|step| step.is_ok()));
            assert_eq!(content(&*engine.open_space(id(3, 0)).unwrap()).unwrap().len(), 200);
        } else {
            only_the_gap_is_lost(&engine);
        }
    }
}

#[test]
fn shrinking_needs_room_for_only_one_table() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let space = engine.open_space(id(1, 0)).unwrap();
    for table in 0..6 {
        space.apply(batch((table * 600..(table + 1) * 600).map(|n| put(key(n), value(1, n))))).unwrap();
        write_table(&engine);
    }
    // The first table is emptied, and the others are halved.
    let is_kept = |n: &u64| *n >= 600 && n.is_multiple_of(2);
    space.apply(batch((0..3600).filter(|n| !is_kept(n)).map(|n| removal(key(n))))).unwrap();
    let used = || allocated_bytes(&dir.path().join(DATABASE).join(KEYSPACES)).unwrap();
    let (before, store) = (used(), Arc::clone(&engine.store().unwrap()));
    assert!(!store.shrink(&|| 1000).unwrap());
    assert!(store.shrink(&|| (before + (2 << 20)).saturating_sub(used())).unwrap());
    assert!(used() < before / 2, "{} of {before}", used());
    drop((space, store, engine));
    let engine = open(dir.path());
    let found = content(&*engine.open_space(id(1, 0)).unwrap()).unwrap();
    assert!(found.into_values().eq((0..3600).filter(is_kept).map(|n| value(1, n))));
    assert!(engine.verify().all(|step| step.is_ok()));
}

#[test]
fn a_table_goes_with_the_last_of_its_spaces_that_is_discarded() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for replicas in [[1, 2], [3, 4]] {
        for replica in replicas {
            engine.open_space(id(replica, 0)).unwrap().apply(batch([put("key", "value")])).unwrap();
        }
        write_table(&engine);
    }
    let store = Arc::clone(&engine.store().unwrap());
    let left = [1, 2, 4].map(|replica| {
        engine.discard(id(replica, 0)).unwrap();
        store.run("list", |open| Ok(tables::listed(&open.data.tree).len())).unwrap()
    });
    assert_eq!(left, [2, 1, 1]);
    assert_eq!(content(&*engine.open_space(id(3, 0)).unwrap()).unwrap().len(), 1);
}
