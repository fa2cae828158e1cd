//! Updates, the options of operations and the deletion of partitions, entry by entry.

use borough_proto::cluster::format;
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use borough_proto::wire::op::Action;
use borough_proto::wire::step::Kind;
use borough_proto::wire::{self, ChangeKind, OpStatus};
use borough_query::writes::write::{Change, TTL_NONE_MS, Write};

use crate::tests::{Shard, check, command, delete, merge, op, put, statuses, ttl, unit};
use crate::txn::step_unit;
use crate::{changes, validate};

fn update(id: &str, json: &str) -> wire::Op {
    let write = Write::new(id.to_owned(), None, Change::update(serde_json::from_str(json).unwrap())).unwrap();
    let info = wire::CollectionInfo { id: 1, default_ttl_ms: Some(500), ..Default::default() };
    let unit = write.into_unit(&info, None).unwrap();
    validate(&command(0, vec![unit.clone()])).unwrap();
    unit.ops[0].clone()
}

fn with(mut op: wire::Op, set: impl FnOnce(&mut wire::OpOptions)) -> wire::Op {
    set(op.options.get_or_insert_default());
    op
}

fn delete_all(collections: &[u32], protected: &[u32]) -> wire::Op {
    let all = wire::DeleteAll {
        collections: collections.to_vec(),
        protected: protected.to_vec(),
        ..Default::default()
    };
    op("a", Action::DeleteAll(Box::new(all)))
}

fn item(collection: u32, sort: usize, body: &str) -> wire::Op {
    wire::Op { collection, sort: Some(format!("{sort:05}")), ..put("a", body) }
}

fn step(kind: Kind, ops: Vec<wire::Op>) -> wire::Command {
    command(0, vec![wire::Unit { ops, ..step_unit(wire::Txn { nonce: 1, expires_ms: u64::MAX }, kind) }])
}

fn recording() -> Shard {
    let collections = [1, 2].into_iter().map(|id| (id, wire::Images::Both.into())).collect();
    let task = wire::ChangeTask {
        settings: Some(wire::ChangeSettings { version: 1, collections }),
        limits: Some(wire::ChangeLimits { bytes_max: u64::MAX, held_bytes_max: u64::MAX, factor: 0 }),
        ..Default::default()
    };
    let mut shard = Shard::default();
    shard.apply(wire::Command {
        change_task: Some(Box::new(task)),
        format: format::V3,
        ..Default::default()
    });
    shard
}

fn records_after(shard: &Shard, entry: u64) -> Vec<wire::ChangeRecord> {
    changes::scan(&shard.view, shard.header().end_of(entry), u64::MAX).map(Result::unwrap).collect()
}

#[test]
fn long_numbers_compare_by_value_from_format_4() {
    let long = "26.339999999999999857891452847979962825775146484375";
    for format in [format::V3, format::V4] {
        let mut shard = Shard::default();
        shard.apply(wire::Command { format, ..Default::default() });
        shard.op(0, put("a", &format!(r#"{{"price":{long},"all":[{long}]}}"#)));
        let is_exact = format == format::V4;
        assert_eq!(shard.op(0, update("a", r#"{"if":"price > 20"}"#)).succeeded(), is_exact);
        assert_eq!(shard.op(0, update("a", r#"{"if":"NOT price > 20"}"#)).succeeded(), !is_exact);
        shard.op(0, update("a", &format!(r#"{{"remove":{{"all":[{long}0]}}}}"#)));
        assert_eq!(shard.read("a", 0).unwrap().contains("[]"), is_exact);
    }
}

#[test]
fn changes_apply_together_and_other_members_keep_their_bytes() {
    for (before, json, after) in [
        (
            r#"{"x":1.50,"n":{"a":1},"l":[ 1, null ]}"#,
            r#"{"merge":{"n":{"m":true}},"add":{"n.a":2,"n.b.c":1,"n-":1},"append":{"l":[1,{"k":null}],"n.l":["x"]}}"#,
            r#"{"x":1.50,"n":{"a":3,"m":true,"b":{"c":1},"l":["x"]},"l":[1,null,1,{"k":null}],"n-":1}"#,
        ),
        (
            r#"{"s":[1.0,"\u0061",{"a":1,"b":[2]},9007199254740992]}"#,
            r#"{"addToSet":{"s":[1,"a",{"b":[2e0],"a":1},"1",9007199254740993,"1",[1]]}}"#,
            r#"{"s":[1.0,"\u0061",{"a":1,"b":[2]},9007199254740992,"1",9007199254740993,[1]]}"#,
        ),
        (
            r#"{"s":["a","b","a","c"]}"#,
            r#"{"remove":{"s":["a","b"]},"addToSet":{"s":["b"]}}"#,
            r#"{"s":["c","b"]}"#,
        ),
        (r#"{"s":[["a","b"],["ab"]]}"#, r#"{"remove":{"s":[["ab"]],"t.u":[1]}}"#, r#"{"s":[["a","b"]]}"#),
        (r#"{"s":null}"#, r#"{"addToSet":{"s":[null]}}"#, r#"{"s":[null]}"#),
        (r#"{ "s":1 }"#, "{}", r#"{ "s":1 }"#),
        (
            r#"{"p": {"a":1} ,"z":null,"e":{},"d":1,"\u0064":2}"#,
            r#"{"set":{"p":{"b":null},"z.y":1.50,"e.f.g":[],"d":null,"new":true}}"#,
            r#"{"p": {"b":null} ,"z":{"y":1.50},"e":{"f":{"g":[]}},"d":1,"\u0064":null,"new":true}"#,
        ),
        (
            r#"{"h":{"a.b":1},"i":[ {"n":1}, {"l":[1]}, 7 ]}"#,
            r#"{"add":{".h[\"a.b\"]":1,"h.c":1,".i[0].n":2},"append":{".i[1].l":[2]},"set":{".i[2]":"x"}}"#,
            r#"{"h":{"a.b":2,"c":1},"i":[ {"n":3}, {"l":[1,2]}, "x" ]}"#,
        ),
    ] {
        let mut shard = Shard::default();
        shard.op(0, put("a", before));
        assert_eq!(shard.op(0, update("a", json)).document, after, "{json}");
        assert_eq!(shard.read("a", 0).unwrap(), after);
    }
}

#[test]
fn a_refused_update_changes_nothing() {
    let (mut shard, before) = (Shard::default(), r#"{"n":1,"s":"x"}"#);
    shard.op(0, put("a", before));
    for (json, status, field) in [
        (r#"{"merge":{"m":1},"add":{"n":1},"atMost":{"n":1}}"#, OpStatus::OutOfBounds, 0),
        (r#"{"add":{"n":1},"append":{"s":[1]}}"#, OpStatus::NotAnArray, 1),
        (r#"{"remove":{"s.t":[1]}}"#, OpStatus::NotAnArray, 0),
        (r#"{"add":{"n":1},"if":"s = \"y\"","orCreate":{}}"#, OpStatus::ConditionFailed, 0),
        (r#"{"append":{"id":[1]}}"#, OpStatus::InvalidMerge, 0),
        (r#"{"set":{"id":"b"}}"#, OpStatus::InvalidMerge, 0),
        (r#"{"add":{"n":1},"set":{"s.t":1}}"#, OpStatus::NoSuchPlace, 1),
        (r#"{"set":{".s[0]":1}}"#, OpStatus::NoSuchPlace, 0),
        (r#"{"add":{".missing[0]":1}}"#, OpStatus::NoSuchPlace, 0),
    ] {
        let reply = shard.op(0, update("a", json));
        assert_eq!((reply.status(), reply.field, reply.document.len()), (status, field, 0), "{json}");
    }
    assert_eq!(shard.read("a", 0).unwrap(), before);
    assert_eq!(shard.op(0, update("a", r#"{"if":"id = \"a\" AND n < 2"}"#)).status(), OpStatus::Merged);
    assert_eq!(shard.op(0, update("b", r#"{"if":"n != 1"}"#)).status(), OpStatus::NotFound);
}

#[test]
fn a_quoted_bound_compares_a_numeric_id_as_text_from_format_8() {
    for (format, status) in [(7, OpStatus::ConditionFailed), (8, OpStatus::Merged)] {
        let mut shard = Shard::default();
        let ops = [put("104", r#"{"id":104}"#), update("104", r#"{"if":"id < \"98\""}"#)];
        let units = ops.map(|op| unit(vec![op])).to_vec();
        let reply = shard.apply(wire::Command { format, ..command(0, units) });
        assert_eq!(reply.units[1].ops[0].status(), status);
    }
}

#[test]
fn only_the_final_document_must_fit() {
    let (mut shard, large) = (Shard::default(), "x".repeat(DOCUMENT_BYTES_MAX * 2 / 3));
    shard.op(0, put("a", &format!(r#"{{"l":["{large}"]}}"#)));
    assert_eq!(
        shard.op(0, update("a", &format!(r#"{{"append":{{"l":["{large}"]}}}}"#))).status(),
        OpStatus::TooLarge
    );
    let moved = format!(r#"{{"merge":{{"m":"{large}"}},"remove":{{"l":["{large}"]}}}}"#);
    assert_eq!(shard.op(0, update("a", &moved)).status(), OpStatus::Merged);
}

#[test]
fn the_ttl_of_or_create_applies_only_to_a_new_document() {
    let mut shard = Shard::default();
    let hit = update("a", r#"{"add":{"n":1},"if":"n = 6","orCreate":{"document":{"n":5},"ttl":"1s"}}"#);
    for (now_ms, status, expires_ms, body) in [
        (0, OpStatus::Created, 1000, r#"{"n":6}"#),
        (999, OpStatus::Merged, 1000, r#"{"n":7}"#),
        (1000, OpStatus::Created, 2000, r#"{"n":6}"#),
    ] {
        let reply = shard.op(now_ms, hit.clone());
        assert_eq!(
            (reply.status(), reply.expires_ms, &reply.document[..]),
            (status, Some(expires_ms), body.as_bytes())
        );
    }
    assert_eq!(shard.op(1000, update("b", r#"{"orCreate":{}}"#)).expires_ms, Some(1500), "the default");
    let over = update("c", r#"{"add":{"n":2},"atMost":{"n":1},"orCreate":{}}"#);
    assert_eq!((shard.op(1000, over).status(), shard.read("c", 1000)), (OpStatus::OutOfBounds, None));
}

#[test]
fn options_apply_to_every_action() {
    let mut shard = Shard::default();
    for op in [put("a", "{}"), merge("a", "{}"), update("a", "{}"), check("a"), delete("a")] {
        let skipping = with(op.clone(), |options| options.if_exists = true);
        assert_eq!(shard.op(0, skipping.clone()).status(), OpStatus::Skipped);
        let testing = with(op, |options| options.condition = Some("n != 1".to_owned()));
        assert!(!shard.op(0, testing.clone()).succeeded(), "there is no document to match");
        shard.op(0, put("a", r#"{"n":1}"#));
        assert_eq!(shard.op(0, testing).status(), OpStatus::ConditionFailed);
        let reply = shard.op(0, with(skipping, |options| options.returns = true));
        assert!(reply.succeeded() && reply.returned);
        assert_eq!(reply.document, shard.read("a", 0).unwrap_or(r#"{"n":1}"#.to_owned()));
        shard.op(0, delete("a"));
    }
}

#[test]
fn a_skipped_operation_of_a_participant_records_no_change() {
    let mut shard = recording();
    shard.op(0, ttl(put("a", "{}"), 10));
    shard.op(10, check("a"));
    let prepare = step(Kind::Prepare(7), vec![with(merge("a", "{}"), |options| options.if_exists = true)]);
    assert_eq!(statuses(&shard.apply(prepare).units[0]), [OpStatus::Skipped]);
    let entry = shard.index;
    assert_eq!(shard.op(10, put("a", "{}")).status(), OpStatus::Blocked);
    shard.apply(step(Kind::Resolve(wire::Resolve { commit: true, entry }), Vec::new()));
    assert_eq!(records_after(&shard, entry), []);
}

#[test]
fn a_partition_is_deleted_in_bounded_steps_with_a_record_for_each_document() {
    let mut shard = recording();
    shard
        .apply(command(0, (0..1200).map(|sort| unit(vec![item(1 + sort as u32 % 2, sort, "{}")])).collect()));
    shard.op(0, ttl(item(1, 0, "{}"), 5));
    for id in ["aa", "b"] {
        shard.op(0, put(id, "{}"));
    }
    shard.op(0, item(3, 0, "{}"));
    let refused = shard.op(5, delete_all(&[1, 2], &[4, 3]));
    assert_eq!((refused.status(), refused.index), (OpStatus::Protected, 3));
    let entry = shard.index;
    let steps =
        [(); 3].map(|()| shard.op(5, delete_all(&[1, 2], &[4]))).map(|step| (step.deleted, step.more));
    assert_eq!((steps, shard.header().documents), ([(999, true), (200, false), (0, false)], 3));
    let records = records_after(&shard, entry);
    let count = |kind| records.iter().filter(|record| record.kind() == kind).count();
    assert_eq!((count(ChangeKind::Deleted), count(ChangeKind::Expired)), (1199, 1));
    assert_eq!(
        records.chunk_by(|one, next| one.unit == next.unit).map(<[_]>::len).collect::<Vec<_>>(),
        [1000, 200]
    );

    let large = format!(r#"{{"a":"{}"}}"#, "x".repeat(DOCUMENT_BYTES_MAX - 8));
    shard.apply(command(5, (0..5).map(|sort| unit(vec![item(1, sort, &large)])).collect()));
    let step = shard.op(5, delete_all(&[1], &[]));
    assert_eq!((step.deleted, step.more), (4, true));
}

#[test]
fn deleting_a_partition_waits_for_a_transaction_that_adds_to_it() {
    let mut shard = Shard::default();
    shard.op(0, item(1, 1, "{}"));
    shard.apply(step(Kind::Prepare(7), vec![item(2, 2, "{}")]));
    let entry = shard.index;
    assert_eq!(shard.op(0, delete_all(&[1, 2], &[])).status(), OpStatus::Blocked);
    shard.apply(step(Kind::Resolve(wire::Resolve { commit: true, entry }), Vec::new()));
    assert_eq!(shard.op(0, delete_all(&[1, 2], &[])).deleted, 2);
}

#[test]
fn the_ttl_none_removes_the_expiry_time_and_overrides_the_default() {
    let info = wire::CollectionInfo { id: 1, default_ttl_ms: Some(500), ..Default::default() };
    for (id, change) in [
        ("a", Change::Put("{}".into())),
        ("a", Change::Patch("{}".into())),
        ("a", Change::add(serde_json::from_str(r#"{"add":{".h[\"a.b\"]":1}}"#).unwrap())),
        ("a", Change::update(serde_json::from_str(r#"{"set":{"n":1}}"#).unwrap())),
        ("new", Change::update(serde_json::from_str(r#"{"set":{"n":1},"orCreate":{}}"#).unwrap())),
    ] {
        let (mut shard, mut write) = (Shard::default(), Write::new(id.to_owned(), None, change).unwrap());
        shard.op(0, ttl(put("a", "{}"), 10));
        write.ttl_ms = Some(TTL_NONE_MS);
        let sent = command(0, vec![write.into_unit(&info, None).unwrap()]);
        validate(&sent).unwrap();
        let reply = shard.op(0, sent.units[0].ops[0].clone());
        assert!(reply.succeeded() && reply.expires_ms.is_none(), "{reply:?}");
        assert!(shard.read(id, 1000).is_some());
    }
}

#[test]
fn a_large_transaction_touches_a_bounded_number_of_bytes() {
    let mut shard = Shard::default();
    shard.op(0, put("large", &format!(r#"{{"l":"{}"}}"#, "x".repeat(DOCUMENT_BYTES_MAX / 2))));
    let mut run = |ops| statuses(&shard.apply(command(0, vec![unit(ops)])).units[0]);
    assert_eq!(run(vec![check("large"); 100]), vec![OpStatus::Checked; 100]);
    assert_eq!(run(vec![check("large"); 101])[63], OpStatus::TooMuchWork);
    assert_eq!(run((0..1000).map(|n| put(&n.to_string(), "{}")).collect()), vec![OpStatus::Created; 1000]);
}
