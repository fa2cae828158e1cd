//! Lost and doubled increments are found, at the end and on the way.

use serde_json::Value;

use super::super::fixture::{assert_invalid, assert_unknown, assert_valid, read, wrote};
use super::*;

fn add(times: (u64, u64)) -> Call {
    wrote(1, "add", times, 1)
}

#[test]
fn counts_between_sure_and_possible_pass() {
    let calls = [
        read(2, (1, 2), Value::Null),
        add((10, 20)),
        add((30, 40)).unknown(),
        add((50, 60)).failed(),
        read(2, (15, 16), 1),
        read(2, (70, 80), 1),
        read(2, (90, 95), 2),
        add((100, 200)),
        read(2, (110, 120), 2),
        read(3, (111, 119), 3),
        read(2, (300, 310), 3),
    ];
    assert_valid(&check(&calls));
}

#[test]
fn lost_increments_are_found() {
    assert_invalid(&check(&[add((10, 20)), add((30, 40)), read(2, (50, 60), 1)]), &["lost increment"]);
    assert_invalid(&check(&[add((10, 20)), read(2, (50, 60), Value::Null)]), &["lost increment"]);
}

#[test]
fn doubled_increments_are_found() {
    assert_invalid(&check(&[add((10, 20)), read(2, (50, 60), 2)]), &["increment counted twice"]);
    assert_invalid(&check(&[add((10, 20)).unknown(), read(2, (50, 60), 2)]), &["increment counted twice"]);
    assert_invalid(&check(&[add((10, 20)).failed(), read(2, (50, 60), 1)]), &["increment counted twice"]);
    assert_invalid(&check(&[read(2, (5, 6), 1), add((10, 20))]), &["increment counted twice"]);
}

#[test]
fn a_counter_that_goes_back_is_found() {
    let calls = [add((10, 20)).unknown(), read(2, (30, 40), 1), read(3, (50, 60), 0)];
    assert_invalid(&check(&calls), &["counter went backwards"]);
    // Overlapping reads have no order.
    assert_valid(&check(&[add((10, 20)).unknown(), read(2, (30, 50), 1), read(3, (50, 60), 0)]));
}

#[test]
fn an_increment_that_is_lost_beside_one_of_unknown_outcome_is_found() {
    // The unknown one was counted by the first read already.
    let calls = [add((10, 20)).unknown(), read(2, (30, 40), 1), add((50, 60)), read(2, (70, 80), 1)];
    assert_invalid(&check(&calls), &["lost increment"]);
    let with = |time, count| check(&[calls[..3].to_vec(), vec![read(2, time, count)]].concat());
    assert_valid(&with((70, 80), 2));
    assert_valid(&with((55, 80), 1));
    // Beside one that is not answered yet.
    let calls = [
        add((10, 200)),
        read(2, (30, 40), 1),
        read(3, (35, 45), 1),
        add((41, 60)),
        read(3, (61, 62), 2),
        add((63, 64)),
        read(2, (70, 80), 2),
    ];
    assert_invalid(&check(&calls), &["lost increment"]);
}

/// Whether any order explains at most 12 calls.
fn by_force(calls: &[Call], taken: u32, count: u64) -> bool {
    let left = |at: usize| taken & (1 << at) == 0;
    let must = (0..calls.len()).filter(|&at| left(at) && calls[at].end == Kind::Ok);
    let Some(until) = must.filter_map(|at| calls[at].end_ns).min() else { return true };
    (0..calls.len()).any(|at| {
        let call = &calls[at];
        let is_open = left(at) && call.start_ns <= until;
        let next = if call.f == "add" { count + 1 } else { count };
        is_open && (call.f == "add" || call.output == count) && by_force(calls, taken | (1 << at), next)
    })
}

#[test]
fn good_random_histories_pass_and_nearly_all_bad_ones_do_not() {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    let (mut good, mut bad, mut found) = (0, 0, 0);
    for seed in 0..60_000 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut calls = Vec::new();
        for process in 0..3 {
            let mut time = rng.random_range(0..6);
            for _ in 0..3 {
                let times = (time, time + rng.random_range(0..8));
                time = times.1 + rng.random_range(1..4);
                calls.push(match rng.random_range(0..6) {
                    0 => Call { process, ..add(times).unknown() },
                    1 | 2 => Call { process, ..add(times) },
                    _ => read(process, times, rng.random_range(0..4)),
                });
            }
        }
        calls.push(read(9, (100, 101), rng.random_range(0..6)));
        let expected = by_force(&calls, 0, 0);
        let report = check(&calls);
        assert!(report.is_valid() || !expected, "seed {seed}: {report}\n{calls:#?}");
        good += u32::from(expected);
        bad += u32::from(!expected);
        found += u32::from(!expected && !report.is_valid());
    }
    println!("{good} good, {found} of {bad} bad found");
    assert!(good > 1_000 && found > bad / 100 * 99, "{good} good, {found} of {bad} bad found");
}

#[test]
fn odd_counts_prove_nothing() {
    assert_unknown(&check(&[add((10, 20)), read(2, (30, 40), -1)]));
    assert_unknown(&check(&[wrote(1, "add", (10, 20), -1), read(2, (30, 40), 0)]));
    assert_unknown(&check(&[add((10, 20))]));
}
