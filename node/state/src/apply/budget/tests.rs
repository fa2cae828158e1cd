//! What is counted, and what a refusal leaves behind. `tests/worst_cases.rs` has the same at full size.

use borough_proto::limits::{ARRAY_ELEMENTS_MAX, INDEXES_MAX, RULES_MAX};
use borough_proto::wire::step::Kind;
use serde_json::json;

use super::*;
use crate::tests::{Shard, budgeted, define, delete, dump, merge, planned, put, unit};
use crate::txn::step_unit;

/// A shard whose document `a` has 10,000 of everything.
fn large() -> Shard {
    let (mut shard, objects) = (Shard::default(), vec![json!({"n": 1}); 10_000]);
    let body = json!({"t": "é".repeat(10_000), "a": vec![1; 10_000], "o": objects, "n": 1});
    assert!(shard.op(0, put("a", &body.to_string())).succeeded());
    shard
}

/// The work that `op` takes from an ample budget.
fn counted(shard: &Shard, rules: &[String], op: wire::Op) -> u64 {
    let mut apply = crate::begin(&shard.view, shard.header());
    let reply = apply.apply(shard.index + 1, &budgeted(Some(u64::MAX), rules, vec![unit(vec![op])])).unwrap();
    assert!(reply.units[0].ops[0].succeeded(), "{reply:?}");
    u64::MAX - apply.entry.budget.0.unwrap()
}

fn costly_check() -> wire::Op {
    planned("a", json!({"check": true, "if": "NOT a:2"}))
}

fn are_over(reply: &wire::CommandReply) -> Vec<bool> {
    let is_over = |op: &wire::OpReply| op.over_budget && op.status() == OpStatus::TooMuchWork;
    reply.units.iter().map(|unit| unit.ops.iter().any(is_over)).collect()
}

/// Other numbers would let replicas of two releases refuse different operations.
#[test]
fn counted_work_is_fixed() {
    let mut shard = large();
    let conditions = [
        "n = 1",
        ".o[9999].n = 1",
        "a:1",
        "a:1 AND NOT a:2",
        ".o[].n:1",
        r#"NOT a:TIMESTAMP "2026-03-01""#,
        r#"t LIKE "é%""#,
        r#"t LIKE "%é_é%""#,
        r#"t ILIKE "%É%""#,
    ];
    let checks = conditions.map(|condition| json!({"check": true, "if": condition}));
    let writes = [
        json!({"patch": {"m": 1}}),
        json!({"patch": {"m": 1}, "if": "n = 1"}),
        json!({"add": {"m": 1, "n": 1}}),
        json!({"add": {".o[9999].n": 1, "n": 1}}),
        json!({"update": {"set": {".o[9998]": 1, ".o[9999]": 1}}}),
        json!({"update": {"append": {"a": [2]}}}),
        json!({"update": {"addToSet": {"a": [2]}}}),
    ];
    let all = checks.into_iter().chain(writes).map(|op| counted(&shard, &[], planned("a", op)));
    let mut all = Vec::from_iter(all);
    let condition = ".a[]:1 AND .o[].n:1".to_owned();
    all.push(counted(&shard, &vec![condition.clone(); 4], merge("a", "{}")));
    for id in 2..6 {
        shard.apply(define(id, &[".a[]".to_owned()], &condition));
    }
    all.push(counted(&shard, &[], delete("a")));
    let (checks, writes) = all.split_at(conditions.len());
    assert_eq!(
        checks,
        [424_370, 455_501, 1_103_774, 1_104_638, 1_454_742, 3_664_486, 504_782, 585_198, 905_086]
    );
    assert_eq!(writes, [0, 0, 0, 1_364_600, 44_149, 0, 1_944_048, 6_436_970, 9_797_530]);
}

#[test]
fn the_items_of_a_batch_share_the_budget_and_cheap_ones_need_none() {
    let mut shard = large();
    let once = counted(&shard, &[], costly_check());
    let cheap = planned("b", json!({"update": {"add": {"n": 1}, "orCreate": {}}, "if": "n < 5"}));
    let batch = [costly_check(), costly_check(), put("b", r#"{"n":1}"#), cheap].map(|op| unit(vec![op]));
    for (budget, is_over) in [(Some(2 * once - 1), true), (Some(2 * once), false), (None, false)] {
        let reply = shard.apply(budgeted(budget, &[], batch.to_vec()));
        assert_eq!(are_over(&reply), [false, is_over, false, false]);
        assert_eq!(shard.read("b", 0).unwrap(), r#"{"n":2}"#);
    }
}

#[test]
fn a_refusal_changes_nothing_but_a_resolve_and_a_lone_delete_are_never_refused() {
    let (mut shard, condition) = (large(), ".a[]:1 AND .o[].n:1".to_owned());
    for id in 2..10 {
        shard.apply(define(id, &["n".to_owned()], &condition));
    }
    shard.apply(budgeted(None, &[], Vec::new()));
    let (before, txn) = (dump(&shard.view), wire::Txn { nonce: 1, expires_ms: u64::MAX });
    let prepare = |ops| wire::Unit { ops, ..step_unit(txn, Kind::Prepare(1)) };
    let (first, patch) = (put("b", r#"{"a":[1],"o":[{"n":1}]}"#), merge("a", r#"{"n":2}"#));
    let rules = vec![condition; 8];
    for (rules, op) in [(&[][..], costly_check()), (&rules[..], patch.clone()), (&[][..], patch.clone())] {
        for unit in [unit(vec![first.clone(), op.clone()]), prepare(vec![first.clone(), op])] {
            assert_eq!(are_over(&shard.apply(budgeted(Some(1), rules, vec![unit]))), [true]);
            assert!(dump(&shard.view) == before);
        }
    }
    shard.apply(budgeted(None, &[], vec![prepare(vec![patch])]));
    let resolve = Kind::Resolve(wire::Resolve { commit: true, entry: shard.index });
    shard.apply(budgeted(Some(0), &[], vec![step_unit(txn, resolve)]));
    assert!(shard.read("a", 0).unwrap().contains(r#""n":2"#));
    assert!(dump(&shard.view).iter().any(|(key, _)| crate::index::is_row(key)));
    shard.apply(budgeted(Some(1), &[], vec![unit(vec![delete("a")])]));
    assert!(
        shard.read("a", 0).is_none() && !dump(&shard.view).iter().any(|(key, _)| crate::index::is_row(key))
    );
}

#[test]
fn writing_under_all_indexes_and_rules_counts_nothing() {
    let (mut shard, field) = (Shard::default(), |number: usize| format!("fields.f{number}"));
    for index in 0..INDEXES_MAX {
        let mut paths = Vec::from_iter((4 * index..4 * index + 4).map(field));
        if index < 4 {
            paths[0] = ".tags[]".to_owned();
        }
        shard.apply(define(2 + index as u32, &paths, "deletedAt = null"));
    }
    let rules = Vec::from_iter((0..RULES_MAX).map(|rule| format!("{0} IS NUMBER AND {0} >= 0", field(rule))));
    let fields = serde_json::Map::from_iter((0..64).map(|number| (format!("f{number}"), json!(1))));
    for numbers in [0, 50_000] {
        let body = json!({"fields": fields, "tags": Vec::from_iter(0..ARRAY_ELEMENTS_MAX), "rest": vec![1; numbers]});
        for op in [put("a", &body.to_string()), merge("a", r#"{"n":1}"#), delete("a")] {
            assert_eq!(counted(&shard, &rules, op.clone()), 0);
            shard.op(0, op);
        }
    }
}

#[test]
fn a_leader_parses_no_more_conditions_than_the_default_budget_pays_for() {
    let (mut shard, budget) = (large(), Some(borough_proto::data::work::BUDGET_DEFAULT));
    let padded = planned("a", json!({"check": true, "if": format!("n ={}1", " ".repeat(60_000))}));
    let mut malformed = padded.clone();
    malformed.options.as_mut().unwrap().condition = Some("n =".to_owned());
    for (count, is_parsed) in [(1, true), (8, false)] {
        let units = vec![unit([vec![padded.clone(); count], vec![malformed.clone()]].concat())];
        assert_eq!(crate::validate(&crate::tests::command(0, units.clone())).is_err(), is_parsed);
        assert_eq!(are_over(&shard.apply(budgeted(budget, &[], units))), [!is_parsed]);
    }
}
