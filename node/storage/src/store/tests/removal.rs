//! What the removal of a space does to the others, and to the files.

use std::collections::BTreeSet;

use super::*;
use crate::store::unsynced;

const LONG: u64 = 24_000;
const VALUE_BYTES: usize = 4_000;

fn fill(space: &dyn Space, documents: u64) {
    for from in (0..documents).step_by(100) {
        let until = documents.min(from + 100);
        space.apply(batch((from..until).map(|n| put(format!("{n:08}"), noise(n, VALUE_BYTES))))).unwrap();
    }
    space.flush().unwrap();
}

/// The tables of fjall's database, which never change and whose names are not used again.
fn tables(dir: &Path) -> BTreeSet<std::path::PathBuf> {
    let mut found = BTreeSet::new();
    let mut below = vec![dir.to_owned()];
    while let Some(dir) = below.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                below.push(path);
            } else if path.parent().unwrap().ends_with("tables") {
                found.insert(path);
            }
        }
    }
    found
}

/// A database of a hundred gigabytes must not be rewritten for each replica that moves away.
#[test]
fn fjall_does_not_compact_for_a_small_dropped_space() {
    let fixture = Fixture::new(Kind::SharedFjall);
    let engine = fixture.engine();
    let (short, long) = (engine.open_space(id(1, 0)).unwrap(), engine.open_space(id(2, 0)).unwrap());
    fill(&*short, 10);
    fill(&*long, LONG);
    // Let fjall's own background work finish first.
    engine.drop_space(id(3, 0)).unwrap();
    engine.reclaim().unwrap();
    let settled = |before: &mut BTreeSet<_>| {
        let now = tables(fixture.dir.path());
        now == std::mem::replace(before, now.clone())
    };
    let mut before = BTreeSet::new();
    while !settled(&mut before) {
        thread::sleep(std::time::Duration::from_millis(500));
    }
    assert!(before.len() > 1, "{before:?}");

    engine.drop_space(id(1, 0)).unwrap();
    engine.reclaim().unwrap();
    let after = tables(fixture.dir.path());
    assert!(after.is_superset(&before), "{before:?} became {after:?}");
    // Its tombstones are in a table of their own, and hide its keys in the other space's tables.
    let again = engine.open_space(id(1, 0)).unwrap();
    assert_eq!(content(&*again).unwrap().len(), 0);

    // The other space is nearly the whole database.
    let full = engine.disk_bytes().unwrap();
    let last = engine.open_space(id(4, 0)).unwrap();
    fill(&*last, 10);
    engine.drop_space(id(2, 0)).unwrap();
    engine.reclaim().unwrap();
    let left: u64 = tables(fixture.dir.path()).iter().map(|table| table.metadata().unwrap().len()).sum();
    assert!(left < 1 << 20, "{full} → {left}");
    assert_eq!(content(&*last).unwrap().len(), 10);
}

/// fjall's journal may still hold data that its tables have dropped, and a replica reuses generation 1 after
/// a restart.
#[test]
fn what_fjall_has_dropped_does_not_come_back() {
    for reclaimed in [false, true] {
        let mut fixture = Fixture::new(Kind::SharedFjall);
        fill(&*fixture.engine().open_space(id(1, 0)).unwrap(), 10);
        fill(&*fixture.engine().open_space(id(1, 1)).unwrap(), LONG);
        fixture.engine().drop_space(id(1, 1)).unwrap();
        if reclaimed {
            fixture.engine().reclaim().unwrap();
        }
        fixture.reopen();
        let again = fixture.engine().open_space(id(1, 1)).unwrap();
        assert_eq!(content(&*again).unwrap().len(), 0, "reclaimed: {reclaimed}");
        assert_eq!(content(&*fixture.space()).unwrap().len(), 10, "reclaimed: {reclaimed}");
    }
}

/// A flush for a log purge can race with a removal. That is not a disk failure, so the next start must not
/// rewrite all files.
#[test]
fn flush_of_a_dropped_space_leaves_no_marker() {
    for kind in [EngineKind::Sled, EngineKind::Fjall] {
        let fixture = Fixture::new(Kind::BufferedDisk(kind));
        let (engine, space) = (fixture.engine(), fixture.space());
        space.apply(batch([put("a", "1")])).unwrap();
        engine.drop_space(id(1, 0)).unwrap();
        space.flush().unwrap_err();
        assert!(!fixture.dir.path().join(unsynced::MARKER).exists(), "{kind:?}");
    }
}

/// Callers retry this error on another replica, and no other.
#[test]
fn a_scan_that_outlives_its_space_reports_the_removal() {
    for kind in [EngineKind::Sled, EngineKind::Fjall] {
        let fixture = Fixture::new(Kind::BufferedDisk(kind));
        let space = fixture.engine().open_space(id(1, 0)).unwrap();
        fill(&*space, 10);
        let mut scan = space.scan(ALL, false);
        scan.next().unwrap().unwrap();
        fixture.engine().drop_space(id(1, 0)).unwrap();
        assert!(scan.find_map(Result::err).is_some_and(|error| error.is_dropped()), "{kind:?}");
    }
}

#[test]
fn shrinking_frees_the_space_of_removed_keys_and_keeps_concurrent_writes() {
    for kind in
        [Kind::BufferedDisk(EngineKind::Sled), Kind::BufferedDisk(EngineKind::Fjall), Kind::SharedFjall]
    {
        let mut fixture = Fixture::new(kind);
        let key = |n: u64| format!("{n:08}");
        let (engine, mut written) = (fixture.engine(), 0);
        let space = engine.open_space(id(1, 0)).unwrap();
        let large = noise(1, 100_000);
        space.apply(batch([put("large", large.clone())])).unwrap();
        fill(&*space, 10_000);
        space.apply(batch((200..10_000).map(|n| removal(key(n))))).unwrap();
        space.flush().unwrap();
        assert!(!engine.shrink(&[id(1, 0)], u64::MAX, true).unwrap(), "{kind:?} has no room");
        let before = engine.disk_bytes().unwrap();
        thread::scope(|scope| {
            let shrinking = scope.spawn(|| engine.shrink(&[id(1, 0)], 0, true));
            while !shrinking.is_finished() {
                written += 1;
                // One key is behind the copy's position, and one ahead of it.
                space.apply(batch(["!", "~"].map(|edge| put(edge, key(written))))).unwrap();
                space.flush().unwrap();
                assert_eq!(space.scan((Bound::Unbounded, Bound::Unbounded), false).count(), 203);
                thread::sleep(std::time::Duration::from_millis(5));
            }
            assert!(shrinking.join().unwrap().unwrap());
        });
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while engine.disk_bytes().unwrap() + (20 << 20) > before {
            assert!(std::time::Instant::now() < deadline, "{kind:?}: {:?} of {before}", engine.disk_bytes());
            engine.reclaim().unwrap();
            thread::sleep(std::time::Duration::from_millis(10));
        }
        drop(space);
        fixture.reopen();
        let space = fixture.engine().open_space(id(1, 0)).unwrap();
        assert_eq!(
            space.scan((Bound::Included("0".into()), Bound::Excluded("1".into())), false).count(),
            200
        );
        assert_eq!(space.get(b"large").unwrap().unwrap(), large);
        for edge in [b"!", b"~"] {
            assert_eq!(space.get(edge).unwrap().unwrap_or_else(|| key(0).into()), key(written), "{kind:?}");
        }
    }
}

#[test]
fn sled_uses_the_copy_of_an_interrupted_rewrite_only_if_the_original_is_gone() {
    for (copied, expected) in [(false, 1), (true, 2)] {
        let dir = tempfile::tempdir().unwrap();
        let open = || crate::store::SledEngine::open(dir.path(), 1 << 20, 1).unwrap();
        let engine = open();
        (1..=2).for_each(|keys| fill(&*engine.open_space(id(keys, 0)).unwrap(), keys));
        drop(engine);
        std::fs::rename(dir.path().join("r2-g0"), dir.path().join("r1-g0.new")).unwrap();
        if copied {
            std::fs::rename(dir.path().join("r1-g0"), dir.path().join("trash-old-r1-g0")).unwrap();
        }
        let space = open().open_space(id(1, 0)).unwrap();
        assert_eq!(space.scan((Bound::Unbounded, Bound::Unbounded), false).count(), expected);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
