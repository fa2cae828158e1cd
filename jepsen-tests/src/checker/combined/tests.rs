//! A valid history, and each way of spoiling it.

use serde_json::Value;

use super::*;
use crate::checker::fixture::{assert_invalid, assert_unknown, assert_valid, call};

const COUNTER: &str = "writer-0.0";
const BRIEF: &str = "writer-0.brief-1";
const LARGE: &str = "writer-0.large";

fn events(changes: &[&Change]) -> Value {
    let event = |change: &&Change| Event {
        change: (*change).clone(),
        expiry_time: change.expires.then(|| "noon".to_owned()),
    };
    json!(changes.iter().map(event).collect::<Vec<_>>())
}

/// Two writes, with a cut between them. Workers had pulled the first change by then.
fn history() -> Vec<Call> {
    let created =
        |id: &str| Change { id: id.to_owned(), version: Some(1), number: Some(1), ..Change::default() };
    let removed = |id: &str, kind| Change { id: id.to_owned(), kind, previous: Some(1), ..Change::default() };
    let current = |change: &Change| Change { kind: ChangeKind::Current, previous: None, ..change.clone() };
    let counter = Change { key: Some("a".to_owned()), expires: true, ..created(COUNTER) };
    let (brief, large) =
        (Change { expires: true, ..created(BRIEF) }, Change { padding_bytes: 9, ..created(LARGE) });
    let added = Change {
        kind: ChangeKind::Merged,
        version: Some(2),
        number: Some(2),
        previous: Some(1),
        ..counter.clone()
    };
    let (deleted, expired) = (removed(LARGE, ChangeKind::Deleted), removed(BRIEF, ChangeKind::Expired));
    let write = |number, times, changes: &[&Change]| {
        let changes = changes.iter().copied().cloned().collect();
        let write = Write { writer: "writer-0".to_owned(), number, changes, failures: Vec::new() };
        call(0, "write", times, Value::Null, json!(write)).of("writer-0")
    };
    let read = |f, key: &str, start, changes: &[&Change]| {
        call(1, f, (start, start + 1), Value::Null, events(changes)).of(key)
    };
    let document = |expires| Document { number: 1, version: 1, expires };
    let cut = json!({COUNTER: document(true), BRIEF: document(true), LARGE: document(false), "twin.1": document(false)});
    let all = [&counter, &brief, &large, &added, &deleted, &expired];
    let mut calls = vec![
        write(1, (10, 20), &[&counter, &brief, &large]),
        write(2, (50, 60), &[&added, &deleted]),
        read("events", "source/busy", 22, &[&counter]),
        call(2, "cut", (30, 40), Value::Null, cut.clone()),
        call(2, "restore", (70, 80), Value::Null, cut),
        read("events", "source/busy", 62, &all),
        read("events", "source/feed", 62, &all),
        read("events", "source/idle", 62, &all),
        read("documents", SOURCE, 62, &[&current(&added)]),
        read("events", "restored/busy", 90, &[&brief, &large, &expired]),
        read("events", "restored/idle", 90, &[&counter, &brief, &large, &expired]),
        read("documents", RESTORED, 90, &[&current(&counter), &current(&large)]),
    ];
    let others = ["resend", "query", "look-up", "steal", "build"].into_iter().chain(RESHAPES);
    calls.extend(others.map(|f| call(3, f, (45, 55), Value::Null, Value::Null)));
    calls
}

/// Changes the output of the last call of `f` on `key`.
fn spoiled(f: &str, key: &str, spoil: impl Fn(&mut Value)) -> Vec<Call> {
    let mut calls = history();
    spoil(&mut calls.iter_mut().rfind(|call| call.f == f && call.key == key).unwrap().output);
    calls
}

fn items(output: &mut Value) -> &mut Vec<Value> {
    output.as_array_mut().unwrap()
}

#[test]
fn every_reader_must_agree_with_the_writes() {
    assert_valid(&check(&history(), false));
    let streams = ["source/feed", "source/busy", "source/idle", "restored/busy", "restored/idle"];
    let readers = streams.map(|key| ("events", key, "wrong events"));
    for (f, key, name) in
        readers.into_iter().chain([SOURCE, RESTORED].map(|key| ("documents", key, "wrong documents")))
    {
        let lose = |output: &mut Value| {
            let at = items(output).len().min(2) - 1;
            items(output).remove(at);
        };
        assert_invalid(&check(&spoiled(f, key, lose), false), &[name]);
        let alter = |output: &mut Value| output[0]["change"]["key"] = json!("b");
        assert_invalid(&check(&spoiled(f, key, alter), false), &[name]);
    }
    let reordered = spoiled("events", "source/idle", |output| items(output).reverse());
    assert_invalid(&check(&reordered, false), &["wrong events"]);
    for key in streams {
        let never_expired = spoiled("events", key, |output| drop(items(output).pop()));
        assert_invalid(&check(&never_expired, false), &["wrong events"]);
    }
    let shifted = spoiled("documents", RESTORED, |output| output[0]["expiry_time"] = json!("one"));
    assert_invalid(&check(&shifted, false), &["changed expiry time"]);
    let torn = spoiled("cut", "k", |output| drop(output.as_object_mut().unwrap().remove(LARGE)));
    assert_invalid(&check(&torn, false), &["state that never existed"]);
}

#[test]
fn a_restore_keeps_subscriptions_and_leased_events() {
    let calls: Vec<_> = history().into_iter().filter(|call| call.key != "restored/busy").collect();
    assert_invalid(&check(&calls, false), &["lost subscription"]);
    let mut calls = history();
    calls.iter_mut().find(|call| call.key == "source/busy").unwrap().input = json!(ABANDONED);
    assert_invalid(&check(&calls, false), &["wrong events"]);
}

#[test]
fn a_write_may_fail_only_under_faults() {
    let calls = spoiled("write", "writer-0", |output| output["failures"] = json!(["504"]));
    assert_invalid(&check(&calls, false), &["write failed without a fault"]);
    assert_valid(&check(&calls, true));
}

#[test]
fn a_run_that_left_something_out_proves_nothing() {
    for f in ["resend", "query", "look-up", "steal", "build", "cut", "restore"].into_iter().chain(RESHAPES) {
        let calls: Vec<_> = history().into_iter().filter(|call| call.f != f).collect();
        assert_unknown(&check(&calls, false));
    }
    let mut calls = history();
    calls.iter_mut().filter(|call| call.f == "move").for_each(|call| call.end_ns = Some(46));
    assert_unknown(&check(&calls, false));
}
