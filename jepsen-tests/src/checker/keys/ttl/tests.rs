//! What lives too long or not long enough is found.

use serde_json::{Value, json};

use super::*;
use crate::checker::fixture::{assert_invalid, assert_unknown, assert_valid, read, wrote};

fn write(times: (u64, u64), value: u64, ttl_ns: impl Into<Value>) -> Call {
    wrote(1, "write", times, json!({"value": value, "ttlNs": ttl_ns.into()}))
}

/// Beside a document that was looked for after its time.
fn checked(calls: &[Call]) -> Report {
    let expired = [write((1, 2), 1, 5).of("expired"), read(2, (50, 51), Value::Null).of("expired")];
    check(&[expired.as_slice(), calls].concat(), Some(10))
}

#[test]
fn there_before_and_gone_after_passes() {
    // From 1090 to 1120 either is possible.
    for between in [read(2, (1_080, 1_090), Value::Null), read(2, (1_120, 1_130), 1)] {
        let calls = [
            read(2, (1, 2), Value::Null),
            write((100, 110), 1, 1_000),
            read(2, (200, 210), 1),
            between,
            read(2, (1_200, 1_210), Value::Null),
            write((2_000, 2_010), 2, Value::Null),
            read(2, (900_000, 900_010), 2),
        ];
        assert_valid(&checked(&calls));
    }
}

#[test]
fn a_value_that_outlives_its_time_is_found() {
    assert_invalid(
        &checked(&[write((100, 110), 1, 1_000), read(2, (1_121, 1_130), 1)]),
        &["read after expiry"],
    );
    // Of unknown outcome: its time began at the latest when it was first seen.
    let unknown = [write((100, 110), 1, 1_000).unknown(), read(2, (500, 510), 1), read(2, (1_520, 1_530), 1)];
    assert_valid(&checked(&unknown));
    let unknown = [write((100, 110), 1, 1_000).unknown(), read(2, (500, 510), 1), read(2, (1_521, 1_530), 1)];
    assert_invalid(&checked(&unknown), &["read after expiry"]);
}

#[test]
fn a_value_that_goes_too_early_is_found() {
    let early = read(2, (1_080, 1_089), Value::Null);
    assert_invalid(&checked(&[write((100, 110), 1, 1_000), early]), &["expired too early"]);
    let forever = [write((100, 110), 1, Value::Null), read(2, (9_000, 9_010), Value::Null)];
    assert_invalid(&checked(&forever), &["expired too early"]);
    // What was written over it has a longer time.
    let longer = [write((100, 110), 1, 50), write((120, 130), 2, 1_000), read(2, (300, 310), Value::Null)];
    assert_invalid(&checked(&longer), &["expired too early"]);
}

#[test]
fn what_came_over_it_may_have_expired() {
    let overlapping =
        [write((100, 130), 1, 1_000), write((110, 120), 2, 50), read(2, (300, 310), Value::Null)];
    assert_valid(&checked(&overlapping));
    let unknown =
        [write((100, 110), 1, 50).unknown(), write((120, 130), 2, 1_000), read(2, (300, 310), Value::Null)];
    assert_valid(&checked(&unknown));
}

#[test]
fn what_was_overwritten_does_not_come_back() {
    let back = [write((100, 110), 1, 9_000), write((200, 210), 2, 100), read(2, (500, 510), 1)];
    assert_invalid(&checked(&back), &["stale read or lost write"]);
}

#[test]
fn two_values_are_not_there_at_once() {
    // Both were written before; the reads overlap.
    let writes = [write((100, 120), 1, 9_000), write((110, 130), 2, 9_000)];
    let with = |one: u64, other: u64| {
        checked(&[writes.as_slice(), &[read(2, (200, 220), one), read(3, (210, 230), other)]].concat())
    };
    assert_valid(&with(2, 2));
    assert_invalid(&with(1, 2), &["in no order"]);
}

#[test]
fn what_has_expired_does_not_come_back() {
    // From 1090 to 1220 it may be there or not, but not first gone and then there.
    let with = |first: Value, then: Value| {
        let reads = [read(2, (1_100, 1_110), first), read(2, (1_150, 1_160), then)];
        checked(&[&[write((100, 210), 1, 1_000)], reads.as_slice()].concat())
    };
    assert_valid(&with(json!(1), Value::Null));
    assert_invalid(&with(Value::Null, json!(1)), &["reappeared after expiry"]);
    // Its write may have taken effect only then.
    let late = [
        write((100, 110), 1, 5_000).unknown(),
        read(2, (200, 210), Value::Null),
        read(2, (300, 310), 1),
        read(2, (320, 330), 1),
    ];
    assert_valid(&checked(&late));
}

#[test]
fn impossible_values_are_found() {
    let calls = [
        write((100, 110), 1, 1_000).failed(),
        read(2, (200, 210), 1),
        read(2, (200, 210), 2),
        write((300, 310), 2, 9),
    ];
    assert_invalid(&checked(&calls), &["read of a failed write", "read from the future"]);
    assert_invalid(&checked(&[read(2, (200, 210), 1)]), &["phantom read"]);
    assert_unknown(&check(&[write((100, 110), 1, 1_000)], Some(10)));
}

#[test]
fn without_a_read_after_a_time_to_live_nothing_is_known() {
    let write = write((100, 110), 1, 1_000);
    assert_unknown(&check(&[write.clone(), read(2, (1_110, 1_120), 1)], Some(10)));
    assert_valid(&check(&[write.clone(), read(2, (1_121, 1_130), Value::Null)], Some(10)));
    // What is wrong is told all the same.
    assert_invalid(&check(&[write, read(2, (200, 210), Value::Null)], Some(10)), &["expired too early"]);
}

#[test]
fn a_read_shows_which_of_two_writes_came_last() {
    let short = Call { process: 3, ..write((100, 111), 2, 100) };
    let calls =
        [write((100, 110), 1, 5_000), short, read(2, (150, 160), 1), read(2, (1_000, 1_010), Value::Null)];
    assert_invalid(&checked(&calls), &["expired too early"]);
    // Had it not been seen, the other one may have come last; and so may one whose outcome nobody knows.
    assert_valid(&checked(&[calls[0].clone(), calls[1].clone(), calls[3].clone()]));
    let unknown = Call { process: 4, ..write((100, 110), 3, 100) }.unknown();
    assert_valid(&checked(&[calls.as_slice(), &[unknown]].concat()));
}

#[test]
fn whatever_clocks_say_nothing_comes_back() {
    let write = write((100, 110), 1, 1_000);
    let (there, gone) = (|at| read(2, (at, at + 5), 1), |at| read(2, (at, at + 5), Value::Null));
    // Sooner or later than its time.
    assert_valid(&check(&[write.clone(), there(200), gone(300)], None));
    assert_valid(&check(&[write.clone(), there(9_000), gone(9_100)], None));
    assert_invalid(&check(&[write.clone(), gone(300), there(400)], None), &["reappeared after expiry"]);
    // Nothing went: nothing is known.
    assert_unknown(&check(&[write, there(9_000)], None));
}
