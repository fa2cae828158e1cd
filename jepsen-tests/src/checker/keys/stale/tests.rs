//! Reads may lag by what they allowed, and by no more.

use serde_json::{Value, json};

use super::*;
use crate::checker::fixture::{assert_invalid, assert_unknown, assert_valid, call, wrote};

fn read(times: (u64, u64), max_stale_ns: u64, output: impl Into<Value>) -> Call {
    call(9, "read", times, json!({"maxStaleNs": max_stale_ns}), output.into())
}

fn writes() -> [Call; 2] {
    [wrote(1, "write", (100, 110), 1), wrote(1, "write", (200, 210), 2)]
}

fn with(read: Call, tolerance_ns: u64) -> Report {
    let [one, two] = writes();
    check(&[one, two, read], fixed(tolerance_ns))
}

fn fixed(ns: u64) -> Tolerance {
    Tolerance { fixed: Duration::from_nanos(ns), share: 0.0 }
}

#[test]
fn clocks_that_go_wrong_misjudge_a_part_of_what_is_allowed_and_nothing_where_nothing_is() {
    let with = |allowed| {
        let [one, two] = writes();
        let wrong = Tolerance { share: 0.25, ..EXACT };
        check(&[one, two, read((300, 310), allowed, 1)], wrong)
    };
    // 90 are needed: it was overwritten by 210.
    assert_valid(&with(72));
    assert_invalid(&with(71), &["too stale"]);
    assert_invalid(&with(0), &["too stale"]);
}

#[test]
fn a_lag_within_the_bound_passes() {
    assert_valid(&with(read((300, 310), 90, 1), 0));
    assert_valid(&with(read((300, 310), 89, 1), 1));
    assert_valid(&with(read((300, 310), 0, 2), 0));
    assert_valid(&with(read((205, 206), 0, 1), 0));
    assert_valid(&with(read((300, 310), 190, Value::Null), 0));
    assert_valid(&with(read((50, 60), 0, Value::Null), 0));
}

#[test]
fn a_lag_beyond_the_bound_is_found() {
    assert_invalid(&with(read((300, 310), 89, 1), 0), &["too stale"]);
    assert_invalid(&with(read((300, 310), 0, 1), 0), &["too stale"]);
    assert_invalid(&with(read((300, 310), 189, Value::Null), 0), &["too stale"]);
}

#[test]
fn writes_of_unknown_outcome_may_be_late() {
    let [one, two] = writes();
    // Whether 2 ever overwrote 1 is unknown.
    assert_valid(&check(&[one.clone(), two.clone().unknown(), read((900, 910), 0, 1)], EXACT));
    // It did by the end of the read that saw it.
    let seen = [one.clone(), two.clone().unknown(), read((300, 310), 0, 2), read((900, 910), 100, 1)];
    assert_invalid(&check(&seen, EXACT), &["too stale"]);
    // The first may come after the second.
    assert_valid(&check(&[one.unknown(), two, read((300, 310), 0, 2), read((900, 910), 0, 1)], EXACT));
}

#[test]
fn two_writes_at_once_have_one_order_for_all() {
    let writes = [wrote(1, "write", (100, 130), 1), wrote(2, "write", (110, 140), 2)];
    let with = |allowed, outputs: [u64; 3]| {
        let reads = outputs.iter().zip([200, 300, 400]).map(|(&seen, at)| read((at, at + 10), allowed, seen));
        check(&writes.iter().cloned().chain(reads).collect::<Vec<_>>(), EXACT)
    };
    assert_valid(&with(0, [1, 1, 1]));
    assert_valid(&with(0, [2, 2, 2]));
    assert_invalid(&with(0, [1, 2, 1]), &["in no order"]);
    assert_invalid(&with(0, [2, 1, 1]), &["in no order"]);
    let told = with(0, [1, 2, 1]).to_string();
    // By the values and times that its calls have.
    let expected = "1 was current from 0.000130 ms to 0.000400 ms, and 2 from 0.000140 ms to 0.000300 ms";
    assert!(told.contains(expected), "{told}");
    // One that may lag has not seen the other yet.
    assert_valid(&with(300, [1, 2, 1]));
}

#[test]
fn impossible_values_are_found() {
    assert_invalid(&with(read((300, 310), 1_000, 3), 0), &["phantom read"]);
    assert_invalid(&with(read((150, 160), 1_000, 2), 0), &["read from the future"]);
    let [one, two] = writes();
    let failed = check(&[one, two.failed(), read((300, 310), 1_000, 2)], EXACT);
    assert_invalid(&failed, &["read of a failed write"]);
    assert_unknown(&check(&writes(), EXACT));
}
