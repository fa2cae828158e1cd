//! What data format 8 adds: a cascade deletes no document that has other targets.

use super::*;

/// `a` and `b` are targets in collection 1. In collection 2, `one` names `a`, and `both` names both.
fn labelled() -> Shard {
    let mut shard = enforced(2, OnDelete::Cascade);
    raise(&mut shard, V8);
    let mut ops = Vec::from(["a", "b"].map(|sort| write(1, sort, Value::Null)));
    ops.extend([write(2, "one", json!(["a", "a", null])), write(2, "both", json!(["a", "b"]))]);
    assert!(run(&mut shard, ops));
    shard
}

fn left(shard: &Shard) -> Vec<String> {
    audited(shard).into_keys().collect()
}

#[test]
fn a_shared_document_goes_only_with_all_its_targets() {
    let mut shard = labelled();
    let reply = shard.op(0, remove(1, "a"));
    assert_eq!(reply.reference_refusal(), Why::StillReferenced);
    assert_eq!(reply.culprit.unwrap().sort(), "both");
    assert_eq!(left(&shard), ["a", "b", "both", "one"]);
    assert!(run(&mut shard, vec![remove(1, "a"), write(2, "both", json!(["b"]))]));
    assert_eq!(left(&shard), ["b", "both"]);

    let mut shard = labelled();
    assert!(run(&mut shard, vec![remove(1, "a"), remove(1, "b")]));
    assert!(left(&shard).is_empty());

    let mut shard = labelled();
    assert!(delete_all(&mut shard).succeeded());
    assert!(left(&shard).is_empty());
}

#[test]
fn more_shared_documents_than_a_cascade_could_take_are_refused_as_shared() {
    let mut shard = labelled();
    assert!(run(&mut shard, (0..1100).map(|at| write(2, &at.to_string(), json!(["a", "b"]))).collect()));
    assert_eq!(shard.op(0, remove(1, "a")).reference_refusal(), Why::StillReferenced);
}

#[test]
fn deleting_a_partitions_targets_spares_a_shared_document_further_down() {
    for (named, is_deleted) in [(["one", "both"], true), (["one", "free"], false)] {
        let mut shard = labelled();
        let mut info = wire::IndexInfo { id: REFERENCE + 1, collection: 3, ..index(&shard).info };
        info.reference.as_mut().unwrap().target = 2;
        task(&mut shard, Task::Define(info));
        task(&mut shard, Task::Backfill(wire::Backfill { index: REFERENCE + 1, ..Default::default() }));
        assert!(run(&mut shard, vec![write(2, "free", Value::Null), write(3, "note", json!(named))]));
        assert_eq!(delete_all(&mut shard).succeeded(), is_deleted);
        assert_eq!(left(&shard).len(), if is_deleted { 1 } else { 6 });
    }
}
