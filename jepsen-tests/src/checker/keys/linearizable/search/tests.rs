//! The search by itself, compared with trying every order.

use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::Value;

use super::super::model;
use super::super::tests::{any_history, by_force};
use super::*;
use crate::record::Call;

/// Operations of a random history by their start, and whether any order explains them.
fn judged(seed: u64) -> (Vec<Op>, bool) {
    let calls = any_history(&mut StdRng::seed_from_u64(seed));
    let (mut ops, _) = model::operations(&calls.iter().collect::<Vec<&Call>>());
    ops.sort_by_key(|op| op.start);
    (ops, by_force(&calls, 0, &Value::Null))
}

#[test]
fn what_is_found_by_refinement_is_what_is_found_by_force() {
    let mut rounds = 0;
    for seed in 0..100_000 {
        let (ops, expected) = judged(seed);
        let Some(problem) = prepare(&ops, Beginning::Absent, Unknown::Anytime) else {
            assert!(!expected, "seed {seed}");
            continue;
        };
        let (outcome, part) = refine(&ops, &problem, Bounds::default());
        assert_eq!(outcome == Outcome::Linearizable, expected, "seed {seed}: {ops:#?}");
        assert_ne!(outcome, Outcome::Exhausted);
        let uncounted = Counted::Groups(BTreeSet::new());
        let end = Search::new(&problem, &uncounted).run(Bounds::default());
        rounds += usize::from(matches!(end, End::Order(beyond) if !beyond.is_empty()));
        assert!(part.is_none_or(|part| !part.is_empty()));
    }
    // In so many a call of unknown outcome had to be counted.
    assert!(rounds > 20, "{rounds}");
}

#[test]
#[ignore = "slow: many random histories"]
fn no_stretch_of_a_good_history_is_without_order() {
    let sizes = [1, 2, 3, 5, 8];
    let (mut stretches, mut counted) = (0, 0);
    for seed in 0..20_000 {
        let (ops, expected) = judged(seed);
        let times: Vec<u64> = ops.iter().map(|op| op.start).collect();
        for &time in &times {
            let part = window::without_order(&ops, time, &sizes);
            assert!(part.is_none() || !expected, "seed {seed}, {time}: {part:#?} of {ops:#?}");
            stretches += usize::from(part.is_some());
        }
        for op in ops.iter().filter(|op| op.end.is_none()) {
            let part = window::without_enough(&ops, op.step, &times, &sizes);
            assert!(part.is_none() || !expected, "seed {seed}, {op:?}: {part:#?} of {ops:#?}");
            counted += usize::from(part.is_some());
        }
    }
    assert!(stretches > 1_000 && counted > 100, "{stretches} {counted}");
}

#[test]
fn writes_that_begin_late_make_no_order_of_their_own() {
    let (mut narrowed, mut found) = (0, 0);
    for seed in 0..100_000 {
        let (ops, expected) = judged(seed);
        let Some(problem) = prepare(&ops, Beginning::Absent, Unknown::SoonSeen(0)) else { continue };
        match Search::new(&problem, &Counted::Hastily).run(Bounds::default()) {
            End::Order(_) => assert!(expected, "seed {seed}: {ops:#?}"),
            End::NoOrder => assert!(!expected || problem.is_narrowed, "seed {seed}: {ops:#?}"),
            End::Unknown => continue,
        }
        narrowed += usize::from(problem.is_narrowed);
        found += 1;
    }
    assert!(narrowed > 50 && found > 10_000, "{narrowed} of {found}");
}
