//! Every watcher gets each acknowledged change once, in order for each id, and none that did not happen.
//!
//! One watcher is compared with the writes and the others with it. Replaying any of them gives the final documents.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Findings, Report, by_key, describe};
use crate::record::{Call, Kind};

/// The watcher that is compared with the writes.
pub const REFERENCE: &str = "all";
/// Starts during the run with a listing, so only its replay is checked.
pub const LATE: &str = "late";
/// Reads only after its changes were trimmed. No other watcher may fail with [`EXPIRED`].
pub const STALLED: &str = "stalled";
pub const EXPIRED: &str = "position-expired";

/// What the history keeps of an event. A value is the number of the write that stored it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub id: String,
    pub sort: String,
    pub kind: String,
    sequence: String,
    etag: Option<String>,
    transaction: Option<String>,
    value: Option<u64>,
    previous: Option<u64>,
}

impl Event {
    /// `None` unless `event` is about a document.
    pub fn of(event: &Value) -> Option<Self> {
        let text = |name: &str| Some(event.get(name)?.as_str()?.to_owned());
        Some(Self {
            id: text("subject")?,
            sort: text("sortkey")?,
            kind: text("type")?.strip_prefix("borough.document.")?.to_owned(),
            sequence: text("sequence")?,
            etag: text("etag"),
            transaction: text("transaction"),
            value: event.pointer("/data/document/value").and_then(Value::as_u64),
            previous: event.pointer("/data/previous/value").and_then(Value::as_u64),
        })
    }
}

#[derive(Deserialize)]
struct Write {
    value: u64,
    ops: Vec<Op>,
}

#[derive(Deserialize)]
struct Op {
    id: String,
    sort: String,
    put: Option<Value>,
    patch: Option<Value>,
    delete: Option<bool>,
}

#[derive(Deserialize)]
struct Item {
    sort: String,
    value: u64,
}

/// Checks `write`, `watch` with a watcher's name as its key, and the final `read` of each id.
pub fn check(calls: &[Call]) -> Report {
    let mut findings = Findings::default();
    findings.require(calls, &["write", "watch", "read"]);
    let mut watchers = by_key(calls);
    watchers.retain(|_, calls| calls.iter().all(|call| call.f == "watch"));
    let reference = events_of(watchers.get(REFERENCE).map_or(&[], Vec::as_slice), &mut findings);
    check_writes(calls, &reference, &mut findings);
    check_order(&reference, &mut findings);
    for (name, polls) in watchers {
        if let Some(poll) = polls.iter().find(|poll| poll.error.as_deref() == Some(EXPIRED)) {
            if name != STALLED {
                findings.add("expired without trimming", name, || describe(poll));
            }
            continue;
        }
        let events = events_of(&polls, &mut findings);
        let differs = (0..=reference.len()).find(|&at| events.get(at) != reference.get(at));
        if let Some(at) = differs.filter(|_| name != LATE) {
            findings.add("watchers disagree", name, || {
                format!("{:?}, not {:?}", events.get(at), reference.get(at))
            });
        }
        check_replay(name, &events, calls, &mut findings);
    }
    findings.report("feed", calls)
}

/// By id, and for each id in the order of arrival.
fn events_of(polls: &[&Call], findings: &mut Findings) -> Vec<Event> {
    let mut events = Vec::new();
    for poll in polls.iter().filter(|poll| poll.end == Kind::Ok) {
        match Vec::<Event>::deserialize(&poll.output) {
            Ok(page) => events.extend(page),
            Err(_) => findings.not_understood(poll),
        }
    }
    events.sort_by(|a, b| a.id.cmp(&b.id));
    events
}

fn check_writes(calls: &[Call], events: &[Event], findings: &mut Findings) {
    let mut by_value: BTreeMap<Option<u64>, Vec<&Event>> = BTreeMap::new();
    events.iter().for_each(|event| by_value.entry(event.value).or_default().push(event));
    // For each document: deletes that were acknowledged, that were seen, and that may have happened.
    let mut deletes: BTreeMap<String, [usize; 3]> = BTreeMap::new();
    for event in by_value.remove(&None).into_iter().flatten().filter(|event| event.kind != "expired") {
        deletes.entry(format!("{}/{}", event.id, event.sort)).or_default()[1] += 1;
    }
    for call in calls.iter().filter(|call| call.f == "write" && call.end != Kind::Fail) {
        let Ok(write) = Write::deserialize(&call.input) else { return findings.not_understood(call) };
        let seen = by_value.remove(&Some(write.value)).unwrap_or_default();
        let happened = call.end == Kind::Ok || !seen.is_empty();
        for op in write.ops.iter().filter(|op| op.delete.is_some()) {
            let [least, _, most] = deletes.entry(format!("{}/{}", op.id, op.sort)).or_default();
            (*least, *most) = (*least + usize::from(happened), *most + 1);
        }
        if happened {
            check_write(call, &write, &seen, findings);
        }
    }
    for event in by_value.into_values().flatten() {
        findings.add("phantom event", &event.id, || format!("{event:?}"));
    }
    for (key, [least, seen, most]) in deletes.into_iter().filter(|(_, counts)| !counts.is_sorted()) {
        findings.add("wrong number of deletes", &key, || format!("{seen}, expected {least} to {most}"));
    }
}

/// `seen` must be exactly the puts and patches of `write`.
fn check_write(call: &Call, write: &Write, seen: &[&Event], findings: &mut Findings) {
    let stores = write.ops.iter().enumerate().filter(|(_, op)| op.put.is_some() || op.patch.is_some());
    let transactions: BTreeSet<_> = seen.iter().map(|event| &event.transaction).collect();
    let mut wrong = seen.len() > stores.clone().count() || transactions.len() > 1;
    for (number, op) in stores {
        let Some(event) = seen.iter().find(|event| event.id == op.id && event.sort == op.sort) else {
            findings.add("lost event", &op.id, || describe(call));
            continue;
        };
        let etag = call.output.get(number).and_then(Value::as_str);
        wrong |= call.end == Kind::Ok && event.etag.as_deref() != etag;
        wrong |= op.patch.is_some() != (event.kind == "merged");
    }
    if wrong {
        findings.add("wrong event", &call.key, || format!("{seen:?} for {}", describe(call)));
    }
}

/// Sequences grow for each id, and each event starts from what the last one of its document left.
fn check_order(events: &[Event], findings: &mut Findings) {
    let (mut sequences, mut values) = (BTreeMap::new(), BTreeMap::new());
    for event in events {
        let sequence = (&event.sequence, event.kind == "expired");
        if sequences.insert(&event.id, sequence).is_some_and(|last| last >= sequence) {
            findings.add("out of order", &event.id, || format!("{event:?}"));
        }
        let last = values.insert((&event.id, &event.sort), event.value).flatten();
        if last != event.previous || last.is_none() != (event.kind == "created") {
            findings.add("gap", &event.id, || format!("{event:?} follows {last:?}"));
        }
    }
}

fn check_replay(name: &str, events: &[Event], calls: &[Call], findings: &mut Findings) {
    for read in calls.iter().filter(|call| call.f == "read" && call.end == Kind::Ok) {
        let mut newest = BTreeMap::new();
        for event in events.iter().filter(|event| event.id == read.key) {
            let kept = newest.entry(&event.sort).or_insert(event);
            if event.sequence > kept.sequence {
                *kept = event;
            }
        }
        let copy: Vec<_> =
            newest.into_iter().filter_map(|(sort, event)| Some((sort, event.value?))).collect();
        let Ok(items) = Vec::<Item>::deserialize(&read.output) else { return findings.not_understood(read) };
        if !items.iter().map(|item| (&item.sort, item.value)).eq(copy.iter().copied()) {
            findings.add("replay differs", name, || format!("{copy:?}, but {}", describe(read)));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::checker::fixture::{assert_invalid, assert_valid, call, read};

    /// Two transactions write the items `a` and `b`.
    fn check_edited(edit: impl Fn(&mut Vec<Call>, &mut Vec<Event>)) -> Report {
        let ops = ["a", "b"].map(|sort| json!({"id": "k", "sort": sort, "put": {}}));
        let write = |value| call(0, "write", (1, 2), json!({"value": value, "ops": ops}), json!(["e", "e"]));
        let event = |(value, sort): (u64, &str)| Event {
            id: "k".to_owned(),
            sort: sort.to_owned(),
            kind: if value == 0 { "created" } else { "replaced" }.to_owned(),
            sequence: format!("{value}{sort}"),
            etag: Some("e".to_owned()),
            transaction: None,
            value: Some(value),
            previous: value.checked_sub(1),
        };
        let mut events = [(0, "a"), (0, "b"), (1, "a"), (1, "b")].map(event).to_vec();
        let last = read(0, (5, 6), json!([{"sort": "a", "value": 1}, {"sort": "b", "value": 1}]));
        let mut calls = vec![write(0), write(1), last];
        edit(&mut calls, &mut events);
        calls.push(watch(REFERENCE, &events));
        check(&calls)
    }

    fn watch(name: &str, events: &[Event]) -> Call {
        call(1, "watch", (3, 4), Value::Null, json!(events)).of(name)
    }

    #[test]
    fn events_must_match_the_writes() {
        assert_valid(&check_edited(|calls, _| calls[1].end = Kind::Info));
        assert_invalid(&check_edited(|calls, _| calls[1].end = Kind::Fail), &["phantom event"; 2]);
        assert_invalid(&check_edited(|_, events| drop(events.remove(0))), &["lost event", "gap"]);
        assert_invalid(&check_edited(|_, events| events.swap(1, 2)), &["out of order"]);
        assert_invalid(&check_edited(|_, events| events[0].etag = None), &["wrong event"]);
        let half = check_edited(|calls, events| {
            calls[1].end = Kind::Info;
            events.pop();
        });
        assert_invalid(&half, &["lost event", "replay differs"]);
        let deleted = check_edited(|calls, _| calls[0].input["ops"][0]["delete"] = json!(true));
        assert_invalid(&deleted, &["wrong number of deletes"]);
    }

    #[test]
    fn only_the_stalled_watcher_may_expire_and_none_may_skip() {
        let expired = |name| Call { error: Some(EXPIRED.to_owned()), ..watch(name, &[]).failed() };
        assert_valid(&check_edited(|calls, _| calls.push(expired(STALLED))));
        assert_invalid(&check_edited(|calls, _| calls.push(expired(LATE))), &["expired without trimming"]);
        assert_valid(&check_edited(|calls, events| calls.push(watch(LATE, &events[2..]))));
        assert_invalid(
            &check_edited(|calls, events| calls.push(watch(STALLED, &events[2..]))),
            &["watchers disagree"],
        );
    }
}
