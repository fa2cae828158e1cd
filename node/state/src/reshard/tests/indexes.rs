//! Indexes that are built while their shard is split or merged.

use borough_proto::cluster::format;
use borough_proto::wire::index_task::Task as IndexTask;

use super::*;
use crate::index::{Index, Indexes, next_backfill};

const LATE: u32 = 20;
/// No index has a row for it.
const MISFIT: &str = r#"{"y":{"z":1}}"#;

fn late() -> wire::IndexInfo {
    let fields = vec![wire::IndexField { path: "y".to_owned(), ..Default::default() }];
    wire::IndexInfo { id: LATE, fields, round: 1, state: wire::IndexState::Building.into(), ..index() }
}

fn stored(shard: &Shard) -> Index {
    Index::clone(Indexes::load(&shard.view).unwrap().get(1, LATE).unwrap())
}

fn index_task(shard: &mut Shard, task: IndexTask) {
    let index_task = Some(Box::new(wire::IndexTask { task: Some(task) }));
    shard.apply(wire::Command { index_task, ..Default::default() });
}

fn put_all(shards: &mut [(HashRange, Shard)], ids: std::ops::Range<u32>, body: &str) {
    write(shards, &command(1, ids.map(|id| unit(vec![put(&id.to_string(), body)])).collect()));
}

/// The targets get the index while they have misfits, which the sources then repair up to the id `repaired`.
fn build_meanwhile(from: &[HashRange], to: &[HashRange], repaired: u32) -> Vec<(HashRange, Shard)> {
    let mut sources: Vec<_> =
        from.iter().map(|&hashes| (hashes, in_format(format::V7, source(0, u64::MAX)))).collect();
    let mut targets: Vec<_> = to.iter().map(|&hashes| (hashes, in_format(format::V7, target()))).collect();
    put_all(&mut sources, 0..10, MISFIT);
    put_all(&mut sources, 10..30, r#"{"y":"old"}"#);
    begin(&mut sources);
    for to in &mut targets {
        for from in &sources {
            while !copy(from, to).1 {}
        }
        to.1.apply(task(RESHARD, Task::Index(wire::IndexTarget { indexes: vec![late()], step: None })));
        while !stored(&to.1).built {
            let (step, _) = next_backfill(&to.1.view, &stored(&to.1), 4).unwrap();
            to.1.apply(task(
                RESHARD,
                Task::Index(wire::IndexTarget { indexes: vec![late()], step: Some(step) }),
            ));
        }
    }
    put_all(&mut sources, 0..repaired, r#"{"y":"repaired"}"#);
    for (_, shard) in &mut sources {
        index_task(shard, IndexTask::Define(late()));
        index_task(shard, IndexTask::Backfill(wire::Backfill { index: LATE, ..Default::default() }));
        if stored(shard).violations == 0 {
            index_task(shard, IndexTask::Round(wire::IndexRound { index: LATE, round: 2, ready: false }));
        }
    }
    put_all(&mut sources, 25..40, r#"{"y":"new"}"#);
    switch(&mut sources, &mut targets);
    assert_eq!(records(&targets, &[keys::ROW]), records(&sources, &[keys::ROW]));
    assert_eq!(records(&targets, &[keys::VIOLATION]), BTreeMap::new());
    targets
}

const SHAPES: [(&[HashRange], &[HashRange]); 2] =
    [(&[HashRange::ALL], &[LOW, HIGH]), (&[LOW, HIGH], &[HashRange::ALL])];

#[test]
fn targets_serve_an_index_that_their_sources_have_completed() {
    for (from, to) in SHAPES {
        let targets = build_meanwhile(from, to, 10);
        for (_, shard) in &targets {
            assert!(stored(shard).is_complete() && stored(shard).info.round == 2, "{:?}", stored(shard));
        }
    }
}

#[test]
fn targets_find_the_misfits_of_a_source_again() {
    for (from, to) in SHAPES {
        let mut targets = build_meanwhile(from, to, 9);
        for (_, shard) in &mut targets {
            assert!(!stored(shard).built && stored(shard).info.round == 1, "{:?}", stored(shard));
            index_task(shard, IndexTask::Backfill(wire::Backfill { index: LATE, ..Default::default() }));
        }
        assert_eq!(targets.iter().map(|(_, shard)| stored(shard).violations).sum::<u64>(), 1);
    }
}
