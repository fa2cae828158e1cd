//! One shard in the rounds of a build.

use borough_proto::cluster::format::{V3, V4, V8};
use borough_proto::wire::index_task::Task;
use borough_proto::wire::step::Kind;
use borough_proto::wire::{self, OpStatus, Txn};
use bytes::Bytes;

use crate::index::{Index, Indexes, next_backfill, progress, violations};
use crate::maintenance::leftovers::has_deleted_key;
use crate::tests::{Shard, check, command, delete, given, put, statuses, ttl, unit};
use crate::txn::step_unit;

const INDEX: u32 = 2;
const FITS: &str = r#"{"name":"ada"}"#;
const MISFIT: &str = r#"{"name":7}"#;

fn run(shard: &mut Shard, task: Task) {
    let index_task = Some(Box::new(wire::IndexTask { task: Some(task) }));
    shard.apply(wire::Command { index_task, ..Default::default() });
}

fn defined(round: u32) -> Shard {
    let (mut shard, field) =
        (Shard::default(), wire::IndexField { path: "name".into(), ..Default::default() });
    let info = wire::IndexInfo { id: INDEX, collection: 1, fields: vec![field], round, ..Default::default() };
    run(&mut shard, Task::Define(info));
    shard
}

fn built(round: u32) -> Shard {
    let mut shard = defined(round);
    backfill(&mut shard, usize::MAX);
    shard
}

fn index(shard: &Shard) -> Index {
    Index::clone(Indexes::load(&shard.view).unwrap().get(1, INDEX).unwrap())
}

fn backfill(shard: &mut Shard, documents: usize) {
    let (step, _) = next_backfill(&shard.view, &index(shard), documents).unwrap();
    run(shard, Task::Backfill(step));
}

fn enter(shard: &mut Shard, round: u32, ready: bool) {
    run(shard, Task::Round(wire::IndexRound { index: INDEX, round, ready }));
}

/// The listed documents, which must be as many as the shard reports.
fn listed(shard: &Shard) -> Vec<Bytes> {
    let listed = violations(&shard.view, INDEX, &[], 100).unwrap();
    assert_eq!(index(shard).violations, listed.len() as u64);
    listed.into_iter().map(|(key, _)| key).collect()
}

fn serves_queries(shard: &Shard) -> bool {
    Indexes::load(&shard.view).unwrap().is_built(1, INDEX)
}

#[test]
fn a_misfit_is_listed_once_on_either_side_of_the_backfill() {
    let (mut shard, ids) = (defined(1), ["a", "b", "c", "d"]);
    ids.iter().for_each(|id| drop(shard.op(0, put(id, FITS))));
    backfill(&mut shard, 2);
    for id in ids.iter().chain(&ids) {
        assert_eq!(shard.op(0, put(id, MISFIT)).status(), OpStatus::Replaced);
    }
    assert_eq!(listed(&shard).len(), 2);
    backfill(&mut shard, usize::MAX);
    assert_eq!(shard.op(0, put("e", MISFIT)).status(), OpStatus::Created);
    assert_eq!(listed(&shard).len(), 5);
    shard.op(0, put("a", FITS));
    shard.op(0, delete("b"));
    assert_eq!(listed(&shard).len(), 3);
    assert!(!serves_queries(&shard));
}

#[test]
fn the_size_of_a_value_is_that_of_its_folding() {
    // The Kelvin sign has three bytes, and folds to `k`.
    let body = format!(r#"{{"name":"Ju\u0308rgen {}"}}"#, "\u{212a}".repeat(400));
    for (folds_unicode, status) in [(false, OpStatus::BadValue), (true, OpStatus::Created)] {
        let field =
            wire::IndexField { path: "name".into(), ignore_case: true, folds_unicode, ..Default::default() };
        let (mut shard, fields) = (Shard::default(), vec![field]);
        run(
            &mut shard,
            Task::Define(wire::IndexInfo { id: INDEX, collection: 1, fields, ..Default::default() }),
        );
        backfill(&mut shard, usize::MAX);
        let reply =
            shard.apply(wire::Command { format: V8, ..command(0, vec![unit(vec![put("a", &body)])]) });
        assert_eq!(reply.units[0].ops[0].status(), status);
    }
}

#[test]
fn a_unit_that_fails_neither_lists_nor_repairs() {
    let mut shard = built(1);
    shard.op(0, put("old", MISFIT));
    for op in [put("new", MISFIT), put("old", FITS)] {
        let fails = given(check("missing"), |condition| condition.if_present = true);
        shard.apply(command(0, vec![unit(vec![op, fails])]));
    }
    shard.apply(command(0, vec![unit(vec![put("a", MISFIT), put("b", MISFIT)])]));
    assert_eq!(listed(&shard).len(), 3);
}

#[test]
fn a_late_report_of_a_repair_does_not_clear_a_new_misfit() {
    let mut shard = built(1);
    shard.op(0, put("a", MISFIT));
    let documents = listed(&shard);
    run(&mut shard, Task::Repaired(wire::Repaired { index: INDEX, documents: documents.clone() }));
    assert_eq!(listed(&shard), documents);
}

#[test]
fn a_misfit_waits_in_an_even_round_and_is_refused_only_by_a_ready_index() {
    let mut shard = built(1);
    for (round, ready, expected) in [
        (2, false, OpStatus::Blocked),
        (1, false, OpStatus::Blocked),
        (3, false, OpStatus::Created),
        (2, false, OpStatus::Created),
        (4, false, OpStatus::Blocked),
        (4, true, OpStatus::BadValue),
        (4, false, OpStatus::BadValue),
    ] {
        enter(&mut shard, round, ready);
        let reply =
            shard.apply(command(0, vec![unit(vec![put("a", FITS), put("b", MISFIT)])])).units.remove(0);
        assert_eq!((statuses(&reply)[1], reply.is_blocked()), (expected, expected == OpStatus::Blocked));
        shard.op(0, delete("b"));
        assert!(shard.op(0, put("a", FITS)).succeeded() && listed(&shard).is_empty());
        assert_eq!(serves_queries(&shard), expected != OpStatus::Created);
    }
    assert_eq!(built(0).op(0, put("a", MISFIT)).status(), OpStatus::BadValue);
}

#[test]
fn an_even_round_is_reported_only_with_the_misfits_of_earlier_prepares() {
    let (mut shard, txn) = (built(1), Txn { nonce: 1, expires_ms: u64::MAX });
    let report = |shard: &mut Shard| {
        enter(shard, 2, false);
        let report = progress(&shard.view, &index(shard), &wire::ShardInfo::default()).unwrap();
        assert!(!serves_queries(shard));
        (report.round, report.violations)
    };
    let prepare = wire::Unit { ops: vec![put("a", MISFIT)], ..step_unit(txn, Kind::Prepare(1)) };
    shard.apply(command(0, vec![prepare]));
    let entry = shard.index;
    assert_eq!([report(&mut shard), report(&mut shard)], [(1, 0); 2]);
    shard.apply(command(0, vec![step_unit(txn, Kind::Resolve(wire::Resolve { entry, commit: true }))]));
    assert_eq!(report(&mut shard), (2, 1));
}

#[test]
fn a_removed_duplicate_leaves_the_list_from_format_4_and_holds_back_a_purge_before() {
    for (format, round, left) in [(V3, 0, 2), (V4, 0, 0), (V4, 1, 0)] {
        let mut shard = defined(round);
        let ops = vec![put("deleted", FITS), ttl(put("expired", FITS), 10), put("kept", FITS)];
        shard.apply(wire::Command { format, ..command(0, vec![unit(ops)]) });
        let (step, duplicates) = next_backfill(&shard.view, &index(&shard), usize::MAX).unwrap();
        run(&mut shard, Task::Backfill(wire::Backfill { duplicates, ..step }));
        let fails = given(check("missing"), |condition| condition.if_present = true);
        shard.apply(command(0, vec![unit(vec![delete("kept"), fails])]));
        shard.op(0, delete("deleted"));
        let sweep = Some(wire::Sweep { expire_max: 10, ..Default::default() });
        shard.apply(wire::Command { stamp_ms: 10, sweep, ..Default::default() });
        assert_eq!(listed(&shard).len(), 1 + left);
        assert_eq!(has_deleted_key(&shard.view).unwrap(), left > 0);
    }
}

#[test]
fn a_backfill_that_stands_at_a_deleted_document_holds_back_a_purge() {
    let mut shard = defined(1);
    shard.apply(command(0, vec![unit(vec![put("a", FITS), put("b", FITS)])]));
    backfill(&mut shard, 1);
    assert!(!has_deleted_key(&shard.view).unwrap());
    shard.apply(command(0, vec![unit(vec![delete("a"), delete("b")])]));
    assert!(has_deleted_key(&shard.view).unwrap());
    backfill(&mut shard, 1);
    assert!(!has_deleted_key(&shard.view).unwrap());
}
