//! What a purge leaves in the engines' files, and when it rewrites nothing.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::*;
use crate::keeper::{Keeper, entries};
use crate::store::{DamageLatch, Pace, SpaceConversion};

/// It ends keys, so that neither their common prefixes nor compression hide its first occurrence.
fn marker() -> Bytes {
    noise(u64::MAX - 1, 24)
}

fn marked(text: impl AsRef<[u8]>) -> Vec<u8> {
    [text.as_ref(), &marker()[..]].concat()
}

fn has_marker(path: &Path) -> bool {
    match std::fs::read(path) {
        Ok(file) => memchr::memmem::find(&file, &marker()).is_some(),
        Err(_) => entries(path).any(|entry| has_marker(&entry)),
    }
}

fn purge(fixture: &Fixture) -> Result<bool, StoreError> {
    // Only an open space can be purged.
    drop(fixture.space());
    fixture.engine().purge(id(1, 0), 0, &Arc::new(Pace::new(Some)))
}

/// Stores keys to keep, marked keys, and marked values of which some need chunks.
fn fill(space: &dyn Space) {
    for n in 0..40 {
        let value = marked(noise(n, if n < 2 { 20_000 } else { 100 }));
        let kept = put(format!("{n}-kept"), noise(n, 100));
        space
            .apply(batch([kept, put(marked(n.to_string()), "1"), put(format!("{n}-value"), value)]))
            .unwrap();
    }
    space.flush().unwrap();
}

fn erase(space: &dyn Space) {
    for n in 0..40 {
        space.apply(batch([removal(marked(n.to_string())), put(format!("{n}-value"), "new")])).unwrap();
    }
}

fn assert_purged(fixture: &Fixture) {
    let dir = fixture.dir.path().canonicalize().unwrap();
    assert_eq!(fixture.engine().leftover().unwrap(), None);
    assert!(!has_marker(&dir), "{:?}", fixture.kind);
    assert_eq!(content(&*fixture.space()).unwrap().len(), 80);
    let deleted = || {
        let mut open = entries(Path::new("/proc/self/fd")).filter_map(|link| link.read_link().ok());
        open.find(|file| file.starts_with(&dir) && file.to_string_lossy().ends_with("(deleted)"))
    };
    let deadline = Instant::now() + Duration::from_secs(60);
    while let Some(file) = deleted() {
        assert!(Instant::now() < deadline, "{} stays open", file.display());
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn no_file_keeps_deleted_data_and_only_deletions_cause_a_rewrite() {
    for kind in EngineKind::ALL {
        let mut fixture = Fixture::new(Kind::BufferedDisk(kind));
        let apply = |fixture: &Fixture, change: (Bytes, Option<Bytes>)| {
            fixture.space().apply(batch([change])).unwrap();
        };
        fill(&*fixture.space());
        assert!(purge(&fixture).unwrap(), "nothing is known of its past");
        fixture.reopen();
        assert!(!purge(&fixture).unwrap());
        erase(&*fixture.space());
        fixture.space().flush().unwrap();
        fixture.reopen();
        drop(fixture.space());
        assert!(has_marker(fixture.dir.path()));
        let no_room = fixture.engine().purge(id(1, 0), u64::MAX, &Arc::new(Pace::new(Some)));
        assert!(matches!(no_room, Err(StoreError::Engine { .. })), "{no_room:?}");
        assert!(purge(&fixture).unwrap());
        assert_purged(&fixture);

        // The buffer merges these into a tombstone.
        apply(&fixture, put(marked("brief"), "1"));
        apply(&fixture, removal(marked("brief")));
        assert!(purge(&fixture).unwrap());
        fixture.reopen();
        assert_purged(&fixture);

        apply(&fixture, put("inserted", "1"));
        assert!(!purge(&fixture).unwrap());
        apply(&fixture, put("inserted", "2"));
        assert!(purge(&fixture).unwrap());
        fixture.engine().drop_space(id(1, 0)).unwrap();
        assert!(!fixture.dir.path().join("r1-g0.purged").exists());
    }
}

#[test]
fn bookkeeping_causes_no_rewrite_but_a_deletion_during_a_purge_does() {
    let fixture = Fixture::new(Kind::Disk(EngineKind::Fjall));
    fixture.engine.clone().unwrap().convertible().unwrap().purge_only_for(|key, _| key != b"position");
    let space = fixture.space();
    fill(&*space);
    assert!(purge(&fixture).unwrap());
    space.apply(batch([put("position", "1"), put("position", "2"), removal("position")])).unwrap();
    assert!(!purge(&fixture).unwrap());

    space.apply(batch([put("0-kept", "1")])).unwrap();
    let (deleting, once) = (Arc::clone(&space), std::sync::Once::new());
    let pace = Arc::new(Pace::new(move |_| {
        once.call_once(|| erase(&*deleting));
        Some(Duration::MAX)
    }));
    assert!(fixture.engine().purge(id(1, 0), 0, &pace).unwrap());
    assert!(purge(&fixture).unwrap());
    assert_purged(&fixture);
}

#[test]
fn writes_go_on_during_a_purge() {
    for kind in EngineKind::ALL {
        let fixture = Fixture::new(Kind::Disk(kind));
        let (space, stop) = (fixture.space(), AtomicBool::new(false));
        fill(&*space);
        let written = thread::scope(|scope| {
            let stopping = StopOnDrop(&stop);
            let writer = scope.spawn(|| {
                let mut written = 0_usize;
                while !stop.load(Ordering::Relaxed) {
                    space.apply(batch([put(format!("!{written}"), "1"), put("!", "1")])).unwrap();
                    written += 1;
                    thread::sleep(Duration::from_millis(1));
                }
                written
            });
            purge(&fixture).unwrap();
            drop(stopping);
            writer.join().unwrap()
        });
        assert_eq!(content(&*space).unwrap().len(), 120 + written + usize::from(written > 0));
    }
}

#[test]
fn a_scan_that_keeps_old_tables_puts_off_a_purge() {
    let fixture = Fixture::new(Kind::Disk(EngineKind::Fjall));
    let space = fixture.space();
    fill(&*space);
    let mut scan = space.scan(ALL, false);
    scan.next().unwrap().unwrap();
    erase(&*space);
    assert!(fixture.engine().purge(id(1, 0), 0, &Arc::new(Pace::new(|_| None))).is_err());
    assert!(scan.map(Result::unwrap).count() >= 79, "the scan goes on");
    assert!(purge(&fixture).unwrap());
    assert_purged(&fixture);
}

#[test]
fn a_cancelled_purge_abandons_its_rewrite_and_leaves_no_copy() {
    fn files(path: &Path) -> BTreeSet<PathBuf> {
        if path.is_dir() {
            entries(path).flat_map(|it| files(&it)).collect()
        } else {
            [path.to_owned()].into()
        }
    }
    let mut fixture = Fixture::new(Kind::Disk(EngineKind::Fjall));
    let space = fixture.space();
    fill(&*space);
    erase(&*space);
    for n in 0..40 {
        space.apply(batch([put(format!("{n}-kept"), noise(n, 50_000))])).unwrap();
    }
    space.flush().unwrap();
    let tables = |fixture: &Fixture| {
        let mut all = files(fixture.dir.path());
        all.retain(|file| file.parent().unwrap().ends_with("tables"));
        all
    };
    let before = tables(&fixture);
    assert!(fixture.engine().purge(id(1, 0), 0, &Arc::new(Pace::new(|_| None))).is_err());
    assert!(!before.is_empty());
    assert_eq!(tables(&fixture), before);

    space.apply(batch([put("0-kept", "the tree still takes writes")])).unwrap();
    assert!(purge(&fixture).unwrap());
    drop(space);
    fixture.reopen();
    assert_purged(&fixture);
}

#[test]
fn a_purge_waits_for_a_conversion() {
    let (fixture, root) = (Fixture::new(Kind::Disk(EngineKind::Sled)), tempfile::tempdir().unwrap());
    let engines = fixture.engine.clone().unwrap().convertible().unwrap();
    fill(&*fixture.space());
    engines.set_target(EngineKind::Fjall, &Keeper::lock(root.path()).unwrap()).unwrap();
    let mut conversion = SpaceConversion::begin(&engines, id(1, 0), &DamageLatch::default()).unwrap();
    conversion.step().unwrap();
    erase(&*fixture.space());
    assert!(purge(&fixture).is_err());
    while !conversion.is_committed() {
        conversion.step().unwrap();
    }
    assert!(purge(&fixture).unwrap() && engines.leftover().unwrap().is_some(), "the original is left");
    conversion.end().unwrap();
    assert_purged(&fixture);
}

#[test]
fn failed_removals_are_repeated_but_a_copy_that_may_be_in_use_is_kept() {
    let fixture = Fixture::new(Kind::Disk(EngineKind::Sled));
    fill(&*fixture.space());
    erase(&*fixture.space());
    let leave = |name: &str| {
        let dir = fixture.dir.path().join(name);
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("db"), marker()).unwrap();
    };
    leave("trash-old-r1-g0");
    assert!(purge(&fixture).unwrap());
    for name in ["trash-r2-g0-7", "trash-trash-copy-r2-g0-8", "trash-old-r1-g0", "trash-copy-r1-g0"] {
        leave(name);
    }
    assert_purged(&fixture);
    for name in ["trash-copy-r2-g0", "r2-g0.new"] {
        leave(name);
        let why = fixture.engine().leftover().unwrap().unwrap();
        assert!(why.contains(name), "{why}");
        std::fs::remove_dir_all(fixture.dir.path().join(name)).unwrap();
    }
}
