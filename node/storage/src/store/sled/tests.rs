use super::*;
use crate::store::tests::{batch, id, noise, put};

#[test]
fn an_overwrite_writes_only_the_chunks_that_differ() {
    let dir = tempfile::tempdir().unwrap();
    let engine = SledEngine::open(dir.path(), 1 << 20, 1).unwrap();
    let mut value = noise(1, 1 << 20).to_vec();
    engine.open_space(id(1, 0)).unwrap().apply(batch([put("a", &value)])).unwrap();
    let space = engine.slots.enter(id(1, 0)).open().unwrap();
    let overwrite = |value: &[u8]| {
        let batch = batch([put("a", value)]);
        let ops = space.with_open("test", |open| space.operations(open, &batch, true)).unwrap();
        space.apply(batch).unwrap();
        assert!(space.get(b"a").unwrap().unwrap() == value);
        ops.len()
    };
    value[0] ^= 1;
    value[500_000] ^= 1;
    assert_eq!(overwrite(&value), 3, "the manifest and two chunks");
    value.push(7);
    assert_eq!(overwrite(&value), 2, "the manifest and the last chunk");
    let chunks = value.len().div_ceil(CHUNK_BYTES);
    assert_eq!(overwrite(&value[..2 * CHUNK_BYTES]), 1 + (chunks - 2), "the manifest and the removals");
    assert_eq!(overwrite(&value), 1 + (chunks - 2), "the manifest and the chunks that were removed");
}

#[test]
#[cfg(target_os = "linux")]
fn data_of_a_quarter_of_the_cache_stays_cached_while_it_is_overwritten() {
    const VALUES: u64 = 25_000;
    const BATCH: u64 = 200;
    let file_reads = || {
        let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("syscr: ")).unwrap().parse::<u64>().unwrap()
    };
    let dir = tempfile::tempdir().unwrap();
    let engine = SledEngine::open(dir.path(), 32 << 20, 1).unwrap();
    let space = engine.open_space(id(1, 0)).unwrap();
    let before = file_reads();
    for first in (0..2 * VALUES / BATCH).map(|number| number * BATCH) {
        let change = |number| put(noise(number % VALUES, 16), noise(number, 320));
        space.apply(batch((first..first + BATCH).map(change))).unwrap();
    }
    let reads = file_reads() - before;
    assert!(reads < VALUES / 10, "{reads} reads of the file");
}

#[test]
fn a_spill_gets_a_small_part_of_its_replicas_cache() {
    let dir = tempfile::tempdir().unwrap();
    let engine = SledEngine::open(dir.path(), 64 << 20, 1).unwrap();
    engine.expect_spill(id(1, 1));
    assert_eq!([0, 1].map(|generation| engine.cache_bytes_of(id(1, generation)) >> 20), [64, 4]);
    engine.drop_space(id(1, 1)).unwrap();
    assert!(engine.spills.lock().is_empty());
}

#[test]
fn extra_capacity_stops_at_8_mib() {
    let extra = |cache_bytes: u64| Eviction::new(cache_bytes).capacity() - cache_bytes / 8 * 3;
    assert_eq!([4 << 20, 32 << 20, 1 << 30].map(extra), [1 << 20, 8 << 20, 8 << 20]);
}

#[test]
fn the_lock_of_an_open_database_is_seen_without_creating_a_file() {
    let dir = tempfile::tempdir().unwrap();
    assert!(!is_locked(dir.path()) && !dir.path().join("db").exists());
    File::create(dir.path().join("db")).unwrap();
    assert!(!is_locked(dir.path()));
    let engine = SledEngine::open(&dir.path().join("engine"), 1 << 20, 1).unwrap();
    let _space = engine.open_space(id(1, 0)).unwrap();
    assert!(is_locked(&engine.dir.join(id(1, 0).to_string())));
}

#[test]
fn an_opening_that_ran_out_of_space_leaves_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let open = || SledEngine::open(dir.path(), 1 << 20, 1).unwrap().open_space(id(1, 0)).unwrap();
    let space = open();
    space.apply(batch([put("a", b"kept")])).unwrap();
    space.flush().unwrap();
    drop(space);
    std::fs::write(dir.path().join("r1-g0/snap.000000000000FFFF.generating"), b"").unwrap();
    assert_eq!(open().get(b"a").unwrap().unwrap(), &b"kept"[..]);
}

#[test]
fn a_panic_for_lack_of_space_is_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let engine = SledEngine::open(dir.path(), 1 << 20, 1).unwrap();
    let full = format!("{:?}", std::io::Error::from(nix::errno::Errno::ENOSPC));
    for (replica, message, is_damage) in [(1, full.as_str(), false), (2, "bad page", true)] {
        engine.open_space(id(replica, 0)).unwrap();
        let space = engine.slots.enter(id(replica, 0)).open().unwrap();
        let error = space.with_open::<()>("test", |_| panic!("{message}")).unwrap_err();
        assert_eq!([error.is_damage(), space.get(b"a").unwrap_err().is_damage()], [is_damage; 2], "{error}");
    }
}
