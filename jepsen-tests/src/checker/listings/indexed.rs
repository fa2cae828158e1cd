//! Queries return what matched throughout exactly once and in order, and counts lie within their bounds.
//!
//! The entries under one index key are a set that the scan checker verifies.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::scan;
use crate::checker::{Findings, Report, by_key, derived, describe, ok_end};
use crate::record::{Call, Kind};

/// The collection, and the key of counts without a filter.
pub const COLLECTION: &str = "indexed";

/// A document's indexed key, and a number that no other write uses.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Entry {
    pub key: String,
    pub value: u64,
}

/// A write to one document. `None` means that it does not exist.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Change {
    pub id: String,
    pub before: Option<Entry>,
    pub after: Option<Entry>,
}

/// The input of an `update` call.
#[derive(Debug, Serialize, Deserialize)]
pub struct Update {
    pub changes: Vec<Change>,
    pub ttl_seconds: Option<u64>,
}

/// Checks `update` calls without a TTL, and `scan` and `count` of a key.
pub fn check(calls: &[Call]) -> Report {
    let (mut findings, mut sets) = (Findings::default(), Vec::new());
    for call in calls.iter().filter(|call| call.f != "count") {
        if call.output.as_array().is_some_and(|values| !values.is_sorted_by_key(Value::as_u64)) {
            findings.add("wrong order", &call.key, || describe(call));
        }
        match Update::deserialize(&call.input) {
            Ok(update) => sets.extend(update.changes.iter().flat_map(|change| set_calls(call, change))),
            Err(_) => sets.push(call.clone()),
        }
    }
    let changes = by_key(&sets);
    for count in calls.iter().filter(|call| call.f == "count") {
        check_count(count, changes.get(count.key.as_str()).map_or(&[], Vec::as_slice), &mut findings);
    }
    findings.require(calls, &["update", "count"]);
    findings.merge(scan::check(&sets));
    findings.report("indexed", calls)
}

/// What a change adds to and removes from its keys and the collection.
fn set_calls(call: &Call, Change { id, before, after }: &Change) -> Vec<Call> {
    let mut calls = Vec::new();
    for (f, entry, other) in [("remove", before, after), ("add", after, before)] {
        let Some(entry) = entry else { continue };
        calls.push(derived(call, f, &entry.key, json!(entry.value)));
        calls.extend(other.is_none().then(|| derived(call, f, COLLECTION, json!(id))));
    }
    calls
}

fn check_count(count: &Call, changes: &[&Call], findings: &mut Findings) {
    let Some(end) = ok_end(count) else { return };
    let (mut least, mut most) = (0, 0);
    for change in changes.iter().filter(|change| change.end != Kind::Fail && change.start_ns <= end) {
        let certain = i64::from(ok_end(change).is_some_and(|end| end < count.start_ns));
        match change.f.as_str() {
            "add" => (least, most) = (least + certain, most + 1),
            "remove" => (least, most) = (least - 1, most - certain),
            _ => {}
        }
    }
    if !count.output.as_i64().is_some_and(|found| (least..=most).contains(&found)) {
        findings
            .add("wrong count", &count.key, || format!("{}, expected {least} to {most}", describe(count)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::fixture::{assert_invalid, assert_unknown, assert_valid, call, update};

    fn query(f: &str, time: u64, key: &str, output: Value) -> Call {
        call(1, f, (time, time + 1), Value::Null, output).of(key)
    }

    /// Two documents get the key `a`, and at time 30 the first moves to `b`.
    fn check_after_move(last: Call) -> Report {
        check(&[
            update(10, &[(None, Some(("a", 1))), (None, Some(("a", 2)))]),
            query("scan", 20, "a", json!([1, 2])),
            query("count", 22, "a", json!(2)),
            update(30, &[(Some(("a", 1)), Some(("b", 3)))]),
            last,
        ])
    }

    #[test]
    fn a_query_returns_the_current_entries_once_and_in_order() {
        let scan = |time, key, values| check_after_move(query("scan", time, key, values));
        assert_valid(&scan(30, "a", json!([1, 2])));
        assert_valid(&scan(30, "a", json!([2])));
        assert_invalid(&scan(30, "a", json!([2, 1])), &["wrong order"]);
        assert_invalid(&scan(40, "a", json!([1, 2])), &["removed item listed"]);
        assert_invalid(&scan(40, "a", json!([2, 3])), &["phantom item"]);
        assert_invalid(&scan(40, "a", json!([2, 2])), &["doubled item"]);
        assert_invalid(&scan(40, "b", json!([])), &["missed item"]);
    }

    #[test]
    fn a_count_is_exact_except_for_concurrent_changes() {
        for (time, key, valid) in
            [(30, "a", 1..=2), (40, "a", 1..=1), (30, "b", 0..=1), (30, COLLECTION, 2..=2)]
        {
            for count in 0..4 {
                let report = check_after_move(query("count", time, key, json!(count)));
                assert_eq!(report.is_valid(), valid.contains(&count), "{key} at {time}: {report}");
            }
        }
    }

    #[test]
    fn a_history_without_writes_proves_nothing() {
        assert_unknown(&check(&[query("scan", 1, "a", json!([])), query("count", 3, "a", json!(0))]));
    }
}
