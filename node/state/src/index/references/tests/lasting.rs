//! What data format 7 adds: enforcement during a check, revisions, and hidden keys.

use borough_proto::cluster::format::V7;

use super::*;
use crate::index::HiddenSearch;

/// Applies `op` for a leader that knows every revision.
fn send(shard: &mut Shard, op: wire::Op) -> wire::OpReply {
    let sent = wire::Command { format: V7, map_epoch: 100, ..command(0, vec![unit(vec![op])]) };
    shard.apply(sent).units.remove(0).ops.remove(0)
}

fn revise(shard: &mut Shard, revision: u64, action: OnDelete) {
    let mut info = wire::IndexInfo { revision, enforce_at_once: true, ..index(shard).info };
    info.reference.as_mut().unwrap().set_on_delete(action);
    task(shard, Task::Define(info));
}

#[test]
fn a_reference_that_is_enforced_at_once_keeps_only_its_old_orphans() {
    let mut shard = checking(2, OnDelete::Unset);
    family(&mut shard, 1);
    assert!(run(&mut shard, vec![write(2, "a", json!(["t", "gone"])), write(2, "b", json!(""))]));
    revise(&mut shard, 1, OnDelete::Unset);
    for round in [1, 2, 3] {
        enter(&mut shard, round, false);
        for sort in ["new", "a", "b"] {
            assert_eq!(send(&mut shard, write(2, sort, json!("x"))).reference_refusal(), Why::MissingTarget);
        }
        assert!(send(&mut shard, write(2, "b", json!(""))).succeeded());
    }
    assert!(send(&mut shard, remove(1, "t")).succeeded());
    let documents = vec![keys::document_key(2, "p", Some("a"))];
    task(&mut shard, Task::Repaired(wire::Repaired { index: REFERENCE, documents }));
    assert_eq!(index(&shard).violations, 2);
    assert!(send(&mut shard, write(1, "gone", Value::Null)).succeeded());
    assert_eq!(json!(audited(&shard)), json!({"0": null, "a": ["gone"], "b": "", "gone": null}));
}

#[test]
fn writes_wait_for_missing_rows_and_for_targets_that_are_being_restored() {
    for (awaits_targets, op) in [(false, remove(1, "t")), (true, write(2, "new", json!("later")))] {
        let (mut shard, info) = (Shard::default(), index(&checking(2, OnDelete::Cascade)).info);
        family(&mut shard, 1);
        task(&mut shard, Task::Define(wire::IndexInfo { enforce_at_once: true, awaits_targets, ..info }));
        assert_eq!(send(&mut shard, op).status(), OpStatus::Blocked);
        assert!(send(&mut shard, write(2, "new", json!("t"))).succeeded());
    }
}

#[test]
fn a_leader_with_an_old_map_neither_undoes_a_revision_nor_cascades_by_it() {
    let mut shard = enforced(2, OnDelete::Restrict);
    family(&mut shard, 1);
    revise(&mut shard, 5, OnDelete::Unset);
    revise(&mut shard, 4, OnDelete::Cascade);
    let old = wire::Command { map_epoch: 4, ..command(0, vec![unit(vec![remove(1, "t")])]) };
    assert!(shard.apply(old).ignored.is_some());
    assert!(send(&mut shard, remove(1, "t")).succeeded());
    assert_eq!(json!(audited(&shard)), json!({"0": null}));
}

#[test]
fn format_7_refuses_new_hidden_keys_and_finds_the_old_ones() {
    let (mut shard, mut info) = (Shard::default(), index(&enforced(2, OnDelete::Restrict)).info);
    "to.sku".clone_into(&mut info.fields[0].path);
    task(&mut shard, Task::Define(info.clone()));
    backfill(&mut shard);
    assert!(run(&mut shard, vec![write(2, "old", json!([{"sku": "x"}])), write(2, "fine", json!([]))]));
    assert!(send(&mut shard, write(2, "old", json!([{"sku": "x", "n": 2}]))).succeeded());
    for sort in ["old", "new"] {
        assert_eq!(
            send(&mut shard, write(2, sort, json!([{"sku": "y"}]))).reference_refusal(),
            Why::HiddenKeys
        );
    }
    let search = HiddenSearch::default().step(&shard.view, &info, 0).unwrap();
    assert_eq!((search.is_done, search.found.bad_values), (true, vec!["p/old".to_owned()]));

    task(&mut shard, Task::Drop(REFERENCE));
    task(&mut shard, Task::Define(wire::IndexInfo { id: REFERENCE + 1, state: 0, round: 1, ..info }));
    backfill(&mut shard);
    assert!(send(&mut shard, write(2, "new", json!([{"sku": "y"}]))).succeeded());
    assert_eq!(index(&shard).violations, 2);
}

#[test]
fn deleting_a_partitions_targets_does_not_cascade_through_a_missing_one() {
    let mut shard = checking(2, OnDelete::Cascade);
    family(&mut shard, 0);
    let orphan = wire::Op { collection: 2, sort: Some("a".into()), ..put("p", r#"{"to":"gone","pin":"t"}"#) };
    let mut pin = wire::IndexInfo { id: REFERENCE + 1, ..index(&enforced(2, OnDelete::Restrict)).info };
    "pin".clone_into(&mut pin.fields[0].path);
    task(&mut shard, Task::Define(pin));
    task(&mut shard, Task::Backfill(wire::Backfill { index: REFERENCE + 1, ..Default::default() }));
    assert!(run(&mut shard, vec![orphan]));
    revise(&mut shard, 1, OnDelete::Cascade);
    let all = Action::DeleteAll(Box::new(wire::DeleteAll { collections: vec![1], ..Default::default() }));
    assert_eq!(send(&mut shard, op("p", all)).reference_refusal(), Why::StillReferenced);
}
