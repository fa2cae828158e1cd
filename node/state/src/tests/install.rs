//! Copying a shard: pages, installation, progress and raised positions.

use super::*;
use crate::documents::copy::Selection;
use crate::documents::install::{FLOOR_MAX, progress};
use crate::{collections_held, keys};

fn batch(step: u64, records: Vec<wire::CopyRecord>) -> wire::Command {
    let install = wire::Install { fill: 1, slice: 0, step, records, ..Default::default() };
    wire::Command { install: Some(Box::new(install)), ..Default::default() }
}

fn raise(floor: u64) -> wire::Command {
    wire::Command {
        raise: Some(Box::new(wire::Raise { fill: 1, floor, time_ms: 77, ..Default::default() })),
        ..Default::default()
    }
}

fn record(version: u64, removed: bool) -> wire::CopyRecord {
    let body = format!(r#"{{"v":{version}}}"#).into();
    wire::CopyRecord { collection: 1, id: "a".to_owned(), version, body, removed, ..Default::default() }
}

/// Copies in two hash ranges.
fn copy(source: &Shard, target: &mut Shard, middle: u64, bytes_max: usize) {
    for hashes in [0..=middle, middle + 1..=u64::MAX] {
        let collections = collections_held(&source.view).unwrap();
        let selection = Selection { collections, hashes, shard: 0..=u64::MAX, bytes_max };
        let mut next = Some(Bytes::new());
        while let Some(cursor) = next {
            let records;
            (records, next) = selection.page(&source.view, &cursor).unwrap();
            let mut documents = records.iter().filter(|record| record.idempotency.is_none());
            assert!(documents.all(|record| selection.hashes.contains(record.hashes().start())));
            target.apply(batch(target.index + 1, records));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn a_copy_has_the_same_documents_expiry_and_counts(log in log_strategy(30), middle in 0..u64::MAX, bytes in 1..300_usize) {
        let (mut source, mut target) = (Shard::default(), Shard::default());
        for command in log {
            source.apply(command);
        }
        copy(&source, &mut target, middle, bytes);
        copy(&source, &mut target, middle / 2, bytes);
        let contents = |shard: &Shard| {
            let (mut all, header) = (dump(&shard.view), shard.header());
            let ages = all.iter().filter(|(key, _)| key[0] == keys::IDEMPOTENCY_AGE).count();
            all.retain(|(key, _)| [keys::DOCUMENT, keys::EXPIRY].contains(&key[0]));
            (all, ages, header.documents, header.document_bytes, header.idempotency_records)
        };
        assert_eq!(contents(&source), contents(&target));
    }
}

#[test]
fn keys_from_the_same_log_position_of_two_shards_replay_and_expire() {
    let keyed = |key: &str| {
        let idempotency = Some(wire::Idempotency { key: key.to_owned(), ..Default::default() });
        command(5, vec![wire::Unit { idempotency, ..unit(vec![put(key, "{}")]) }])
    };
    let mut target = Shard::default();
    for key in ["a", "b"] {
        let mut source = Shard::default();
        let first = source.apply(keyed(key)).units.remove(0);
        copy(&source, &mut target, 0, 1000);
        assert_eq!(target.apply(keyed(key)).units, [wire::UnitReply { replayed: true, ..first }]);
    }
    target.apply(wire::Command { sweep: Some(wire::Sweep::default()), ..Default::default() });
    assert_eq!((target.header().idempotency_records, target.header().idempotency_bytes), (0, 0));
}

#[test]
fn the_newer_version_wins_and_a_late_page_undoes_no_removal() {
    let mut shard = Shard::default();
    let step =
        |shard: &Shard| progress(&batch(0, Vec::new()).install.unwrap(), |key| shard.view.get(key)).unwrap();
    let page = batch(1, vec![record(10, false)]);
    assert_eq!(step(&shard), 0);
    shard.apply(page.clone());
    shard.apply(batch(2, vec![record(5, false), record(7, true)]));
    assert_eq!(shard.read("a", 0).unwrap(), r#"{"v":10}"#);
    shard.apply(batch(9, vec![record(11, true)]));
    shard.apply(page.clone());
    assert_eq!((shard.read("a", 0), step(&shard)), (None, 9));
    shard.apply(raise(11));
    shard.apply(page);
    assert_eq!((shard.read("a", 0), step(&shard)), (None, u64::MAX));
}

#[test]
fn versions_stay_above_every_floor() {
    let (mut shard, mut last) = (Shard::default(), 0);
    for floor in [0, 1 << 40, 5, (1 << 41) - 1, u64::MAX] {
        shard.apply(raise(floor));
        let version = shard.op(1, put("a", "{}")).version;
        assert!(version > last.max(floor.min(FLOOR_MAX)), "{version} after {last} and floor {floor}");
        last = version;
    }
    assert_eq!(shard.header().time_ms, 77);
}

#[test]
fn malformed_records_are_skipped_and_callers_cannot_install() {
    let foreign = wire::IdempotencyRecord { key: keys::document_key(1, "a", None), ..Default::default() };
    let records = vec![
        wire::CopyRecord { idempotency: Some(foreign), ..Default::default() },
        wire::CopyRecord { flags: crate::CLAIM, ..record(1, false) },
        wire::CopyRecord { sort: Some(String::new()), ..record(1, false) },
        wire::CopyRecord { body: Bytes::new(), ..record(1, false) },
        record(u64::MAX, false),
    ];
    let mut shard = Shard::default();
    shard.apply(batch(1, records));
    assert!(collections_held(&shard.view).unwrap().is_empty());
    for command in [batch(2, Vec::new()), raise(1)] {
        assert!(crate::validate(&wire::Command { units: vec![unit(vec![check("a")])], ..command }).is_err());
    }
}
