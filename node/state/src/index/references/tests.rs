//! References in one shard: against a model, beside prepared transactions, and during their builds.

mod in_steps;
mod lasting;
mod shared;

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_proto::cluster::format::{V6, V8};
use borough_proto::wire::index_task::Task;
use borough_proto::wire::op::Action;
use borough_proto::wire::op_reply::ReferenceRefusal as Why;
use borough_proto::wire::reference::OnDelete;
use borough_proto::wire::step::Kind;
use borough_proto::wire::{self, ChangeKind, OpStatus, Txn};
use proptest::prelude::*;
use prost::Message as _;
use serde_json::{Value, json};

use crate::index::audit::Audit;
use crate::index::{Index, Indexes, next_backfill};
use crate::tests::{Shard, close, command, dump, op, put, ttl, unit};
use crate::txn::step_unit;
use crate::{decode_document, keys, parse_key};

const REFERENCE: u32 = 9;

fn task(shard: &mut Shard, task: Task) {
    let index_task = Some(Box::new(wire::IndexTask { task: Some(task) }));
    shard.apply(wire::Command { format: V6, index_task, ..Default::default() });
}

fn index(shard: &Shard) -> Index {
    Index::clone(Indexes::load(&shard.view).unwrap().all().next().unwrap())
}

fn backfill(shard: &mut Shard) {
    let (step, _) = next_backfill(&shard.view, &index(shard), usize::MAX).unwrap();
    task(shard, Task::Backfill(step));
}

fn enter(shard: &mut Shard, round: u32, ready: bool) {
    task(shard, Task::Round(wire::IndexRound { index: REFERENCE, round, ready }));
}

/// The field `to` of `collection` refers to collection 1.
fn checking(collection: u32, action: OnDelete) -> Shard {
    let (mut shard, field) = (Shard::default(), wire::IndexField { path: "to".into(), ..Default::default() });
    let info = wire::IndexInfo {
        id: REFERENCE,
        collection,
        fields: vec![field],
        partition_scope: true,
        round: 1,
        reference: Some(wire::Reference { target: 1, is_target_sorted: true, on_delete: action.into() }),
        ..Default::default()
    };
    task(&mut shard, Task::Define(info));
    backfill(&mut shard);
    shard
}

fn enforced(collection: u32, action: OnDelete) -> Shard {
    let mut shard = checking(collection, action);
    enter(&mut shard, 2, true);
    shard
}

fn raise(shard: &mut Shard, format: u32) {
    shard.apply(wire::Command { format, ..command(0, vec![unit(vec![remove(1, "nothing")])]) });
}

fn write(collection: u32, sort: &str, to: Value) -> wire::Op {
    wire::Op { collection, sort: Some(sort.into()), ..put("p", &json!({"to": to}).to_string()) }
}

fn remove(collection: u32, sort: &str) -> wire::Op {
    wire::Op { collection, sort: Some(sort.into()), ..op("p", Action::Delete(wire::Delete {})) }
}

fn run(shard: &mut Shard, ops: Vec<wire::Op>) -> bool {
    shard.apply(command(0, vec![unit(ops)])).units[0].ops.iter().all(wire::OpReply::succeeded)
}

fn prepare(shard: &mut Shard, ops: Vec<wire::Op>) -> bool {
    let unit = wire::Unit { ops, ..step_unit(Txn::default(), Kind::Prepare(1)) };
    shard.apply(command(0, vec![unit])).units[0].ops.iter().all(wire::OpReply::succeeded)
}

fn commit(shard: &mut Shard, entry: u64) {
    let resolve = Kind::Resolve(wire::Resolve { entry, commit: true });
    shard.apply(command(0, vec![step_unit(Txn::default(), resolve)]));
}

/// The field of each document, by sort key. The rows must match the documents, and nothing may dangle.
fn audited(shard: &Shard) -> BTreeMap<String, Value> {
    let (records, mut audit) = (dump(&shard.view), Audit::new(Arc::new(Indexes::load(&shard.view).unwrap())));
    records.iter().for_each(|record| audit.add(record).unwrap());
    assert!(audit.differences().is_empty() && audit.take_suspects(&shard.view).unwrap().is_empty());
    let documents = records.iter().filter(|(key, _)| parse_key(key).is_some());
    documents
        .map(|(key, record)| decode_document(key, record).unwrap())
        .map(|found| {
            (found.sort.unwrap(), serde_json::from_slice::<Value>(&found.body).unwrap()["to"].take())
        })
        .collect()
}

/// A target `t` with this many referrers in collection 2.
fn family(shard: &mut Shard, children: usize) {
    assert!(run(shard, vec![write(1, "t", Value::Null)]));
    assert!(run(shard, (0..children).map(|number| write(2, &number.to_string(), json!("t"))).collect()));
}

type Model = BTreeMap<String, Vec<String>>;

/// `None` if the unit is refused. An operation without keys deletes.
fn modelled(
    mut model: Model,
    action: OnDelete,
    format: u32,
    ops: &[(String, Option<Vec<String>>)],
) -> Option<Model> {
    for (sort, keys) in ops {
        if let Some(keys) = keys {
            model.insert(sort.clone(), keys.clone());
            continue;
        }
        model.remove(sort)?;
        let mut deleted = vec![sort.clone()];
        while let Some(target) = deleted.pop() {
            if action == OnDelete::Cascade {
                let before = model.clone();
                let is_shared = |own: &String, keys: &[String]| {
                    keys.iter().any(|key| key != own && before.contains_key(key))
                };
                let gone = model.extract_if(.., |own, keys| {
                    keys.contains(&target) && (format < V8 || !is_shared(own, keys))
                });
                deleted.extend(gone.map(|(sort, _)| sort));
            } else if action == OnDelete::Unset {
                model.values_mut().for_each(|keys| keys.retain(|key| *key != target));
            }
        }
    }
    model.values().flatten().all(|key| model.contains_key(key)).then_some(model)
}

proptest! {
    #[test]
    fn units_and_prepares_agree_with_deferred_foreign_keys(
        action in prop::sample::select(vec![OnDelete::Restrict, OnDelete::Cascade, OnDelete::Unset]),
        format in prop::sample::select(vec![V6, V8]),
        units in prop::collection::vec((
            any::<bool>(),
            prop::collection::vec(("[a-d]", prop::option::weighted(0.7, prop::collection::vec("[a-d]", 0..3))), 1..4),
        ), 1..30),
    ) {
        let (mut shard, mut model) = (enforced(1, action), Model::new());
        raise(&mut shard, format);
        for (prepares, ops) in units {
            let expected = modelled(model.clone(), action, format, &ops);
            let sent = ops.iter().map(|(sort, keys)| match keys {
                Some(keys) => write(1, sort, json!(keys)),
                None => remove(1, sort),
            });
            let applied = if prepares { prepare(&mut shard, sent.collect()) } else { run(&mut shard, sent.collect()) };
            let entry = shard.index;
            commit(&mut shard, entry);
            prop_assert_eq!(applied, expected.is_some());
            model = expected.unwrap_or(model);
            prop_assert_eq!(json!(audited(&shard)), json!(model));
        }
    }
}

#[test]
fn a_deletion_and_a_new_referrer_wait_for_each_other() {
    for (first, second, left) in
        [(write(2, "new", json!("t")), remove(1, "t"), 3), (remove(1, "t"), write(2, "new", json!("t")), 0)]
    {
        let mut shard = enforced(2, OnDelete::Cascade);
        family(&mut shard, 1);
        assert!(prepare(&mut shard, vec![first]));
        let entry = shard.index;
        assert_eq!(shard.op(0, second).status(), OpStatus::Blocked);
        assert_eq!(shard.op(0, write(2, "0", json!("t"))).succeeded(), left > 0);
        commit(&mut shard, entry);
        assert_eq!(audited(&shard).len(), left);
    }
}

#[test]
fn a_version_that_was_read_outlasts_the_cascades_of_its_own_unit() {
    let check = wire::Op { action: Some(Action::Check(wire::Check::default())), ..remove(2, "0") };
    let cases = [
        (OnDelete::Cascade, check.clone(), json!({})),
        (OnDelete::Cascade, remove(2, "0"), json!({})),
        (OnDelete::Unset, check, json!({"0": null})),
        (OnDelete::Unset, remove(2, "0"), json!({})),
        (OnDelete::Unset, write(2, "0", json!([])), json!({"0": []})),
    ];
    for (action, second, left) in cases {
        for send in [run as fn(&mut Shard, Vec<wire::Op>) -> bool, prepare] {
            let mut shard = enforced(2, action);
            family(&mut shard, 0);
            let outdated = shard.op(0, write(2, "0", json!("t"))).version;
            let current = shard.op(0, write(2, "0", json!("t"))).version;
            for version in [outdated, current] {
                let precondition = Some(wire::Precondition { if_match: vec![version], ..Default::default() });
                let ops = vec![remove(1, "t"), wire::Op { precondition, ..second.clone() }];
                assert_eq!(send(&mut shard, ops), version == current, "{action:?}, {second:?}");
            }
            let entry = shard.index;
            commit(&mut shard, entry);
            assert_eq!(json!(audited(&shard)), left);
        }
    }
}

#[test]
fn a_cascade_makes_no_precondition_of_its_own_unit_true() {
    let mut shard = enforced(2, OnDelete::Cascade);
    family(&mut shard, 0);
    let version = shard.op(0, write(2, "0", json!("t"))).version;
    let absent = wire::Precondition { if_absent: true, ..Default::default() };
    let current = wire::Precondition { if_match: vec![version], ..Default::default() };
    let check = wire::Op { action: Some(Action::Check(wire::Check::default())), ..remove(2, "0") };
    for (second, precondition) in [(check, absent), (write(2, "0", Value::Null), current)] {
        let second = wire::Op { precondition: Some(precondition), ..second };
        assert!(!run(&mut shard, vec![remove(1, "t"), second.clone()]), "{second:?}");
    }
    assert_eq!(json!(audited(&shard)), json!({"0": "t", "t": null}));
}

#[test]
fn an_expired_referrer_is_gone_and_a_target_takes_no_ttl() {
    let mut shard = enforced(2, OnDelete::Restrict);
    family(&mut shard, 0);
    assert_eq!(shard.op(0, ttl(write(1, "t", Value::Null), 5)).reference_refusal(), Why::TargetTtl);
    assert_eq!(shard.op(0, write(2, "r", json!({}))).reference_refusal(), Why::MissingTarget);
    assert!(shard.op(0, ttl(write(2, "r", json!("t")), 5)).succeeded());
    assert_eq!(shard.op(4, remove(1, "t")).reference_refusal(), Why::StillReferenced);
    assert!(shard.op(5, remove(1, "t")).succeeded());
    assert_eq!(shard.op(5, write(2, "r", json!("t"))).reference_refusal(), Why::MissingTarget);
    shard.apply(close(REFERENCE, REFERENCE + 1));
    assert!(shard.op(5, write(2, "r", json!("t"))).succeeded());
}

#[test]
fn an_unset_follows_the_rules() {
    let mut shard = enforced(2, OnDelete::Unset);
    family(&mut shard, 1);
    let rules = wire::Rules::from(BTreeMap::from([("set".to_owned(), r#"to = "t""#.to_owned())]));
    let delete = command(0, vec![unit(vec![remove(1, "t")])]);
    assert_eq!(
        shard.apply(wire::Command { rules: [(2, rules)].into(), ..delete.clone() }).units[0].ops[0].rule,
        "set"
    );
    shard.apply(delete);
    assert_eq!(json!(audited(&shard)), json!({"0": null}));
}

#[test]
fn a_cascade_is_bounded_for_its_unit_and_its_entry() {
    let mut shard = enforced(2, OnDelete::Cascade);
    family(&mut shard, 1001);
    assert!(run(&mut shard, vec![write(1, "u", Value::Null)]));
    let reply = shard.apply(command(0, vec![unit(vec![remove(1, "t")]), unit(vec![remove(1, "u")])]));
    assert_eq!(reply.units[0].ops[0].reference_refusal(), Why::CascadeTooLarge);
    assert!(reply.units[1].is_blocked());
    assert!(run(&mut shard, vec![remove(2, "0"), remove(1, "t")]));
    assert_eq!(audited(&shard).len(), 1);
}

#[test]
fn a_cascade_beyond_the_budget_names_its_reference() {
    let mut shard = enforced(2, OnDelete::Cascade);
    family(&mut shard, 400);
    let delete = command(0, vec![unit(vec![remove(1, "t")])]);
    let reply = shard.apply(wire::Command { work_max: Some(1_000_000), ..delete });
    let refusal = &reply.units[0].ops[0];
    assert_eq!((refusal.over_budget, refusal.index), (true, REFERENCE));
    assert_eq!(audited(&shard).len(), 401);
}

#[test]
fn a_build_lists_all_orphans_and_an_even_round_gains_none() {
    let mut shard = checking(2, OnDelete::Cascade);
    family(&mut shard, 1200);
    assert!(run(&mut shard, vec![remove(1, "t")]));
    assert_eq!((index(&shard).violations, index(&shard).built), (1000, false));
    backfill(&mut shard);
    assert_eq!((index(&shard).violations, index(&shard).built), (1200, true));

    let mut shard = checking(2, OnDelete::Cascade);
    family(&mut shard, 1);
    enter(&mut shard, 2, false);
    for held in [remove(1, "t"), ttl(write(1, "t", Value::Null), 5), write(2, "new", json!("missing"))] {
        assert_eq!(shard.op(0, held).status(), OpStatus::Blocked);
    }
    enter(&mut shard, 3, false);
    assert!(prepare(&mut shard, vec![ttl(write(1, "t", Value::Null), 5)]));
    let entry = shard.index;
    enter(&mut shard, 4, false);
    commit(&mut shard, entry);
    assert_eq!(index(&shard).violations, 1);
}

fn delete_all(shard: &mut Shard) -> wire::OpReply {
    let all = wire::DeleteAll { collections: vec![1], ..Default::default() };
    shard.op(0, op("p", Action::DeleteAll(Box::new(all))))
}

#[test]
fn no_step_of_deleting_a_partition_leaves_an_orphan() {
    let (mut shard, count) = (enforced(1, OnDelete::Restrict), 2100);
    let link = |at: usize| write(1, &at.to_string(), json!([(at + 1) % count, (at + count - 1) % count]));
    assert!(run(&mut shard, (0..count).map(link).collect()));
    let mut deleted = 0;
    for _ in 0..10 {
        let step = delete_all(&mut shard);
        deleted += step.deleted as usize;
        assert!(step.succeeded() && audited(&shard).len() == count - deleted);
        if !step.more {
            break;
        }
    }
    assert_eq!(deleted, count);
}

#[test]
fn deleting_one_collection_of_a_partition_follows_on_delete() {
    for (action, left) in [(OnDelete::Cascade, 0), (OnDelete::Unset, 2), (OnDelete::Restrict, 3)] {
        let mut shard = enforced(2, action);
        family(&mut shard, 2);
        assert_eq!(delete_all(&mut shard).succeeded(), action != OnDelete::Restrict);
        assert_eq!(audited(&shard).len(), left);
    }
}

/// A shard that records all changes, in which `a` and `b` refer to `t`, and `c` to `u`.
fn recording(action: OnDelete) -> Shard {
    let mut shard = enforced(2, action);
    let limits = wire::ChangeLimits { bytes_max: 1 << 30, held_bytes_max: 1 << 30, factor: 0 };
    let hold = wire::HoldChange {
        name: "backup".to_owned(),
        action: wire::hold_change::Action::Create.into(),
        ttl_ms: 10_000,
        position: 0,
        record_all: true,
    };
    for task in [
        wire::ChangeTask { limits: Some(limits), ..Default::default() },
        wire::ChangeTask { hold: Some(hold), ..Default::default() },
    ] {
        shard.apply(wire::Command { change_task: Some(Box::new(task)), ..Default::default() });
    }
    let targets = ["t", "u"].map(|sort| write(1, sort, Value::Null));
    let referrers = [("a", "t"), ("b", "t"), ("c", "u")].map(|(sort, to)| write(2, sort, json!(to)));
    assert!(run(&mut shard, targets.into_iter().chain(referrers).collect()));
    shard
}

/// The change records of the last entry.
fn last_changes(shard: &Shard) -> Vec<wire::ChangeRecord> {
    let stored = dump(&shard.view).into_iter().filter(|(key, _)| key.first() == Some(&keys::CHANGE));
    let records = stored.map(|(_, value)| wire::ChangeRecord::decode(value).unwrap());
    records.filter(|record| record.position >= shard.header().position(shard.index, 0)).collect()
}

/// Each record's kind and sort key, its slot, and that of its unit.
fn outline(records: &[wire::ChangeRecord]) -> Vec<(ChangeKind, &str, u64, u64)> {
    records.iter().map(|one| (one.kind(), one.sort(), one.position & 0xffff, one.unit & 0xffff)).collect()
}

fn keyed(ops: Vec<wire::Op>) -> wire::Unit {
    let idempotency = Some(wire::Idempotency { key: "k".into(), ..Default::default() });
    wire::Unit { idempotency, ..unit(ops) }
}

#[test]
fn each_change_of_an_entry_has_its_own_position_within_its_unit() {
    for (action, kind) in [(OnDelete::Cascade, ChangeKind::Deleted), (OnDelete::Unset, ChangeKind::Merged)] {
        let mut shard = recording(action);
        let units = vec![keyed(vec![remove(1, "t"), write(2, "x", Value::Null)]), unit(vec![remove(1, "u")])];
        let reply = shard.apply(command(0, units));
        let mut records = last_changes(&shard);
        let expected = [
            (ChangeKind::Deleted, "t", 0, 0),
            (ChangeKind::Key, "", 0, 0),
            (kind, "a", 1, 0),
            (kind, "b", 2, 0),
            (ChangeKind::Created, "x", 3, 0),
            (ChangeKind::Deleted, "u", 4, 4),
            (kind, "c", 5, 4),
        ];
        assert_eq!(outline(&records), expected);
        records.remove(1);
        assert!(records.iter().all(|record| record.version == record.position));
        assert_eq!(reply.units[0].ops[1].version, records[3].version);
    }
}

#[test]
fn a_prepared_cascade_has_its_events_in_the_resolve() {
    for (action, kind) in [(OnDelete::Cascade, ChangeKind::Deleted), (OnDelete::Unset, ChangeKind::Merged)] {
        let mut shard = recording(action);
        assert!(prepare(&mut shard, vec![remove(1, "t"), write(2, "x", Value::Null)]));
        assert!(last_changes(&shard).is_empty());
        let entry = shard.index;
        commit(&mut shard, entry);
        let records = last_changes(&shard);
        let expected = [
            (ChangeKind::Deleted, "t", 0, 0),
            (kind, "a", 1, 0),
            (kind, "b", 2, 0),
            (ChangeKind::Created, "x", 3, 0),
        ];
        assert_eq!(outline(&records), expected);
        for (slot, record) in records.iter().enumerate() {
            let written_in = if record.kind() == ChangeKind::Deleted { shard.index } else { entry };
            assert_eq!(record.version, shard.header().position(written_in, slot));
        }
    }
}

#[test]
fn a_refused_repair_leaves_its_orphan_listed() {
    let mut shard = checking(2, OnDelete::Restrict);
    assert!(run(&mut shard, vec![write(2, "r", json!("missing"))]));
    assert!(prepare(&mut shard, vec![write(1, "t", Value::Null)]));
    let resolve =
        step_unit(Txn::default(), Kind::Resolve(wire::Resolve { entry: shard.index, commit: true }));
    shard.apply(command(0, vec![unit(vec![write(2, "r", Value::Null), remove(1, "missing")]), resolve]));
    assert_eq!(index(&shard).violations, 1);
}

#[test]
fn a_refusal_is_stored_under_its_idempotency_key() {
    for (action, children, op, why) in [
        (OnDelete::Restrict, 1, write(2, "r", json!("missing")), Why::MissingTarget),
        (OnDelete::Restrict, 1, remove(1, "t"), Why::StillReferenced),
        (OnDelete::Cascade, 1001, remove(1, "t"), Why::CascadeTooLarge),
    ] {
        let (mut shard, sent) = (enforced(2, action), command(0, vec![keyed(vec![op])]));
        family(&mut shard, children);
        let first = shard.apply(sent.clone()).units.remove(0);
        assert_eq!(first.ops[0].reference_refusal(), why);
        assert!(run(&mut shard, vec![remove(2, "0"), write(1, "missing", Value::Null)]));
        assert_eq!(shard.apply(sent).units, [wire::UnitReply { replayed: true, ..first }]);
    }
}

#[test]
fn no_index_refuses_the_cut_of_a_long_chain() {
    for (unique, name) in [(true, json!("shared")), (false, json!(7))] {
        let (mut shard, count) = (enforced(1, OnDelete::Restrict), 1100_usize);
        let fields = vec![wire::IndexField { path: "name".into(), ..Default::default() }];
        let condition = "to = null".to_owned();
        let roots = wire::IndexInfo {
            id: REFERENCE + 1,
            collection: 1,
            fields,
            unique,
            condition,
            ..Default::default()
        };
        task(&mut shard, Task::Define(roots));
        let link = |at: usize| {
            let body = json!({"to": at.saturating_sub(1), "name": name}).to_string();
            wire::Op { sort: Some(at.to_string()), ..put("p", &body) }
        };
        assert!(run(&mut shard, (0..count).map(link).collect()));
        for _ in 0..3 {
            assert!(delete_all(&mut shard).succeeded());
            audited(&shard);
        }
        assert!(audited(&shard).is_empty());
    }
}

#[test]
fn restrict_refuses_the_first_step() {
    let mut shard = enforced(2, OnDelete::Restrict);
    family(&mut shard, 1);
    assert!(run(&mut shard, (0..1000).map(|number| write(1, &format!("a{number}"), Value::Null)).collect()));
    assert_eq!(delete_all(&mut shard).reference_refusal(), Why::StillReferenced);
    assert_eq!(audited(&shard).len(), 1002);
}
