//! Conversions under writes, with a crash or a failure at every step.

use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tempfile::TempDir;

use super::*;
use crate::config::EngineKind::{Fjall, Sled};
use crate::config::FjallSizes;
use crate::store::tests::{batch, bytes, content, id, noise, put, removal};
use crate::store::{Batch, DamageLatch, KeyRange, MemoryEngine, Scan, is_converted, kind_in, open_engine};

type Content = BTreeMap<Bytes, Bytes>;

/// Three pages.
const KEYS: usize = 46;
const VALUE_BYTES: usize = 4000;

/// An engine in memory, or one of its spaces, that fails after so many changes.
#[derive(Debug)]
struct Failing<T>(T, Arc<AtomicUsize>);

impl<T> Failing<T> {
    fn count(&self) -> Result<(), StoreError> {
        let left = self.1.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        let detail = "the disk is full".to_owned();
        left.map(drop).map_err(|_| StoreError::Engine { operation: "write", space: "any".to_owned(), detail })
    }
}

impl Engine for Failing<Arc<MemoryEngine>> {
    fn open_space(&self, id: SpaceId) -> Result<Arc<dyn Space>, StoreError> {
        Ok(Arc::new(Failing(self.0.open_space(id)?, Arc::clone(&self.1))))
    }

    fn spaces(&self) -> Result<Vec<SpaceId>, StoreError> {
        self.0.spaces()
    }

    fn drop_space(&self, id: SpaceId) -> Result<(), StoreError> {
        self.count().and_then(|()| self.0.drop_space(id))
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        self.0.disk_bytes()
    }
}

impl Space for Failing<Arc<dyn Space>> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        self.0.scan(range, reverse)
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        self.count().and_then(|()| self.0.apply(batch))
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.count().and_then(|()| self.0.flush())
    }
}

/// A directory with one space, and what that has held since its last flush.
struct Rig {
    /// Stand-ins for sled and fjall, which can lose power. `None` for the real ones.
    memory: Option<[Arc<MemoryEngine>; 2]>,
    /// The changes that the stand-in for fjall still takes.
    changes_left: Arc<AtomicUsize>,
    engine: Option<Arc<ConvertibleEngine>>,
    keeper: Arc<Keeper>,
    states: Vec<Content>,
    writes: usize,
    first: EngineKind,
    dir: TempDir,
}

impl Rig {
    fn in_memory() -> Self {
        Self::new(Sled, Some(Default::default()))
    }

    fn new(first: EngineKind, memory: Option<[Arc<MemoryEngine>; 2]>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("engine")).unwrap();
        let keeper = Arc::new(Keeper::lock(dir.path()).unwrap());
        let (changes_left, states) = (Arc::new(AtomicUsize::new(usize::MAX)), vec![Content::new()]);
        let mut rig = Self { memory, changes_left, engine: None, keeper, states, writes: 0, first, dir };
        rig.crash(0);
        rig.apply(batch((0..KEYS).map(|key| put(format!("{key:02}"), noise(key as u64, VALUE_BYTES)))))
            .unwrap();
        rig.flush();
        rig
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("engine")
    }

    fn engine(&self) -> &Arc<ConvertibleEngine> {
        self.engine.as_ref().unwrap()
    }

    fn space(&self) -> Arc<dyn Space> {
        self.engine().open_space(id(1, 0)).unwrap()
    }

    /// Reopens the directory. Each stand-in keeps `kept` of the batches since its last flush.
    fn crash(&mut self, kept: usize) {
        self.engine = None;
        self.changes_left.store(usize::MAX, Ordering::Relaxed);
        let path = self.path();
        self.engine = match self.memory.clone() {
            None => open_engine(self.first, &path, 8 << 20, 1, FjallSizes::STANDARD).unwrap().convertible(),
            Some([sled, fjall]) => {
                sled.crash(kept);
                fjall.crash(kept);
                let fjall: Arc<dyn Engine> = Arc::new(Failing(fjall, Arc::clone(&self.changes_left)));
                let sled: Arc<dyn Engine> = sled;
                let opener: Opener =
                    Box::new(move |kind, _| Ok(Arc::clone(if kind == Sled { &sled } else { &fjall })));
                fs::write(path.join(open::MARKER), "sled").unwrap();
                Some(Arc::new(ConvertibleEngine::open(&path, Sled, kind_in(&path).unwrap(), opener).unwrap()))
            }
        };
    }

    fn apply(&mut self, batch: Batch) -> Result<(), StoreError> {
        self.space().apply(batch.clone())?;
        let mut state = self.states.last().unwrap().clone();
        for (key, value) in batch.changes {
            match value {
                Some(value) => state.insert(key, value),
                None => state.remove(&key),
            };
        }
        self.states.push(state);
        Ok(())
    }

    /// Adds, overwrites and removes keys, both behind the copy's end and ahead of it.
    fn write(&mut self) -> Result<(), StoreError> {
        self.writes += 1;
        let (number, value) = (self.writes, self.writes.to_string());
        let ends = [number % KEYS, KEYS - 1 - number % KEYS];
        self.apply(batch(ends.into_iter().flat_map(|key| {
            [
                put(format!("{key:02}+"), &value),
                removal(format!("{key:02}")),
                put("16", &value),
                put("zz", &value),
            ]
        })))
    }

    fn flush(&mut self) {
        self.space().flush().unwrap();
        self.states.drain(..self.states.len() - 1);
    }

    fn begin(&self, to: EngineKind) -> Result<SpaceConversion, StoreError> {
        self.space();
        self.engine().set_target(to, &self.keeper)?;
        SpaceConversion::begin(self.engine(), id(1, 0), &DamageLatch::default())
    }

    fn convert(&self, to: EngineKind) {
        let mut conversion = self.begin(to).unwrap();
        while !conversion.is_committed() {
            conversion.step().unwrap();
        }
        conversion.end().unwrap();
    }

    /// Checks that the space is in one engine and has lost no flushed batch, and that it can still be converted.
    fn check(&self, to: EngineKind, case: &str) {
        let found = content(&*self.space()).unwrap();
        assert!(self.states.contains(&found), "{case}: {:?}", found.keys());
        let held = |kind| self.engine().engine(kind).map_or(0, |engine| engine.spaces().unwrap().len());
        let holders = || EngineKind::ALL.map(held);
        assert_eq!(holders().iter().sum::<usize>(), 1, "{case}");
        if self.engine().owner(id(1, 0)) != to {
            self.convert(to);
        }
        assert_eq!(holders(), EngineKind::ALL.map(|kind| usize::from(kind == to)), "{case}");
        assert!(content(&*self.space()).unwrap() == found, "{case}");
    }
}

/// Returns whether the conversion was committed before the crash.
fn crash_after(rig: &mut Rig, steps: usize, flushes: bool, kept: usize) -> bool {
    let to = other(rig.first);
    let mut conversion = rig.begin(to).unwrap();
    for _ in 0..steps {
        conversion.step().unwrap();
        rig.write().unwrap();
    }
    if flushes {
        rig.flush();
    }
    let is_committed = conversion.is_committed();
    drop(conversion);
    rig.crash(kept);
    let case = format!("to {to:?}, {steps} steps, flushes {flushes}, {kept} batches kept");
    assert_eq!(rig.engine().owner(id(1, 0)) == to, is_committed, "{case}");
    rig.check(to, &case);
    is_committed
}

#[test]
fn a_power_loss_at_any_step_loses_nothing_that_was_flushed() {
    for (flushes, kept) in
        [false, true].into_iter().flat_map(|it| [0, 1, 3, usize::MAX].map(|kept| (it, kept)))
    {
        let steps = (0..).find(|&steps| crash_after(&mut Rig::in_memory(), steps, flushes, kept));
        assert_eq!(steps, Some(7), "three pages twice, and the commit");
    }
}

#[test]
fn the_real_engines_survive_a_crash_at_any_step_in_both_directions() {
    for first in EngineKind::ALL {
        let steps = (0..).find(|&steps| crash_after(&mut Rig::new(first, None), steps, true, 0));
        assert_eq!(steps, Some(7));
    }
}

#[test]
fn a_copy_that_fails_at_any_write_costs_the_space_nothing() {
    let mut frozen = 0;
    for changes in 0.. {
        let mut rig = Rig::in_memory();
        rig.changes_left.store(changes, Ordering::Relaxed);
        if let Ok(mut conversion) = rig.begin(Fjall) {
            while conversion.step().is_ok() {
                if conversion.is_committed() {
                    assert_eq!(frozen, 2, "each of the commit's two changes has failed");
                    return;
                }
                rig.write().unwrap();
            }
            assert!(conversion.end().is_err(), "the copy cannot be removed either");
        }
        // After a failed commit, the next start may choose either.
        frozen += usize::from(rig.write().is_err());
        rig.flush();
        rig.crash(usize::MAX);
        rig.check(Fjall, &format!("after {changes} changes"));
    }
}

#[test]
fn batches_go_on_while_a_page_is_read() {
    let mut rig = Rig::in_memory();
    let mut conversion = rig.begin(Fjall).unwrap();
    while !conversion.is_committed() {
        let page = conversion.prepare_step();
        rig.write().unwrap();
        conversion.finish_step(page).unwrap();
    }
    conversion.end().unwrap();
    rig.flush();
    rig.check(Fjall, "outdated pages");
}

#[test]
fn a_copy_that_differs_is_discarded() {
    for change in [put("39", "other"), removal("00"), put("extra", "")] {
        let rig = Rig::in_memory();
        let mut conversion = rig.begin(Fjall).unwrap();
        (0..3).for_each(|_| conversion.step().unwrap());
        rig.engine().engine(Fjall).unwrap().open_space(id(1, 0)).unwrap().apply(batch([change])).unwrap();
        let error = (0..4).try_for_each(|_| conversion.step()).unwrap_err();
        assert!(error.to_string().contains("differs"), "{error}");
        conversion.end().unwrap();
        rig.check(Fjall, "differs");
    }
}

#[test]
fn a_partial_copy_never_passes_for_the_space() {
    let mut rig = Rig::in_memory();
    let mut conversion = rig.begin(Fjall).unwrap();
    conversion.step().unwrap();
    rig.engine().engine(Sled).unwrap().drop_space(id(1, 0)).unwrap();
    rig.crash(usize::MAX);
    assert!(rig.engine().open_space(id(1, 0)).unwrap_err().is_damage());
}

#[test]
fn spaces_come_and_go_during_a_conversion_that_can_turn_back() {
    let mut rig = Rig::in_memory();
    let mut conversion = rig.begin(Fjall).unwrap();
    rig.engine().open_space(id(1, 1)).unwrap();
    assert_eq!(rig.engine().spaces_outside(Fjall), [id(1, 0)]);
    rig.engine().drop_space(id(1, 1)).unwrap();
    (0..7).for_each(|_| conversion.step().unwrap());
    // The original is still there, and outdated by this write.
    rig.write().unwrap();
    rig.flush();
    rig.engine().set_target(Sled, &rig.keeper).unwrap();
    rig.crash(0);
    rig.check(Sled, "back");
    assert!(!rig.path().join("fjall").exists());

    let mut conversion = rig.begin(Fjall).unwrap();
    conversion.step().unwrap();
    rig.engine().drop_space(id(1, 0)).unwrap();
    assert!(conversion.step().unwrap_err().is_dropped());
    conversion.end().unwrap();
    assert!(rig.engine().spaces().unwrap().is_empty() && !rig.engine().uses(Sled));
}

#[test]
fn handles_and_scans_follow_the_space_and_keep_no_deleted_file_open() {
    let rig = Rig::new(Sled, None);
    let (space, expected) = (rig.space(), rig.states[0].clone());
    let all = || (Bound::Unbounded, Bound::Unbounded);
    let (mut up, mut down) = (space.scan(all(), false), space.scan(all(), true));
    let (mut ups, mut downs) = (Vec::new(), Vec::new());
    for to in [Fjall, Sled, Fjall] {
        ups.extend(up.by_ref().take(5).map(Result::unwrap));
        downs.extend(down.by_ref().take(5).map(Result::unwrap));
        rig.convert(to);
        assert_eq!(rig.engine().takes_long_batches(), to == Fjall);
    }
    ups.extend(up.map(Result::unwrap));
    downs.extend(down.map(Result::unwrap));
    downs.reverse();
    assert!(ups == downs && ups == Vec::from_iter(expected.clone()));
    for reverse in [false, true] {
        let mut rest = space.scan(all(), reverse).map(Result::unwrap).collect::<Vec<_>>().into_iter();
        let visited = space.visit(all(), reverse, &mut |key, value| {
            assert_eq!(rest.next(), Some((bytes(key), bytes(value))));
            if rest.len() == expected.len() / 2 {
                rig.convert(if reverse { Fjall } else { Sled });
            }
            std::ops::ControlFlow::Continue(())
        });
        assert!(visited.unwrap().is_continue() && rest.next().is_none());
    }
    assert_eq!(space.get(b"07").unwrap().as_ref(), expected.get(&bytes("07")));

    let deleted = || -> Vec<PathBuf> {
        let open = crate::keeper::entries(Path::new("/proc/self/fd")).filter_map(|fd| fs::read_link(fd).ok());
        open.filter(|file| file.starts_with(rig.path()) && file.to_string_lossy().ends_with("(deleted)"))
            .collect()
    };
    // The engines' threads close files a moment later.
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while let files @ [_, ..] = &deleted()[..] {
        assert!(std::time::Instant::now() < deadline, "{files:?}");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}

#[test]
fn only_a_converted_directory_opens_as_another_engine_than_was_asked_for() {
    let mut rig = Rig::new(Sled, None);
    rig.engine().adopt(Fjall, &rig.keeper).unwrap();
    assert_eq!((kind_in(&rig.path()), is_converted(&rig.path())), (Some(Sled), false), "it has a space");
    rig.convert(Fjall);
    assert!(rig.engine().restore_files(&rig.keeper) && rig.keeper.restore_small_files());
    assert_eq!(rig.keeper.report(), None, "a conversion is no loss of files");
    rig.crash(0);
    assert_eq!(rig.engine().target(), Fjall);
    rig.check(Fjall, "reopened");
}

#[test]
fn a_directory_without_spaces_adopts_an_engine_for_good() {
    let dir = tempfile::tempdir().unwrap();
    let (path, keeper) = (dir.path().join("engine"), Keeper::lock(dir.path()).unwrap());
    let engine = open_engine(Sled, &path, 8 << 20, 1, FjallSizes::STANDARD).unwrap().convertible().unwrap();
    engine.adopt(Fjall, &keeper).unwrap();
    let space = engine.open_space(id(1, 0)).unwrap();
    space.apply(batch([put("a", "1")])).and_then(|()| space.flush()).unwrap();
    drop((space, engine));
    assert!(matches!(
        open_engine(Sled, &path, 8 << 20, 1, FjallSizes::STANDARD),
        Err(StoreError::Engine { .. })
    ));
    let plain = crate::store::FjallEngine::open(&path, 8 << 20, FjallSizes::STANDARD).unwrap();
    assert_eq!(plain.open_space(id(1, 0)).unwrap().get(b"a").unwrap(), Some(bytes("1")));
}
