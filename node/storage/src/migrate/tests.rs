//! Shared databases as earlier releases leave them: whole, partly moved, damaged, and on a full disk.

use std::ops::Bound::Unbounded;

use bytes::Bytes;
use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode};

use super::database::{LIVE, prefix};
use super::*;
use crate::config::FjallSizes;
use crate::keeper::entries;
use crate::store::fjall::gaps::Gap;
use crate::store::tests::damage::flip;
use crate::store::tests::{batch, content, id, noise, put};
use crate::store::value::{self, WHOLE};
use crate::store::{Engine, FjallEngine, verify_all};

const DROPPING: u8 = 2;
const KEYS: u64 = 200;

fn key(number: u64) -> String {
    format!("{number:04}")
}

fn stored_key(replica: u64, key: &[u8]) -> Vec<u8> {
    [&prefix(id(replica, 0))[..], key].concat()
}

fn value_of(replica: u64, number: u64) -> Bytes {
    noise(replica * 10_000 + number, 3000)
}

/// Writes a database in the shared layout.
struct Writer {
    data: Keyspace,
    registry: Keyspace,
    database: Database,
}

impl Writer {
    /// Three spaces in one table, over a table of older values. The last key of each is only in the journal.
    fn new(dir: &Path) -> Self {
        let database = Database::builder(dir.join(DATABASE)).open().unwrap();
        let [data, registry] =
            ["data", "spaces"].map(|name| database.keyspace(name, KeyspaceCreateOptions::default).unwrap());
        let writer = Self { data, registry, database };
        let all = || (1..=3).flat_map(|replica| (0..KEYS - 1).map(move |number| (replica, number)));
        all().for_each(|(replica, number)| writer.put(replica, number, b"old"));
        writer.data.rotate_memtable_and_wait().unwrap();
        all().for_each(|(replica, number)| writer.put(replica, number, &value_of(replica, number)));
        writer.data.rotate_memtable_and_wait().unwrap();
        for replica in 1..=3 {
            writer.register(replica, b"", &[LIVE]);
            writer.put(replica, KEYS - 1, &value_of(replica, KEYS - 1));
        }
        writer
    }

    fn put(&self, replica: u64, number: u64, value: &[u8]) {
        let key = key(number).into_bytes();
        self.data.insert(stored_key(replica, &key), value::encode(WHOLE, &key, value)).unwrap();
    }

    fn register(&self, replica: u64, suffix: &[u8], value: &[u8]) {
        let key = stored_key(replica, suffix);
        self.registry.insert(key.as_slice(), value::encode(WHOLE, &key, value)).unwrap();
    }

    fn close(self) {
        self.database.persist(PersistMode::SyncAll).unwrap();
    }
}

fn migrated(dir: &Path) -> FjallEngine {
    check_room(dir).unwrap();
    run(dir).unwrap();
    let names: Vec<_> = entries(dir).collect();
    assert!(names.iter().all(|path| path.extension().is_some_and(|it| it == "tree")), "{names:?}");
    FjallEngine::open(dir, 0, FjallSizes::STANDARD).unwrap()
}

fn assert_whole(engine: &FjallEngine, replica: u64) {
    let found = content(&*engine.open_space(id(replica, 0)).unwrap()).unwrap();
    let expected = (0..KEYS).map(|number| (Bytes::from(key(number)), value_of(replica, number)));
    assert!(found.into_iter().eq(expected), "{replica}");
}

#[test]
fn every_live_space_becomes_a_tree() {
    let temp = tempfile::tempdir().unwrap();
    for dir in [temp.path().to_owned(), temp.path().join("fjall")] {
        let writer = Writer::new(&dir);
        writer.register(2, b"", &[DROPPING]);
        writer.register(4, b"", &[LIVE]);
        writer.close();
        FjallEngine::open(&dir, 0, FjallSizes::STANDARD).unwrap_err();
        run(temp.path()).unwrap();
        let engine = FjallEngine::open(&dir, 0, FjallSizes::STANDARD).unwrap();
        assert_eq!(engine.spaces().unwrap(), [id(1, 0), id(3, 0), id(4, 0)]);
        assert_whole(&engine, 1);
        assert_whole(&engine, 3);
        assert!(content(&*engine.open_space(id(4, 0)).unwrap()).unwrap().is_empty());
        assert!(engine.damaged().is_empty() && verify_all(&engine).all(|step| step.is_ok()));
    }
}

#[test]
fn a_space_larger_than_a_table_is_copied_whole() {
    let dir = tempfile::tempdir().unwrap();
    let writer = Writer::new(dir.path());
    writer.register(4, b"", &[LIVE]);
    (0..20).for_each(|number| writer.put(4, number, &noise(number, 1 << 20)));
    writer.close();
    let found = content(&*migrated(dir.path()).open_space(id(4, 0)).unwrap()).unwrap();
    assert!(found.into_values().eq((0..20).map(|number| noise(number, 1 << 20))));
}

#[test]
fn an_interrupted_copy_counts_only_if_it_was_complete() {
    for (name, keys) in [("trash-copy-r1-g0.tree", KEYS), ("r1-g0.tree.new", 1), ("r1-g0.tree", 1)] {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        Writer::new(dir.path()).close();
        let space =
            FjallEngine::open(other.path(), 0, FjallSizes::STANDARD).unwrap().open_space(id(1, 0)).unwrap();
        space.apply(batch([put("newer", "value")])).unwrap();
        drop(space);
        fs::rename(other.path().join("r1-g0.tree"), dir.path().join(name)).unwrap();
        let engine = migrated(dir.path());
        assert_eq!(content(&*engine.open_space(id(1, 0)).unwrap()).unwrap().len() as u64, keys, "{name}");
        assert_whole(&engine, 2);
    }
}

#[test]
fn a_restored_copy_of_the_database_overrides_it() {
    let dir = tempfile::tempdir().unwrap();
    Writer::new(dir.path()).close();
    fs::rename(dir.path().join(DATABASE), complete_copy(dir.path(), DATABASE)).unwrap();
    FjallEngine::open(dir.path(), 0, FjallSizes::STANDARD).unwrap_err();
    fs::create_dir(dir.path().join(DATABASE)).unwrap();
    assert_whole(&migrated(dir.path()), 1);
}

#[test]
fn a_partly_created_database_is_deleted() {
    for left in [&[][..], &["lock", "0.jnl"], &["0.jnl", "version"]] {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(DATABASE)).unwrap();
        left.iter().for_each(|name| fs::write(dir.path().join(DATABASE).join(name), []).unwrap());
        assert_eq!(migrated(dir.path()).spaces().unwrap(), [], "{left:?}");
    }
}

#[test]
fn a_torn_journal_loses_only_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let (writer, torn) = (Writer::new(dir.path()), noise(0, 100));
    writer.put(1, KEYS, &torn);
    writer.put(1, KEYS + 1, b"after it");
    writer.close();
    let path = dir.path().join(DATABASE).join("0.jnl");
    let mut journal = fs::read(&path).unwrap();
    let at = memchr::memmem::find(&journal, &torn).unwrap();
    journal[at] ^= 1;
    fs::write(path, journal).unwrap();
    assert_whole(&migrated(dir.path()), 1);
}

#[test]
fn damage_costs_only_the_damaged_records() {
    let gap = Gap::between(&stored_key(2, key(99).as_bytes()), &stored_key(2, key(101).as_bytes()));
    for place in ["table", "value", "registry", "file"] {
        let dir = tempfile::tempdir().unwrap();
        let writer = Writer::new(dir.path());
        match place {
            "table" => flip(dir.path(), &value_of(2, 100)),
            "value" => writer.data.insert(stored_key(2, key(100).as_bytes()), "no checksum").unwrap(),
            "registry" => writer.register(2, b"any hash", &serde_json::to_vec(&gap).unwrap()),
            _ => mend::write_gaps(&dir.path().join(mend::GAPS), std::slice::from_ref(&gap)).unwrap(),
        }
        writer.close();
        let engine = migrated(dir.path());
        assert_whole(&engine, 1);
        assert_whole(&engine, 3);
        let hit = engine.open_space(id(2, 0)).unwrap();
        assert!(
            hit.get(key(100).as_bytes()).unwrap_err().is_damage(),
            "{place}: its older value must not show"
        );
        assert_eq!(hit.get(key(150).as_bytes()).unwrap(), Some(value_of(2, 150)));
        for reverse in [false, true] {
            let read: Vec<_> = hit.scan((Unbounded, Unbounded), reverse).collect();
            assert!(
                (90..=101).contains(&read.len()) && read.last().unwrap().is_err(),
                "{place}: {}",
                read.len()
            );
        }
        let after_the_gap = (std::ops::Bound::Included(Bytes::from(key(150))), Unbounded);
        assert_eq!(hit.scan(after_the_gap, false).map(Result::unwrap).count(), 50, "{place}");
        assert_eq!(Vec::from_iter(engine.damaged().into_iter().map(|(space, _)| space)), [id(2, 0)]);
    }
}

#[test]
fn a_gap_across_spaces_reaches_their_ends() {
    let dir = tempfile::tempdir().unwrap();
    Writer::new(dir.path()).close();
    let gap = Gap::between(&stored_key(1, key(190).as_bytes()), &stored_key(2, key(9).as_bytes()));
    mend::write_gaps(&dir.path().join(mend::GAPS), &[gap]).unwrap();
    let engine = migrated(dir.path());
    for (replica, expected) in [(1, [190, 0]), (2, [0, 190])] {
        let space = engine.open_space(id(replica, 0)).unwrap();
        let read = [false, true].map(|reverse| space.scan((Unbounded, Unbounded), reverse).flatten().count());
        assert_eq!(read, expected, "{replica}");
    }
    assert_whole(&engine, 3);
}

#[test]
fn damage_that_concerns_all_spaces_is_reported_and_the_database_is_kept() {
    for file in [mend::GAPS, "db/keyspaces/1/current"] {
        let dir = tempfile::tempdir().unwrap();
        Writer::new(dir.path()).close();
        mend::write_gaps(&dir.path().join(mend::GAPS), &[]).unwrap();
        let mut stored = fs::read(dir.path().join(file)).unwrap();
        *stored.last_mut().unwrap() ^= 1;
        fs::write(dir.path().join(file), stored).unwrap();
        assert!(run(dir.path()).unwrap_err().is_damage(), "{file}");
        assert!(dir.path().join(DATABASE).exists(), "{file}");
    }
}

#[test]
fn a_lack_of_room_names_the_amount_until_the_copy_has_begun() {
    let dir = tempfile::tempdir().unwrap();
    check_room(&dir.path().join("missing")).unwrap();
    Writer::new(dir.path()).close();
    let database = dir.path().join(DATABASE);
    let needed = allocated_bytes(&database).unwrap() + KEEP_FREE_BYTES;
    check_fits(&database, needed).unwrap();
    let refused = check_fits(&database, needed - 1).unwrap_err().to_string();
    assert!(refused.contains(&format!("needs {} MiB", needed.div_ceil(1 << 20))), "{refused}");
    fs::write(database.join(COPYING), []).unwrap();
    check_fits(&database, 0).unwrap();
}
