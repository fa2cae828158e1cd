//! Equal replicas have equal hashes on every engine, and different replicas do not.

use borough_node_storage::store::Batch;
use borough_proto::cluster::replicas::ContentHash;

use super::*;
use crate::raft::{ContentHashError, Scrub};

const ENGINES: [Option<EngineKind>; 3] = [None, Some(EngineKind::Sled), Some(EngineKind::Fjall)];

fn put(id: &str, json: &str) -> wire::Command {
    let put = wire::Put { document: json.to_owned().into(), ..Default::default() };
    let action = Some(wire::op::Action::Put(put));
    let op = wire::Op { collection: 1, id: id.to_owned(), action, ..Default::default() };
    let unit = wire::Unit { ops: vec![op], ..Default::default() };
    wire::Command { stamp_ms: 1_000, units: vec![unit], ..Default::default() }
}

fn entries() -> Vec<Entry> {
    (1..=20)
        .map(|index| normal(3, index, &put(&format!("user-{}", index % 7), &format!("{{\"n\":{index}}}"))))
        .collect()
}

fn hash(state: &ReplicaState) -> ContentHash {
    state.content_hash(|| true).unwrap()
}

fn write(state: &ReplicaState, key: &[u8], value: Option<&[u8]>) {
    let change = (Bytes::copy_from_slice(key), value.map(Bytes::copy_from_slice));
    state.space().space.apply(Batch { changes: vec![change] }).unwrap();
}

#[test]
fn the_same_log_gives_the_same_hash_on_every_engine_in_whatever_batches() {
    let mut hashes = Vec::new();
    for kind in ENGINES {
        for size in [1, 6, 20] {
            let dir = tempfile::tempdir().unwrap();
            let (engine, wal) = (engine(kind, &dir.path().join("engine")), open_wal(&dir.path().join("log")));
            let state = open_replica(1, &engine, &wal);
            runtime().block_on(async {
                for batch in entries().chunks(size) {
                    apply(&state, batch).await;
                }
            });
            hashes.push(hash(&state));
            wal.close();
        }
    }
    let first = hashes.first().unwrap();
    assert_eq!((first.applied_index, first.applied_term), (20, 3));
    assert!(first.records >= 7 && first.bytes > 0, "{first:?}");
    assert!(hashes.iter().all(|hash| hash == first), "{hashes:?}");
}

#[test]
fn one_changed_byte_changes_the_hash_until_it_is_restored() {
    for kind in ENGINES {
        let dir = tempfile::tempdir().unwrap();
        let (engine, wal) = (engine(kind, &dir.path().join("engine")), open_wal(&dir.path().join("log")));
        let state = open_replica(1, &engine, &wal);
        runtime().block_on(apply(&state, &entries()));
        let before = hash(&state);
        let key = borough_state::document_key(1, "user-3", None);
        let stored = state.space().space.get(&key).unwrap().unwrap();
        for at in [0, stored.len() / 2, stored.len() - 1] {
            let mut changed = stored.to_vec();
            changed[at] ^= 1;
            write(&state, &key, Some(&changed));
            let after = hash(&state);
            assert_ne!(after.hash, before.hash, "{kind:?}, byte {at}");
            assert_eq!(ContentHash { hash: before.hash.clone(), ..after }, before);
        }
        write(&state, &key, Some(&stored));
        assert_eq!(hash(&state), before);
        wal.close();
    }
}

#[test]
fn the_hash_covers_key_boundaries_but_not_rafts_keys() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, wal) = (engine(None, dir.path()), open_wal(&dir.path().join("log")));
    let state = open_replica(1, &engine, &wal);
    let empty = hash(&state);
    write(&state, b"r/anything", Some(b"of this replica"));
    assert_eq!(hash(&state), empty);
    write(&state, b"key", Some(b"value"));
    let one = hash(&state);
    write(&state, b"key", None);
    write(&state, b"keyv", Some(b"alue"));
    let other = hash(&state);
    assert_eq!(one.bytes, other.bytes);
    assert_ne!(one.hash, other.hash);
    wal.close();
}

#[test]
fn the_hash_is_of_one_moment_while_writes_go_on() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, wal) = (engine(None, dir.path()), open_wal(&dir.path().join("log")));
    let state = open_replica(1, &engine, &wal);
    for number in 0..4_000_u32 {
        write(&state, &number.to_be_bytes(), Some(&[7; 1000]));
    }
    let before = hash(&state);
    let written = std::cell::Cell::new(0_u32);
    let meanwhile = state.content_hash(|| {
        // Write far ahead of the scan.
        let number = 3_999 - written.get();
        write(&state, &number.to_be_bytes(), Some(b"new"));
        written.set(written.get() + 1);
        true
    });
    assert!(written.get() > 2, "it was one chunk");
    assert_eq!(meanwhile.unwrap(), before);
    assert_ne!(hash(&state).hash, before.hash);
    wal.close();
}

#[test]
fn hashing_can_be_cancelled() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, wal) = (engine(None, dir.path()), open_wal(&dir.path().join("log")));
    let state = open_replica(1, &engine, &wal);
    write(&state, b"key", Some(b"value"));
    assert!(matches!(state.content_hash(|| false), Err(ContentHashError::Cancelled)));
    wal.close();
}

/// Hashes 2 MB at a marker, calling `meanwhile` with the step's number before each step. The overlay holds 100 kB.
fn hash_at_marker(summed: bool, meanwhile: impl Fn(&ReplicaState, u32)) -> Result<ContentHash, StoreError> {
    let dir = tempfile::tempdir().unwrap();
    let (engine, wal) = (engine(None, dir.path()), open_wal(&dir.path().join("log")));
    let state = open_replica_with_overlay(1, &engine, &wal, 100_000).unwrap();
    for number in 0..2_000_u32 {
        write(&state, &(number * 2).to_be_bytes(), Some(&[7; 1000]));
    }
    let marker = if summed { Scrub::marker() } else { proposal(&wire::ScrubMarker { marker: true, summed }) };
    let marker = Entry { log_id: log_id(1, 1), payload: EntryPayload::Normal(marker) };
    runtime().block_on(apply(&state, &[marker]));
    let (mut hashing, mut steps) = (state.scrub.take().unwrap(), 0);
    let hashed = loop {
        meanwhile(&state, steps);
        steps += 1;
        match hashing.step() {
            Ok(Some(_)) => {}
            ended => break ended.map(|_| hashing.finish()),
        }
    };
    assert_eq!(engine.spaces().unwrap().len(), 1, "the spill is left");
    wal.close();
    hashed
}

#[test]
fn writes_cannot_outrun_the_hash_at_a_marker() {
    // Overwrites, deletes and inserts on both sides of the scan, some keys again and again.
    let churn = |state: &ReplicaState, step: u32| {
        for number in (0..100_u32).map(|n| (n * 397 + step * 46) % 4_100).chain([3_998, 3_999]) {
            let value = number.to_le_bytes().repeat(step as usize + 1);
            write(
                state,
                &number.to_be_bytes(),
                (!(number + step).is_multiple_of(3)).then_some(value.as_slice()),
            );
        }
    };
    // Each of these replaces more than the overlay holds.
    let bursts = |state: &ReplicaState, step: u32| (0..5).for_each(|part| churn(state, step * 5 + part));
    let at_rest = hash_at_marker(true, |_, _| {}).unwrap();
    assert_eq!(hash_at_marker(true, churn).unwrap(), at_rest);
    assert_eq!(hash_at_marker(true, bursts).unwrap(), at_rest);
    let ordered = hash_at_marker(false, |_, _| {}).unwrap();
    assert_eq!(hash_at_marker(false, churn).unwrap(), ordered);
    assert_eq!(ContentHash { hash: at_rest.hash.clone(), ..ordered }, at_rest);
}

#[test]
fn the_summed_hash_tells_values_and_their_keys_apart() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, wal) = (engine(None, dir.path()), open_wal(&dir.path().join("log")));
    let state = open_replica(1, &engine, &wal);
    let hashes = [[b"1", b"2"], [b"2", b"1"], [b"1", b"1"], [b"2", b"2"]].map(|[a, b]| {
        write(&state, b"a", Some(a));
        write(&state, b"b", Some(b));
        let mut hashing = state.begin_hash(true);
        while hashing.step().unwrap().is_some() {}
        hashing.finish().hash
    });
    assert_eq!(std::collections::BTreeSet::from(hashes).len(), 4);
    wal.close();
}
