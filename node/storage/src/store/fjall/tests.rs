//! Trees of their own: their compactions and memory.

use std::ops::Bound::Unbounded;
use std::thread;
use std::time::{Duration, Instant};

use super::*;
use crate::store::tests::damage::flip;
use crate::store::tests::{batch, content, id, noise, put, removal, sorted};
use crate::store::verify_all;

fn open(dir: &Path) -> FjallEngine {
    // Without a cache, which would hide damage.
    FjallEngine::open(dir, 0, FjallSizes::STANDARD).unwrap()
}

const SMALL: FjallSizes = FjallSizes {
    memtable_bytes: 6 << 20,
    memtables_bytes: 10 << 20,
    held_bytes_max: 14 << 20,
    ..FjallSizes::STANDARD
};

fn key(number: u64) -> String {
    format!("{number:05}")
}

fn fill(space: &dyn Space, numbers: std::ops::Range<u64>, value_bytes: usize) {
    space.apply(batch(numbers.map(|n| put(key(n), noise(n, value_bytes))))).unwrap();
    space.flush().unwrap();
}

fn tree(engine: &FjallEngine, replica: u64) -> Arc<Tree> {
    engine.trees().into_iter().find(|tree| tree.id == id(replica, 0)).unwrap()
}

fn tables(dir: &Path, replica: u64) -> Vec<PathBuf> {
    let mut tables: Vec<_> = entries(&dir.join(tree_name(id(replica, 0))).join("tables")).collect();
    tables.sort();
    tables
}

fn until(what: &str, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !is_done() {
        assert!(Instant::now() < deadline, "waited too long for {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn shrinking_goes_by_bytes_and_like_a_removal_touches_one_replica() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let [shrunk, dropped, other] = [1, 2, 3].map(|replica| engine.open_space(id(replica, 0)).unwrap());
    fill(&*dropped, 0..100, 1000);
    fill(&*other, 0..100, 1000);
    fill(&*shrunk, 0..2000, 10);
    fill(&*shrunk, 2000..2020, 100_000);
    shrunk.apply(batch((2000..2020).map(|n| removal(key(n))))).unwrap();
    let before = tables(dir.path(), 3);
    assert!(engine.shrink(&[id(1, 0)], 0, false).unwrap());
    engine.drop_space(id(2, 0)).unwrap();
    assert!(engine.disk_bytes().unwrap() < 300_000, "{:?}", engine.disk_bytes());
    assert_eq!(tables(dir.path(), 3), before);
    assert_eq!(content(&*shrunk).unwrap().len(), 2000);
}

#[test]
fn shrinking_needs_room_for_only_one_table() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let space = engine.open_space(id(1, 0)).unwrap();
    (0..6).for_each(|table| fill(&*space, table * 600..(table + 1) * 600, 3000));
    let is_kept = |n: &u64| *n >= 600 && n.is_multiple_of(2);
    space.apply(batch((0..3600).filter(|n| !is_kept(n)).map(|n| removal(key(n))))).unwrap();
    let used = || engine.disk_bytes().unwrap();
    let (before, mut scan) = (used(), space.scan((Unbounded, Unbounded), false));
    scan.next().unwrap().unwrap();
    assert!(!tree(&engine, 1).shrink(&|| 1000, false).unwrap());
    assert!(tree(&engine, 1).shrink(&|| (before + (2 << 20)).saturating_sub(used()), false).unwrap());
    assert!(used() < before / 2, "{} of {before}", used());
    assert_eq!(scan.map(Result::unwrap).count(), 1499, "a scan continues");
    drop((space, engine));
    let engine = open(dir.path());
    let found = content(&*engine.open_space(id(1, 0)).unwrap()).unwrap();
    assert!(found.into_values().eq((0..3600).filter(is_kept).map(|n| noise(n, 3000))));
    assert!(verify_all(&engine).all(|step| step.is_ok()));
}

#[test]
fn ingested_tables_are_compressed_and_not_rewritten() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let (space, mut written) = (engine.open_space(id(1, 0)).unwrap(), Vec::new());
    for table in 0..20 {
        space.ingest(sorted((table * 100..(table + 1) * 100).map(|n| put(key(n), [7; 1000])))).unwrap();
        let now = tables(dir.path(), 1);
        assert!(now.len() == written.len() + 1 && written.iter().all(|table| now.contains(table)), "{now:?}");
        written = now;
    }
    assert!(tree(&engine, 1).table_bytes() < 500_000, "{}", tree(&engine, 1).table_bytes());
    assert_eq!(content(&*space).unwrap().len(), 2000);
    assert!(verify_all(&engine).all(|step| step.is_ok()));
}

#[test]
fn the_shrunk_copy_of_an_ingested_table_stays_older_than_later_writes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let space = engine.open_space(id(1, 0)).unwrap();
    // The ingested table gets a high sequence number.
    fill(&*space, 10_000..12_000, 3000);
    space.ingest(sorted((0..600).map(|n| put(key(n), noise(n, 3000))))).unwrap();
    space.apply(batch((100..600).map(|n| removal(key(n))).chain([put(key(0), "newer")]))).unwrap();
    let before = tree(&engine, 1).table_bytes();
    assert!(tree(&engine, 1).shrink(&|| 2 << 20, false).unwrap());
    assert!(tree(&engine, 1).table_bytes() < before - 1_000_000);
    assert_eq!(content(&*space).unwrap()[key(0).as_bytes()], "newer");
}

#[test]
fn writes_do_not_wait_for_a_compaction_and_small_flushes_do_not_rewrite_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let (space, tree) = (engine.open_space(id(1, 0)).unwrap(), tree(&engine, 1));
    fill(&*space, 0..500, 3000);
    tree.rewrite().unwrap();
    let (large, compacting) = (tables(dir.path(), 1), tree.compacting.lock());
    // fjall halts writes at 30.
    for round in 0..40 {
        space.apply(batch([put(key(0), key(round)), removal(key(499 - round))])).unwrap();
        space.flush().unwrap();
    }
    drop(compacting);
    until("the small tables to be merged", || tables(dir.path(), 1).len() == 2);
    assert!(tables(dir.path(), 1).contains(&large[0]));
    assert_eq!(space.get(key(0).as_bytes()).unwrap().unwrap(), key(39));
    assert_eq!(content(&*space).unwrap().len(), 460);
}

#[test]
fn debt_grows_while_compactions_are_held_up_and_ends_with_them() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Arc::new(open(dir.path()));
    let buffered = crate::store::BufferedEngine::new(Arc::clone(&engine) as _, 1 << 20);
    let (space, tree) = (buffered.open_space(id(1, 0)).unwrap(), tree(&engine, 1));
    let compacting = tree.compacting.lock();
    (0..16).for_each(|_| fill(&*space, 0..1, 1 << 20));
    // The first level of a small tree holds 32 MiB.
    assert!((0.49..0.52).contains(&space.compaction_debt()), "{}", space.compaction_debt());
    drop(compacting);
    until("the debt to end", || space.compaction_debt() == 0.0);
}

#[test]
fn a_tree_that_is_mostly_tombstones_is_rewritten() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let space = engine.open_space(id(1, 0)).unwrap();
    fill(&*space, 0..2000, 10);
    space.apply(batch((1..2000).map(|n| removal(key(n))))).unwrap();
    space.flush().unwrap();
    engine.tidy(u64::MAX).unwrap();
    assert!(tree(&engine, 1).is_full_of_tombstones(), "there was no room");
    engine.tidy(0).unwrap();
    assert!(tree(&engine, 1).table_bytes() < 1000);
    assert_eq!(content(&*space).unwrap().len(), 1);
}

#[test]
fn the_memtables_of_all_replicas_have_one_limit() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, value) = (FjallEngine::open(dir.path(), 0, SMALL).unwrap(), noise(0, 1 << 20));
    // None reaches the size at which it would be flushed alone.
    for number in 0..40 {
        let space = engine.open_space(id(1 + number % 10, 0)).unwrap();
        space.apply(batch([put(key(number), &value)])).unwrap();
        let held = engine.workers.pool.held_bytes.load(Ordering::Relaxed);
        assert!(held < SMALL.held_bytes_max + (2 << 20), "{held}");
    }
    assert!(engine.disk_bytes().unwrap() > 10 << 20);
    (1..=10).for_each(|replica| engine.drop_space(id(replica, 0)).unwrap());
    assert_eq!(engine.workers.pool.held_bytes.load(Ordering::Relaxed), 0);
}

#[test]
fn a_batch_larger_than_a_memtable_does_not_join_one() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, value) = (FjallEngine::open(dir.path(), 0, SMALL).unwrap(), noise(0, 1 << 20));
    let (space, tree) = (engine.open_space(id(1, 0)).unwrap(), tree(&engine, 1));
    // This keeps the pool's threads from flushing.
    let flushing = tree.flushing.lock();
    space.apply(batch((0..5).map(|number| put(key(number), "old")))).unwrap();
    let large = (2..20).rev().map(|number| put(key(number), &value));
    space.apply(batch(large.chain([removal(key(1)), put(key(3), "last")]))).unwrap();
    assert_eq!(engine.workers.pool.held_bytes.load(Ordering::Relaxed), 0);
    space.apply(batch([put(key(4), "later")])).unwrap();
    let check = |space: &dyn Space| {
        let found =
            [0, 1, 2, 3, 4].map(|number| space.get(key(number).as_bytes()).unwrap().map(|it| it.len()));
        assert_eq!(found, [Some(3), None, Some(1 << 20), Some(4), Some(5)]);
        assert_eq!(content(space).unwrap().len(), 19);
    };
    check(&*space);
    drop(flushing);
    drop((tree, space, engine));
    let engine = open(dir.path());
    let space = engine.open_space(id(1, 0)).unwrap();
    check(&*space);
    self::tree(&engine, 1).rewrite().unwrap();
    check(&*space);
}

#[test]
fn memtables_that_the_disk_could_not_take_have_the_standard_size() {
    let dir = tempfile::tempdir().unwrap();
    let huge = 1 << 60;
    let sizes = FjallSizes { memtable_bytes: huge, memtables_bytes: huge, held_bytes_max: huge, ..SMALL };
    let engine = FjallEngine::open(dir.path(), 0, sizes).unwrap();
    let (space, value) = (engine.open_space(id(1, 0)).unwrap(), noise(0, 1 << 20));
    (0..33).for_each(|number| space.apply(batch([put(key(number), &value)])).unwrap());
    until("the memtable to be flushed", || tree(&engine, 1).table_bytes() > 0);
}

#[test]
fn a_compaction_that_meets_damage_concerns_only_its_replica() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let [hit, other] = [1, 2].map(|replica| engine.open_space(id(replica, 0)).unwrap());
    fill(&*hit, 0..200, 3000);
    flip(dir.path(), &noise(100, 3000));
    (0..9).for_each(|_| fill(&*hit, 0..50, 3000));
    until("the damage to be found", || !engine.damaged().is_empty());
    assert_eq!(engine.damaged()[0].0, id(1, 0));
    engine.check().unwrap();
    fill(&*other, 0..10, 10);
    fill(&*hit, 0..10, 10);
    assert!(hit.get(key(100).as_bytes()).unwrap_err().is_damage());
    assert_eq!(hit.get(key(150).as_bytes()).unwrap(), Some(noise(150, 3000)));
    engine.drop_space(id(1, 0)).unwrap();
    assert!(engine.damaged().is_empty());
}

#[test]
fn a_damaged_copy_cannot_replace_its_original() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let copy = Tree::new_copy(id(1, 0), &engine.workers.pool).unwrap();
    fill(&*copy, 0..20, 3000);
    copy.finish_copy().unwrap();
    flip(dir.path(), &noise(10, 3000));
    assert!(copy.rewrite().unwrap_err().is_damage());
    copy.finish_copy().unwrap_err();
}

#[test]
fn compactions_do_not_count_on_the_same_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let pool = &engine.workers.pool;
    let most = pool.free_bytes() / 3 * 2;
    let first = pool.try_claim(most).unwrap();
    assert!(pool.try_claim(most).is_none() && engine.room(0) < most);
    drop(first);
    assert!(pool.try_claim(most).is_some());
}

#[test]
fn a_removal_ends_a_compaction_and_frees_the_cache_with_the_last_tree() {
    use lsm_tree::AbstractTree as _;
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    fill(&*engine.open_space(id(1, 0)).unwrap(), 0..20, 3000);
    let (tree, cache) = (tree(&engine, 1), Arc::downgrade(&engine.workers.pool.cache.get()));
    let deadline = Instant::now() + Duration::from_secs(60);
    thread::scope(|scope| {
        let ended = tree.with_tree(|tree| {
            scope.spawn(|| engine.drop_space(id(1, 0)).unwrap());
            while Instant::now() < deadline {
                tree.major_compact(u64::MAX, u64::MAX)?;
            }
            Ok(())
        });
        assert!(ended.unwrap_err().is_dropped());
    });
    assert!(!dir.path().join(unsynced::MARKER).exists());
    until("the cache to be freed", || cache.strong_count() == 0);
}

#[test]
fn a_tree_without_its_table_list_is_damaged_and_not_empty() {
    let dir = tempfile::tempdir().unwrap();
    fill(&*open(dir.path()).open_space(id(1, 0)).unwrap(), 0..10, 10);
    fs::remove_file(dir.path().join("r1-g0.tree/current")).unwrap();
    assert!(open(dir.path()).open_space(id(1, 0)).unwrap_err().is_damage());
}
