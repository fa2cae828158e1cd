//! Appends that take effect twice, or not at all, or although refused, are found.

use serde_json::json;

use super::super::fixture::{assert_invalid, assert_valid, call, read, wrote};
use super::*;

#[test]
fn once_each_passes() {
    let calls = [
        wrote(1, "append", (1, 2), 1),
        wrote(1, "append", (3, 4), 2).unknown(),
        wrote(2, "append", (5, 6), 3).failed(),
        read(3, (7, 8), json!([1])),
        read(3, (9, 10), json!([1, 2])),
    ];
    assert_valid(&check(&calls));
}

#[test]
fn every_other_number_of_times_is_found() {
    let append = wrote(1, "append", (1, 2), 1);
    let with = |append: &Call, list| check(&[append.clone(), read(3, (7, 8), list)]);
    assert_invalid(&with(&append, json!([1, 1])), &["append applied twice"]);
    assert_invalid(&with(&append, json!([1, 1, 1])), &["append applied twice", "append applied twice"]);
    assert_invalid(&with(&append.clone().unknown(), json!([1, 1])), &["append applied twice"]);
    assert_invalid(&with(&append, json!([])), &["lost append"]);
    assert_invalid(&with(&append.clone().failed(), json!([1])), &["refused append applied"]);
    assert_invalid(&with(&append, json!([1, 5])), &["phantom append"]);
    let seen = [append.unknown(), read(3, (7, 8), json!([1])), read(3, (9, 10), json!([]))];
    assert_invalid(&check(&seen), &["vanished append"]);
}

#[test]
fn an_append_that_is_missing_before_a_later_one_is_found() {
    // Both while the read is on its way, which may so miss both, or the later one.
    let appends = [wrote(1, "append", (2, 3), 1), wrote(2, "append", (4, 5), 2)];
    let with = |list| check(&[appends.as_slice(), &[read(3, (1, 6), list)]].concat());
    for good in [json!([]), json!([1]), json!([1, 2])] {
        assert_valid(&with(good));
    }
    assert_invalid(&with(json!([2])), &["lost append"]);
    // It began before the first was acknowledged.
    let [one, two] = appends;
    assert_valid(&check(&[one, Call { start_ns: 3, ..two }, read(3, (1, 6), json!([2]))]));
}

#[test]
fn an_append_that_was_lost_and_applied_anew_is_found() {
    let appends = [wrote(1, "append", (1, 2), 1), wrote(1, "append", (3, 4), 2)];
    let with = |later: Value| {
        let [one, two] = appends.clone();
        check(&[one, two, read(3, (5, 6), json!([1, 2])), read(3, (7, 8), later)])
    };
    assert_valid(&with(json!([1, 2])));
    assert_invalid(&with(json!([2, 1])), &["another order"]);
    // Nobody saw the first order, but one was acknowledged before the other began.
    let [one, two] = appends;
    let reversed = |two: Call| check(&[one.clone(), two, read(3, (7, 8), json!([2, 1]))]);
    assert_invalid(&reversed(two.clone()), &["another order"]);
    assert_valid(&reversed(Call { start_ns: 2, ..two }));
}

#[test]
fn an_append_that_is_sent_again_is_one() {
    let first = wrote(1, "append", (1, 2), 1).unknown();
    let calls = [first, wrote(2, "append", (3, 4), 2), wrote(1, "append", (5, 6), 1)];
    let with = |list| check(&[calls.as_slice(), &[read(3, (7, 8), list)]].concat());
    assert_valid(&with(json!([1, 2])));
    assert_valid(&with(json!([2, 1])));
    // Acknowledged the first time, it was there before the other began.
    let [first, others @ ..] = calls.clone();
    let first = Call { end: Kind::Ok, ..first };
    let reversed = [[first].as_slice(), &others, &[read(3, (7, 8), json!([2, 1]))]].concat();
    assert_invalid(&check(&reversed), &["another order"]);
}

#[test]
fn a_request_that_is_answered_otherwise_later_is_found() {
    let append = wrote(1, "append", (1, 2), 1);
    let seen = read(3, (7, 8), json!([1]));
    let with = |resent: Call| check(&[append.clone(), resent, seen.clone()]);
    let resent = |answer: &str| call(1, RESEND, (3, 4), json!("1"), json!(answer));
    assert_valid(&with(resent("1")));
    assert_valid(&with(resent("1").unknown()));
    assert_valid(&with(resent("1").failed()));
    assert_invalid(&with(resent("2")), &["another outcome"]);
    assert_invalid(&with(resent("1").refused()), &["forgotten request"]);
    let both = [append.clone(), resent("2"), read(3, (7, 8), json!([]))];
    assert_invalid(&check(&both), &["lost append", "another outcome"]);
}

#[test]
fn an_append_that_was_seen_first_stays_first() {
    // Lost after it was seen, and applied anew behind an append that began later: acknowledged late, or never.
    let late = wrote(1, "append", (1, 30), 1);
    for first in [late.clone(), late.unknown()] {
        let calls = [
            first,
            read(3, (5, 6), json!([1])),
            wrote(2, "append", (7, 8), 2),
            read(3, (40, 41), json!([2, 1])),
        ];
        assert_invalid(&check(&calls), &["another order"]);
    }
}
