//! The measurements behind the choice of one tree for each space. They need Linux. Run each alone:
//! `cargo test --workspace --all-features --lib measure::NAME -- --ignored --nocapture`.

use fjall::{Database, KeyspaceCreateOptions, PersistMode};
use lsm_tree::{AbstractTree, KvSeparationOptions, SeqNo, SequenceNumberCounter};

use super::*;
use crate::store::Batch;

const REPLICAS: u64 = 256;
const BUSY: u64 = 8;
/// A shard is flushed after about this much log.
const FLUSH_BYTES: u64 = 6_000_000;

/// A number in a file of `/proc/self`.
fn counter(file: &str, name: &str) -> u64 {
    let text = fs::read_to_string(Path::new("/proc/self").join(file)).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn hashed(number: u64) -> [u8; 8] {
    number.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_be_bytes()
}

/// Applies a batch to a replica, and flushes it if asked to.
type Writer = Box<dyn Fn(u64, Batch, bool)>;

/// Gives each replica 100 kB, and then eight of them 400 MB, while the others get a document now and then.
fn replicas(open: impl Fn(&Path) -> Writer) {
    let dir = tempfile::tempdir().unwrap();
    let (threads, descriptors) = (counter("status", "Threads"), entries(Path::new("/proc/self/fd")).count());
    let write = open(dir.path());
    let documents = |from: u64, count| batch((from..from + count).map(|n| put(hashed(n), noise(n, 1000))));
    (1..=REPLICAS).for_each(|replica| write(replica, documents(0, 100), true));
    let mut journal_bytes = 0;
    for round in 1..=500 {
        let flushes = round % (FLUSH_BYTES / 100_000) == 0;
        (1..=BUSY).for_each(|replica| write(replica, documents(round * 100, 100), flushes));
        write(BUSY + 1 + round % (REPLICAS - BUSY), documents(round * 100, 1), false);
        let files = entries(dir.path()).chain(entries(&dir.path().join("db")));
        let journals = files.filter(|path| path.extension().is_some_and(|extension| extension == "jnl"));
        journal_bytes = journal_bytes.max(journals.map(|path| allocated_bytes(&path).unwrap()).sum::<u64>());
    }
    println!(
        "threads {}, descriptors {}, peak memory {} MB, peak journals {} MB",
        counter("status", "Threads") - threads,
        entries(Path::new("/proc/self/fd")).count() - descriptors,
        counter("status", "VmHWM") / 1000,
        journal_bytes / 1_000_000,
    );
    drop(write);
    let (written, read, started) = (counter("io", "wchar"), counter("io", "rchar"), Instant::now());
    let _reopened = open(dir.path());
    let read = (counter("io", "rchar") - read) / 1_000_000;
    println!("written {} MB; opening took {:?} and read {read} MB", written / 1_000_000, started.elapsed());
}

fn engine_at(format: u32, dir: &Path) -> Writer {
    let engine = FjallEngine::open(dir, 16 << 20).unwrap();
    engine.set_format(format);
    (1..=REPLICAS).for_each(|replica| drop(engine.open_space(id(replica, 0)).unwrap()));
    Box::new(move |replica, batch, flushes| {
        let space = engine.open_space(id(replica, 0)).unwrap();
        space.apply(batch).and_then(|()| if flushes { space.flush() } else { Ok(()) }).unwrap();
    })
}

#[test]
#[ignore = "a measurement"]
fn one_keyspace() {
    replicas(|dir| engine_at(V3, dir));
}

#[test]
#[ignore = "a measurement"]
fn a_tree_each() {
    replicas(|dir| engine_at(V4, dir));
}

#[test]
#[ignore = "a measurement"]
fn a_keyspace_each() {
    replicas(|dir| -> Writer {
        let builder = Database::builder(dir).cache_size(16 << 20).max_cached_files(None);
        let database = builder.max_journaling_size(128 << 20).worker_threads(3).open().unwrap();
        let options = || KeyspaceCreateOptions::default().max_memtable_size(32 << 20);
        let all: Vec<_> =
            (1..=REPLICAS).map(|n| database.keyspace(&n.to_string(), options).unwrap()).collect();
        Box::new(move |replica: u64, batch: Batch, flushes: bool| {
            let mut changes = database.batch();
            for (key, value) in batch.changes {
                changes.insert(&all[replica as usize - 1], &*key, &*value.unwrap());
            }
            changes.commit().unwrap();
            database.persist(if flushes { PersistMode::SyncAll } else { PersistMode::Buffer }).unwrap();
        })
    });
}

/// Loads 200 MB into one tree, and overwrites as much at random.
#[test]
#[ignore = "a measurement"]
fn key_value_separation() {
    for (value_bytes, separates) in [(10_000, false), (10_000, true), (100_000, false), (100_000, true)] {
        let (dir, seqno) = (tempfile::tempdir().unwrap(), SequenceNumberCounter::default());
        let options = separates.then(KvSeparationOptions::default);
        let tree = tree::config(dir.path(), seqno.clone()).with_kv_separation(options).open().unwrap();
        let (keys, value) = (200_000_000 / value_bytes, noise(0, value_bytes as usize));
        for phase in ["load", "overwrite"] {
            let before = counter("io", "wchar");
            for n in 0..keys {
                let number = if phase == "load" { n } else { xxhash_rust::xxh3::xxh3_64(&hashed(n)) % keys };
                if tree.insert(hashed(number), &*value, seqno.next()).1 < FLUSH_BYTES && n + 1 < keys {
                    continue;
                }
                tree.flush_active_memtable(SeqNo::MAX).unwrap();
                let mut version = None;
                while version.replace(tree.current_version().id()).is_none_or(|old| Some(old) != version) {
                    tree.compact(Arc::new(tree::leveled(&tree)), SeqNo::MAX).unwrap();
                }
            }
            let (written, used) = (counter("io", "wchar") - before, allocated_bytes(dir.path()).unwrap());
            let (written, used) = (written / 1_000_000, used / 1_000_000);
            println!(
                "{value_bytes} bytes, separated {separates}, {phase}: written {written} MB, on disk {used} MB"
            );
        }
    }
}
