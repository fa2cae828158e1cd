//! The units of writes by filter, entry by entry.

use borough_proto::cluster::format;
use borough_proto::wire::OpStatus::{Aborted, Deleted, Merged, NotANumber, Skipped};
use borough_proto::wire::step::Kind;
use serde_json::json;

use super::*;
use crate::tests::{Shard, check, command, delete, given, planned, put, statuses, ttl, unit};
use crate::txn::step_unit;
use crate::{outcome_fits, validate};

fn filtered(text: &str, ops: Vec<wire::Op>) -> wire::Unit {
    let filter = wire::WriteFilter { text: text.to_owned(), ..Default::default() };
    wire::Unit { filter: Some(Box::new(filter)), ..unit(ops) }
}

fn raise(id: &str) -> wire::Op {
    planned(id, json!({"update": {"add": {"n": 1}}}))
}

fn found_at(op: wire::Op, version: u64) -> wire::Op {
    given(op, |precondition| precondition.if_match = vec![version])
}

fn apply(shard: &mut Shard, unit: wire::Unit) -> wire::UnitReply {
    shard.apply(wire::Command { format: format::CURRENT, ..command(100, vec![unit]) }).units.remove(0)
}

#[test]
fn a_changed_document_is_written_only_if_it_still_matches() {
    for (change, done) in [(raise as fn(&str) -> wire::Op, Merged), (delete, Deleted)] {
        let (mut shard, mut ops) = (Shard::default(), Vec::new());
        for id in ["same", "kept", "left", "gone", "expired"] {
            ops.push(found_at(change(id), shard.op(0, put(id, r#"{"n":1}"#)).version));
        }
        shard.op(0, put("kept", r#"{"n":2}"#));
        shard.op(0, put("left", r#"{"n":9}"#));
        shard.op(0, delete("gone"));
        shard.op(0, ttl(put("expired", r#"{"n":1}"#), 50));
        let reply = apply(&mut shard, filtered("n < 5", ops));
        assert_eq!(statuses(&reply), [done, done, Skipped, Skipped, Skipped]);
        assert!(reply.ops.iter().all(|op| op.document.is_empty() && !op.more), "{reply:?}");
        assert_eq!(shard.read("kept", 100).as_deref(), (done == Merged).then_some(r#"{"n":3}"#));
        assert_eq!(shard.read("left", 100).as_deref(), Some(r#"{"n":9}"#));
    }
}

#[test]
fn the_filter_matches_as_in_a_query() {
    for (text, ignores_case, expected) in [
        (r#"name = "ann""#, true, Deleted),
        (r#"name = "ann""#, false, Skipped),
        (r#"name != "ann""#, true, Skipped),
        (r#"id < "9""#, false, Deleted),
        ("", false, Deleted),
        ("name = ", false, Skipped),
    ] {
        let mut shard = Shard::default();
        shard.op(0, put("10", r#"{"id":10,"name":"Ann"}"#));
        let mut unit = filtered(text, vec![delete("10")]);
        unit.filter.as_mut().unwrap().ignore_case.extend(ignores_case.then(|| "name".to_owned()));
        assert_eq!(statuses(&apply(&mut shard, unit)), [expected], "{text} {ignores_case}");
    }
}

#[test]
fn a_repeat_changes_nothing_and_a_refusal_undoes_the_unit() {
    let mut shard = Shard::default();
    shard.op(0, put("a", r#"{"n":1}"#));
    shard.op(0, put("text", r#"{"n":"1"}"#));
    let refused = apply(&mut shard, filtered("", vec![raise("a"), raise("text")]));
    assert_eq!(statuses(&refused), [Aborted, NotANumber]);
    let idempotency = Some(wire::Idempotency { key: "k".to_owned(), ..Default::default() });
    for replayed in [false, true] {
        let unit = wire::Unit { idempotency: idempotency.clone(), ..filtered("n > 0", vec![raise("a")]) };
        let reply = apply(&mut shard, unit);
        assert_eq!((statuses(&reply), reply.replayed), (vec![Merged], replayed));
    }
    assert_eq!(shard.read("a", 100).as_deref(), Some(r#"{"n":2}"#));
}

#[test]
fn a_unit_of_large_documents_ends_early() {
    let (mut shard, large) = (Shard::default(), json!({"text": "x".repeat(BYTES_MAX * 9 / 10)}).to_string());
    let ids: Vec<_> = (0..80).map(|number| number.to_string()).collect();
    ids.iter().for_each(|id| drop(shard.op(0, put(id, &large))));
    let ops: Vec<_> = ids.iter().map(|id| raise(id)).collect();
    assert!(!outcome_fits(&shard.view, &command(0, vec![unit(ops.clone())])).unwrap());
    assert!(outcome_fits(&shard.view, &command(0, vec![filtered("", ops.clone())])).unwrap());
    let reply = apply(&mut shard, filtered("", ops));
    assert_eq!(reply.ops[0].status(), Merged);
    assert!(reply.ops[1..].iter().all(|op| op.more && op.status() == Skipped), "{reply:?}");
    assert_eq!((reply.ops.len(), shard.read("1", 100)), (ids.len(), Some(large)));
}

#[test]
fn a_unit_ends_where_its_leader_says() {
    for (operations_max, expected) in [(0, [Deleted, Skipped, Skipped]), (2, [Deleted, Deleted, Skipped])] {
        let (mut shard, ids) = (Shard::default(), ["a", "b", "c"]);
        for id in ids {
            shard.op(0, put(id, "{}"));
        }
        let mut unit = filtered("", ids.map(delete).into());
        unit.filter.as_mut().unwrap().operations_max = Some(operations_max);
        let reply = apply(&mut shard, unit);
        assert_eq!(statuses(&reply), expected);
        assert!(reply.ops.iter().all(|op| op.more == (op.status() == Skipped)), "{reply:?}");
    }
}

#[test]
fn a_prepare_writes_only_its_matches() {
    let mut shard = Shard::default();
    shard.op(0, put("a", r#"{"n":1}"#));
    shard.op(0, put("b", r#"{"n":9}"#));
    let step = |kind| step_unit(wire::Txn { nonce: 1, expires_ms: u64::MAX }, kind);
    let prepare =
        wire::Unit { step: step(Kind::Prepare(7)).step, ..filtered("n < 5", vec![delete("a"), delete("b")]) };
    assert_eq!(statuses(&apply(&mut shard, prepare)), [Deleted, Skipped]);
    let entry = shard.index;
    assert!(apply(&mut shard, filtered("", vec![raise("a")])).is_blocked());
    apply(&mut shard, step(Kind::Resolve(wire::Resolve { commit: true, entry })));
    assert_eq!([shard.read("a", 100), shard.read("b", 100)], [None, Some(r#"{"n":9}"#.to_owned())]);
}

#[test]
fn only_plain_updates_and_deletions_have_a_filter() {
    let is_valid = |op| validate(&command(0, vec![filtered("", vec![op])])).is_ok();
    assert!(is_valid(raise("a")) && is_valid(delete("a")));
    let creates = planned("a", json!({"update": {"orCreate": {}}}));
    let conditional = planned("a", json!({"delete": true, "if": "n = 1"}));
    for op in [put("a", "{}"), check("a"), creates, conditional] {
        assert!(!is_valid(op.clone()), "{op:?}");
    }
}
