//! Files that are deleted or replaced under an open engine (I17).

use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use super::*;
use crate::identity::DataDir;
use crate::keeper::entries;
use crate::store::MARKER;

/// An engine in a data directory, with keys from two flushes.
struct Running {
    engine: Arc<dyn Engine>,
    dir: DataDir,
}

impl Running {
    fn start(kind: EngineKind, root: &Path) -> Self {
        let dir = DataDir::open(root).unwrap();
        let engine = open(kind, &root.join("engine")).unwrap();
        dir.keeper().keep(&root.join("engine").join(MARKER));
        let running = Self { engine, dir };
        running.write("first");
        running.write("second");
        running.restore();
        assert_eq!(running.dir.keeper().report(), None);
        running
    }

    fn write(&self, key: &str) {
        let space = self.engine.open_space(id(1, 0)).unwrap();
        space.apply(batch([put(key, "value")])).unwrap();
        space.flush().unwrap();
    }

    fn restore(&self) {
        let keeper = self.dir.keeper();
        assert!(keeper.restore_small_files() && self.engine.restore_files(keeper), "{:?}", keeper.report());
    }
}

/// Leaves out the temporary file of a running compaction. It holds no data, so there is nothing to restore.
fn below(path: &Path) -> Vec<PathBuf> {
    let kept =
        entries(path).filter(|entry| !entry.file_name().unwrap().to_string_lossy().starts_with(".tmp"));
    let mut all: Vec<_> = kept.flat_map(|entry| below(&entry)).chain([path.to_owned()]).collect();
    all.sort();
    all
}

/// A compaction may add files to the directory meanwhile, or delete the file first.
fn remove(attempt: impl Fn() -> io::Result<()>) {
    while let Err(error) = attempt() {
        match error.kind() {
            ErrorKind::DirectoryNotEmpty => {}
            ErrorKind::NotFound => return,
            _ => panic!("{error}"),
        }
    }
}

fn keys(kind: EngineKind, root: &Path) -> usize {
    content(&*open(kind, &root.join("engine")).unwrap().open_space(id(1, 0)).unwrap()).unwrap().len()
}

#[test]
fn no_key_is_lost_whichever_file_is_deleted_or_replaced() {
    for (kind, replaces) in EngineKind::ALL.into_iter().flat_map(|kind| [(kind, false), (kind, true)]) {
        for victim in 0.. {
            let temp = tempfile::tempdir().unwrap();
            let running = Running::start(kind, temp.path());
            let Some(path) = below(&temp.path().join("engine")).into_iter().nth(victim) else { break };
            let other = temp.path().join("other");
            fs::write(&other, "other bytes").unwrap();
            match (path.is_dir(), replaces) {
                (true, true) => continue,
                (false, true) => fs::rename(&other, &path).unwrap(),
                (true, false) => remove(|| fs::remove_dir_all(&path)),
                (false, false) => remove(|| fs::remove_file(&path)),
            }
            println!("{kind:?}: {}, replaced: {replaces}", path.display());
            running.write("before it is noticed");
            assert!(
                running.engine.verify(id(1, 0).replica).all(|step| step.is_ok()),
                "the scrub sets nothing aside"
            );
            running.restore();
            running.write("afterwards");
            drop(running);
            assert_eq!(keys(kind, temp.path()), 4);
        }
    }
}

#[test]
fn rewrites_compactions_and_removals_are_no_loss() {
    for kind in EngineKind::ALL {
        let temp = tempfile::tempdir().unwrap();
        let (running, stop) = (Running::start(kind, temp.path()), AtomicBool::new(false));
        thread::scope(|scope| {
            let _stop = StopOnDrop(&stop);
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    running.restore();
                    thread::sleep(std::time::Duration::from_micros(200));
                }
            });
            for generation in 0..3 {
                let space = running.engine.open_space(id(2, generation)).unwrap();
                let keys = || (0..40_u64).map(|key| (key, key.to_string()));
                space.apply(batch(keys().map(|(seed, key)| put(key, noise(seed, 50_000))))).unwrap();
                space.apply(batch(keys().map(|(_, key)| removal(key)))).unwrap();
                space.flush().unwrap();
                assert!(running.engine.shrink(&[id(2, generation)], 0, true).unwrap());
                running.engine.drop_space(id(2, generation)).unwrap();
            }
        });
        assert_eq!(running.dir.keeper().report(), None, "{kind:?}");
    }
}
