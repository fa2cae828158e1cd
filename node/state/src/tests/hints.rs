//! What a refusal stores about a path that lacks its leading dot, in each data format.

use borough_proto::cluster::format::{V5, V6};
use borough_proto::wire::{self, OpStatus};
use borough_query::language::rules::define_in;
use bytes::Bytes;
use serde_json::json;

use super::{Shard, budgeted, command, dump, planned, put, unit};
use crate::keys;

const ORDER: &str = r#"{"items":[{"qty":1}],"hits":{"a b":1}}"#;

fn keyed(op: wire::Op) -> wire::Unit {
    let idempotency = Some(wire::Idempotency { key: "once".to_owned(), ..Default::default() });
    wire::Unit { idempotency, ..unit(vec![op]) }
}

fn stores(shard: &Shard, text: &str) -> bool {
    dump(&shard.view).iter().any(|(_, value)| String::from_utf8_lossy(value).contains(text))
}

#[test]
fn format_5_stores_a_sentence_and_format_6_a_code() {
    let add = |path: &str| planned("a", json!({"update": {"add": {path: 1}}}));
    let given = |condition: &str| planned("a", json!({"delete": true, "if": condition}));
    for (op, rule, status, meant) in [
        (add("items[0].qty"), None, OpStatus::NoSuchPlace, ".items[0].qty"),
        (add("items[-1].qty"), None, OpStatus::NoSuchPlace, ".items[0].qty"),
        (add("items[*].qty"), None, OpStatus::NoSuchPlace, ".items[].qty"),
        (add("hits['a b']"), None, OpStatus::NoSuchPlace, "a b"),
        (given("items[0].qty = 1"), None, OpStatus::ConditionFailed, ".items[0].qty"),
        (given("items.0.qty = 1"), None, OpStatus::ConditionFailed, ".items[0].qty"),
        (given("items.qty != 2"), None, OpStatus::ConditionFailed, ".items[].qty"),
        (put("a", ORDER), Some("items[0].qty > 0"), OpStatus::BadValue, ".items[0].qty"),
    ] {
        for format in [V5, V6] {
            let mut shard = Shard::default();
            shard.op(0, put("a", ORDER));
            let rules = Vec::from_iter(rule.map(str::to_owned));
            let mut entry = wire::Command { format, ..budgeted(None, &rules, vec![keyed(op.clone())]) };
            entry.rules.values_mut().for_each(|rules| define_in(rules, format, None));
            let reply = shard.apply(entry).units.remove(0).ops.remove(0);
            assert_eq!(reply.status(), status, "{op:?}");
            assert_eq!(stores(&shard, "is taken as plain member names"), format == V5, "{op:?}");
            assert_eq!(reply.hint.is_some(), format == V6, "{op:?}");
            assert!(reply.hint.iter().all(|hint| hint.arguments[1].contains(meant)), "{reply:?}");
            assert!(!reply.misread.is_empty(), "routers of release 0.5 need it: {reply:?}");
        }
    }
}

#[test]
fn a_restore_below_format_6_stores_no_hint_because_older_replicas_would_drop_it() {
    let op = planned("a", json!({"update": {"add": {"items[0].qty": 1}}}));
    let mut source = Shard::default();
    source.op(0, put("a", ORDER));
    source.apply(wire::Command { format: V6, ..command(0, vec![keyed(op.clone())]) });
    let key = keys::idempotency("once", 0);
    let value: Bytes = crate::View::get(&source.view, &key).unwrap().unwrap();
    let idempotency = Some(wire::IdempotencyRecord { key, value, ..Default::default() });
    let records = vec![wire::CopyRecord { idempotency, ..Default::default() }];
    let install = Some(Box::new(wire::Install { step: 1, records, ..Default::default() }));
    for format in [V5, V6] {
        let mut target = Shard::default();
        target.apply(wire::Command { format, install: install.clone(), ..Default::default() });
        let mut repeat = target.apply(command(0, vec![keyed(op.clone())])).units.remove(0);
        let refusal = repeat.ops.remove(0);
        assert!(repeat.replayed && !refusal.misread.is_empty(), "{refusal:?}");
        assert_eq!(refusal.hint.is_some(), format == V6);
    }
}
