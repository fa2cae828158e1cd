//! Damaged files give an error or the right data, never a panic or older data (I10).

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{Fixture, Kind, batch, content, id, noise, open, put};
use crate::config::EngineKind;
use crate::store::{StoreError, open_damaged_sled, verify_all};

/// Fills a space with small and large values over several flushes and restarts, and returns its contents.
fn filled(fixture: &mut Fixture) -> BTreeMap<Bytes, Bytes> {
    for round in 0..3 {
        let space = fixture.space();
        for step in 0..40 {
            let changes = (0..10).map(|n| {
                let length = if n == 0 { 20_000 } else { 100 };
                put(format!("{:03}", (step * 17 + n * 5 + round * 3) % 300), noise(step + n, length))
            });
            space.apply(batch(changes)).unwrap();
        }
        space.flush().unwrap();
        drop(space);
        fixture.reopen();
    }
    let space = fixture.space();
    space.apply(batch([put("last", "change")])).unwrap();
    space.flush().unwrap();
    content(&*space).unwrap()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() { copy(&path, &target) } else { assert!(fs::copy(&path, &target).is_ok()) }
    }
}

fn read(kind: EngineKind, dir: &Path) -> Result<BTreeMap<Bytes, Bytes>, StoreError> {
    let space = open(kind, dir)?.open_space(id(1, 0))?;
    let found = content(&*space)?;
    for (key, value) in &found {
        assert_eq!(space.get(key)?.as_ref(), Some(value));
    }
    Ok(found)
}

fn flipped_bytes(kind: EngineKind, flips: u64) {
    let mut fixture = Fixture::new(Kind::Disk(kind));
    let expected = filled(&mut fixture);
    fixture.engine = None;
    let (mut refused, mut whole) = (0, 0);
    for seed in 0..flips {
        let target = tempfile::tempdir().unwrap();
        copy(fixture.dir.path(), target.path());
        let files = files(target.path());
        let random = noise(seed, 16);
        let number = |at: usize| usize::from_le_bytes(random[at..at + 8].try_into().unwrap());
        // Half of the flips in the largest file, where the data lies.
        let largest = files.iter().max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
        let file = if seed % 2 == 0 { largest } else { &files[number(0) % files.len()] };
        let mut data = fs::read(file).unwrap();
        if data.is_empty() {
            continue;
        }
        // Files end in zeros, where most flips would prove nothing.
        let used = data.iter().rposition(|byte| *byte != 0).map_or(data.len(), |last| last + 1);
        let at = number(8) % used;
        data[at] ^= 1 << (seed % 8);
        fs::write(file, data).unwrap();
        match read(kind, target.path()) {
            Ok(found) => {
                assert!(found == expected, "seed {seed}: {} at {at} changed what is read", file.display());
                whole += 1;
            }
            Err(_) => refused += 1,
        }
    }
    assert!(refused > 0 && whole > 0, "{refused} refused, {whole} whole: the test hits one kind only");
}

#[test]
fn flipped_byte_in_sled_is_refused_or_harmless() {
    flipped_bytes(EngineKind::Sled, 60);
}

#[test]
fn flipped_byte_in_fjall_is_named_as_damage_or_harmless() {
    let mut fixture = Fixture::new(Kind::Disk(EngineKind::Fjall));
    let expected = filled(&mut fixture);
    fixture.engine = None;
    let mut refused = 0;
    for file in files(fixture.dir.path()) {
        let whole = fs::read(&file).unwrap();
        let step = whole.len().div_ceil(24).max(1);
        for at in (0..whole.len()).step_by(step) {
            let mut data = whole.clone();
            data[at] ^= 1 << (at % 8);
            let target = tempfile::tempdir().unwrap();
            copy(fixture.dir.path(), target.path());
            fs::write(target.path().join(file.strip_prefix(fixture.dir.path()).unwrap()), data).unwrap();
            match read(EngineKind::Fjall, target.path()) {
                Ok(found) => assert!(found == expected, "{} at {at} changed what is read", file.display()),
                Err(StoreError::Damaged { .. }) => refused += 1,
                Err(told) => panic!("{} at {at}: {told}", file.display()),
            }
        }
    }
    assert!(refused > 0, "no flip was noticed");
}

#[test]
fn a_zero_filled_checkpoint_file_is_ignored() {
    let mut fixture = Fixture::new(Kind::Disk(EngineKind::Sled));
    let expected = filled(&mut fixture);
    fixture.engine = None;
    let checkpoint = fixture.dir.path().join(id(1, 0).to_string()).join("checkpoint");
    let bytes = fs::read(&checkpoint).unwrap();
    assert!(bytes.len() == 12 && bytes.iter().any(|byte| *byte != 0), "{bytes:?}");
    fs::write(&checkpoint, [0; 12]).unwrap();
    fixture.open();
    assert_eq!(content(&*fixture.space()).unwrap(), expected);
    fixture.engine = None;
    fs::write(&checkpoint, &bytes[..11]).unwrap();
    fixture.open();
    let refused = fixture.engine().open_space(id(1, 0)).unwrap_err();
    assert!(matches!(refused, StoreError::Damaged { .. }), "{refused}");
}

#[test]
fn sled_data_older_than_its_checkpoint_is_refused() {
    let mut fixture = Fixture::new(Kind::Disk(EngineKind::Sled));
    let expected = filled(&mut fixture);
    fixture.engine = None;
    let space_dir = fixture.dir.path().join(id(1, 0).to_string());
    let older = tempfile::tempdir().unwrap();
    copy(&space_dir, older.path());
    fixture.open();
    let space = fixture.space();
    assert_eq!(content(&*space).unwrap(), expected);
    space.apply(batch([put("newer", "value")])).unwrap();
    space.flush().unwrap();
    drop(space);
    fixture.engine = None;
    for name in ["db", "conf"] {
        fs::copy(older.path().join(name), space_dir.join(name)).unwrap();
    }
    for path in files(&space_dir).iter().filter(|path| path.to_string_lossy().contains("snap.")) {
        fs::remove_file(path).unwrap();
    }
    fixture.open();
    let refused = fixture.engine().open_space(id(1, 0)).unwrap_err();
    assert!(matches!(refused, StoreError::Damaged { .. }), "{refused}");
    fixture.engine().drop_space(id(1, 0)).unwrap();
    assert!(content(&*fixture.space()).unwrap().is_empty(), "a quarantined space makes room for a new one");
}

/// Flips a bit wherever a file of the engine holds the start of `value`, except in fjall's journals.
pub(crate) fn flip(dir: &Path, value: &[u8]) {
    use std::os::unix::fs::FileExt as _;
    let mut flips = 0;
    for path in files(dir).iter().filter(|path| path.extension().is_none_or(|extension| extension != "jnl")) {
        let Ok(data) = fs::read(path) else { continue };
        for (at, _) in data.windows(32).enumerate().filter(|(_, window)| *window == &value[..32]) {
            let file = fs::File::options().write(true).open(path).unwrap();
            file.write_all_at(&[value[0] ^ 1], at as u64).unwrap();
            flips += 1;
        }
    }
    assert!(flips > 0, "no file holds the value");
}

/// An open engine with three spaces, all cached. One value of the second is damaged on the disk.
fn damaged_while_open(kind: Kind) -> Fixture {
    let fixture = Fixture::new(kind);
    let value = |replica: u64, key: u64| noise(replica * 1000 + key, 3000);
    for replica in 1..=3 {
        let space = fixture.engine().open_space(id(replica, 0)).unwrap();
        for key in 0..200 {
            space.apply(batch([put(format!("{key:03}"), value(replica, key))])).unwrap();
        }
        space.flush().unwrap();
    }
    assert_eq!(content(&*fixture.engine().open_space(id(2, 0)).unwrap()).unwrap().len(), 200);
    let bytes: usize = verify_all(fixture.engine()).map(Result::unwrap).sum();
    assert!(bytes > 3 * 200 * 3000, "{kind:?}: only {bytes} bytes were verified");
    flip(fixture.dir.path(), &value(2, 100));
    fixture
}

#[test]
fn verification_reads_past_the_cache_and_names_the_space() {
    for kind in [Kind::Disk(EngineKind::Sled), Kind::Disk(EngineKind::Fjall)] {
        let fixture = damaged_while_open(kind);
        let found: Vec<_> = verify_all(fixture.engine()).filter_map(Result::err).collect();
        assert!(
            matches!(found[..], [(space, StoreError::Damaged { .. })] if space == id(2, 0)),
            "{kind:?}: {found:?}"
        );
    }
}

#[test]
fn verification_of_a_replica_reads_only_its_files() {
    for kind in [EngineKind::Sled, EngineKind::Fjall] {
        let fixture = damaged_while_open(Kind::Disk(kind));
        for replica in 1..=3 {
            let steps: Vec<_> = fixture.engine().verify(id(replica, 0).replica).collect();
            assert!(!steps.is_empty(), "{kind:?}");
            assert_eq!(steps.iter().any(Result::is_err), replica == 2, "{kind:?}");
        }
    }
}

#[test]
fn verification_finds_nothing_during_writes_and_after_restarts() {
    for kind in [EngineKind::Sled, EngineKind::Fjall] {
        let mut fixture = Fixture::new(Kind::Disk(kind));
        for _ in 0..3 {
            let space = fixture.space();
            std::thread::scope(|scope| {
                let writer = scope.spawn(|| {
                    for step in 0..1500 {
                        let value = noise(step, 100 + step as usize * 7 % 9000);
                        space.apply(batch([put(format!("{}", step % 70), value)])).unwrap();
                    }
                });
                while !writer.is_finished() {
                    verify_all(fixture.engine()).collect::<Result<Vec<_>, _>>().unwrap();
                }
            });
            drop(space);
            fixture.reopen();
        }
    }
}

#[test]
fn verification_of_sled_finds_a_zeroed_sector_anywhere_in_a_segment() {
    use std::os::unix::fs::FileExt as _;
    const SEGMENT: usize = 512 << 10;
    let fixture = Fixture::new(Kind::Disk(EngineKind::Sled));
    let space = fixture.space();
    for key in 0..3000 {
        space.apply(batch([put(format!("{key:04}"), noise(key, 300))])).unwrap();
    }
    space.flush().unwrap();
    let path = fixture.dir.path().join(id(1, 0).to_string()).join("db");
    let (whole, file) = (fs::read(&path).unwrap(), fs::File::options().write(true).open(&path).unwrap());
    let position =
        |at: &usize| u64::from_le_bytes(whole[at + 4..at + 12].try_into().unwrap()) ^ (u64::MAX >> 1);
    let oldest = (0..whole.len()).step_by(SEGMENT).min_by_key(position).unwrap();
    for (from, bytes) in [(0, 4096), (100 << 10, 4096), (SEGMENT / 2, SEGMENT / 2)] {
        let at = oldest + from;
        file.write_all_at(&vec![0; bytes], at as u64).unwrap();
        assert!(
            verify_all(fixture.engine()).any(|step| step.is_err_and(|(_, error)| error.is_damage())),
            "{from}"
        );
        file.write_all_at(&whole[at..at + bytes], at as u64).unwrap();
        assert!(verify_all(fixture.engine()).all(|step| step.is_ok()));
    }
}

#[test]
fn a_sled_space_that_is_refused_opens_for_recovery_with_its_earlier_writes() {
    let mut fixture = Fixture::new(Kind::Disk(EngineKind::Sled));
    for key in 0..2 {
        fixture.space().apply(batch([put(format!("{key}"), noise(key, 100))])).unwrap();
        fixture.space().flush().unwrap();
    }
    fixture.engine = None;
    flip(fixture.dir.path(), &noise(1, 100));
    fixture.open();
    assert!(fixture.engine().open_space(id(1, 0)).unwrap_err().is_damage());
    let space = open_damaged_sled(fixture.engine(), fixture.dir.path(), id(1, 0)).unwrap();
    assert_eq!(Vec::from_iter(content(&*space).unwrap().into_values()), [noise(0, 100)]);
}

#[test]
fn sled_does_not_open_past_damage_in_the_middle_of_its_log() {
    let mut fixture = Fixture::new(Kind::Disk(EngineKind::Sled));
    let space = fixture.space();
    for key in 0..6000 {
        space.apply(batch([put(format!("{key:04}"), noise(key, 300))])).unwrap();
    }
    space.flush().unwrap();
    drop(space);
    fixture.engine = None;
    flip(fixture.dir.path(), &noise(1000, 300));
    fixture.open();
    let refused = fixture.engine().open_space(id(1, 0)).unwrap_err();
    assert!(refused.is_damage() && refused.to_string().contains("the segment at offset"), "{refused}");
}
