//! Targets that start from seeds end up like those that are copied through their logs.

use borough_node_storage::store::{Batch, Engine as _, MemoryEngine, SpaceId, StoreError};
use borough_proto::ReplicaId;
use borough_proto::cluster::format;

use super::*;
use crate::reshard::seed::{Checkpoint, Seeder, Target};
use crate::tests::ttl;

const THIRDS: [HashRange; 3] = [
    HashRange { first: 0, last: u64::MAX / 3 },
    HashRange { first: u64::MAX / 3 + 1, last: u64::MAX / 3 * 2 },
    HashRange { first: u64::MAX / 3 * 2 + 1, last: u64::MAX },
];

type Shards = Vec<(HashRange, Shard)>;

fn at_format_6(shard: Shard) -> Shard {
    in_format(format::V6, shard)
}

/// A source whose index is built.
fn built(changes_bytes_max: u64) -> Shards {
    let mut shard = at_format_6(source(100, changes_bytes_max));
    let backfill =
        wire::index_task::Task::Backfill(wire::Backfill { index: index().id, ..Default::default() });
    let index_task = Some(Box::new(wire::IndexTask { task: Some(backfill) }));
    shard.apply(wire::Command { index_task, ..Default::default() });
    vec![(HashRange::ALL, shard)]
}

/// Takes a checkpoint of `source`, and returns the targets with the hashes of their seeds.
fn seed(source: &mut Shard) -> Result<(Shards, Vec<Bytes>), StoreError> {
    seed_with(source, index(), &THIRDS)
}

pub(super) fn seed_with(
    source: &mut Shard,
    index: wire::IndexInfo,
    parts: &[HashRange],
) -> Result<(Shards, Vec<Bytes>), StoreError> {
    source.apply(task(RESHARD, Task::Begin(u64::MAX)));
    let (before, entry) =
        (dump(&source.view), task(RESHARD, Task::Checkpoint(wire::CreateTarget { indexes: vec![index] })));
    source.apply(entry.clone());
    assert!(dump(&source.view) == before, "a checkpoint changes nothing");
    let checkpoint = Checkpoint::of(source.index, &entry).unwrap();
    assert!(checkpoint.is_journaled(&source.header()));

    let engine = MemoryEngine::new();
    let space = |hashes: HashRange| {
        engine.open_space(SpaceId { replica: ReplicaId(hashes.first), generation: 1 }).unwrap()
    };
    let targets = parts.iter().map(|&hashes| Target { hashes, space: space(hashes) }).collect();
    let mut seeder = Seeder::new(0, checkpoint, |key| source.view.get(key), targets)?;
    before.into_iter().try_for_each(|(key, value)| seeder.add(&key, value))?;
    let seeded = seeder.finish()?;
    // A power loss keeps only what is durable.
    engine.crash(0);
    let target = |(hashes, index): (HashRange, u64)| {
        let shard = Shard { index, ..Shard::default() };
        let changes = dump(&*space(hashes)).into_iter().map(|(key, value)| (key, Some(value))).collect();
        shard.view.write(Batch { changes });
        (hashes, shard)
    };
    let targets = parts.iter().copied().zip(seeded.iter().map(|seeded| seeded.index)).map(target).collect();
    Ok((targets, seeded.into_iter().map(|seeded| seeded.hash).collect()))
}

/// Completes the `seeded` targets, and compares them with a copy of the sealed source.
fn compare(sources: &mut [(HashRange, Shard)], mut seeded: Shards) -> Result<(), TestCaseError> {
    let mut copied: Shards = THIRDS.map(|hashes| (hashes, at_format_6(target()))).into();
    switch(sources, &mut seeded);
    switch(sources, &mut copied);
    let mut reserved = records(sources, &[keys::RESERVED_CHANGE]);
    reserved.retain(|_, _| sources[0].1.header().copies_reserves);
    for targets in [&seeded, &copied] {
        prop_assert_eq!(&records(targets, &[keys::RESERVED_CHANGE]), &reserved);
    }
    let kinds =
        [keys::DOCUMENT, keys::EXPIRY, keys::ROW, keys::CHANGE, keys::SUBSCRIPTION, keys::COLLECTION_SIZE];
    for (seeded, copied) in seeded.chunks(1).zip(copied.chunks(1)) {
        prop_assert_eq!(records(seeded, &kinds), records(copied, &kinds));
        prop_assert_eq!(counters(seeded), counters(copied));
        prop_assert_eq!(rules(&seeded[0].1).reserved_bytes(), rules(&copied[0].1).reserved_bytes());
        // A target removes old idempotency records by itself.
        let remembered = records(seeded, &[keys::IDEMPOTENCY]);
        prop_assert!(records(copied, &[keys::IDEMPOTENCY]).keys().all(|key| remembered.contains_key(key)));
        let header = seeded[0].1.header();
        prop_assert_eq!(header.idempotency_records, remembered.len() as u64);
        prop_assert_eq!(records(seeded, &[keys::IDEMPOTENCY_AGE]).len(), remembered.len());
        prop_assert!(header.is_filled() && header.measured);
    }
    Ok(())
}

fn check_seeds(case: Case, format: u32) -> Result<(), TestCaseError> {
    let mut sources = built(case.changes_bytes_max);
    sources[0].1.apply(wire::Command { format, ..Default::default() });
    let (before, after) = case.log.split_at(case.begins_at.min(case.log.len()));
    before.iter().for_each(|command| write(&mut sources, command));
    let (mut targets, _) = seed(&mut sources[0].1).unwrap();
    for (number, command) in after.iter().enumerate() {
        write(&mut sources, command);
        if case.pages_at.contains(&number) {
            targets.iter_mut().for_each(|to| drop(copy(&sources[0], to)));
        }
    }
    compare(&mut sources, targets)
}

proptest! {
    #[test]
    fn seeded_targets_equal_copied_ones(case in cases(), format in prop_oneof![Just(format::V6), Just(format::V7)]) {
        check_seeds(case, format)?;
    }
}

#[test]
fn a_seed_that_loses_documents_is_caught() {
    let mut sources = built(u64::MAX);
    (0..20).for_each(|id| drop(write_one(&mut sources[0].1, &id.to_string(), "{}")));
    PLANTED.set(Some(Defect::SeedLosesDocuments));
    let (targets, _) = seed(&mut sources[0].1).unwrap();
    PLANTED.set(None);
    assert!(compare(&mut sources, targets).is_err());
}

/// Each target gets several pages of idempotency records and backlog entries.
fn with_many_keys() -> Shards {
    let mut sources = built(u64::MAX);
    let keyed = |number: u32| {
        let idempotency = Some(wire::Idempotency { key: format!("{number:0200}"), ..Default::default() });
        let op = ttl(put(&number.to_string(), &format!(r#"{{"x":"{number}"}}"#)), 1000);
        wire::Unit { idempotency, ..unit(vec![op]) }
    };
    for entry in 0..40 {
        sources[0].1.apply(command(1, (entry * 100..(entry + 1) * 100).map(keyed).collect()));
    }
    sources
}

#[test]
fn seeds_of_many_pages_are_equal_unless_their_sources_differ() {
    let (mut sources, mut other) = (with_many_keys(), with_many_keys());
    let (targets, hashes) = seed(&mut sources[0].1).unwrap();
    assert!(targets.iter().all(|(_, shard)| shard.index > 1));

    let key = crate::document_key(1, &id_in(THIRDS[1]), None);
    let record = [&other[0].1.view.get(&key).unwrap().unwrap()[..], b" "].concat();
    other[0].1.view.write(Batch { changes: vec![(key, Some(record.into()))] });
    let (others, other_hashes) = seed(&mut other[0].1).unwrap();
    for (nth, is_same) in [true, false, true].into_iter().enumerate() {
        assert_eq!(hashes[nth] == other_hashes[nth], is_same);
        assert_eq!(dump(&targets[nth].1.view) == dump(&others[nth].1.view), is_same);
    }
    compare(&mut sources, targets).unwrap();
}

#[test]
fn a_source_without_all_rows_of_an_index_gives_no_seeds() {
    let error = seed(&mut at_format_6(source(0, u64::MAX))).unwrap_err();
    assert!(matches!(error, StoreError::Engine { .. }), "{error}");
}

#[test]
fn a_document_whose_expiry_waits_for_a_restore_expires_in_its_target() {
    let mut sources = built(u64::MAX);
    let shard = &mut sources[0].1;
    let info =
        wire::SubscriptionInfo { id: 3, revision: 9, collection: 1, restoring: true, ..Default::default() };
    shard.apply(queue_task(QueueTask::Define(info)));
    shard.op(1, ttl(put("a", "{}"), 10));
    let sweep = Some(wire::Sweep { expire_max: 1, ..Default::default() });
    shard.apply(wire::Command { sweep, ..command(100, Vec::new()) });
    let (targets, _) = seed(shard).unwrap();
    assert_eq!([&sources, &targets].map(|shards| records(shards, &[keys::EXPIRY]).len()), [0, 1]);
}
