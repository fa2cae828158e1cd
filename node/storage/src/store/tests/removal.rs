//! What the removal of a space does to the others, and to the files.

use super::*;
use crate::store::unsynced;

const VALUE_BYTES: usize = 4_000;

fn fill(space: &dyn Space, documents: u64) {
    for from in (0..documents).step_by(100) {
        let until = documents.min(from + 100);
        space.apply(batch((from..until).map(|n| put(format!("{n:08}"), noise(n, VALUE_BYTES))))).unwrap();
    }
    space.flush().unwrap();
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
    for kind in [Kind::BufferedDisk(EngineKind::Sled), Kind::BufferedDisk(EngineKind::Fjall)] {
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
