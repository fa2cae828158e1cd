//! The fewest calls are as few as trying all parts finds.

use std::collections::HashSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::super::{Bounds, search, shrink};
use super::*;

/// Tries all orders of the calls whose bits are set in `part`, among which any other may write.
struct ByForce<'a> {
    ops: &'a [Op],
    part: u32,
    entered: HashSet<(u32, Id, u64)>,
}

impl ByForce<'_> {
    fn is_told(&self, id: Id) -> bool {
        let writers = || (0..self.ops.len()).filter(|&at| self.ops[at].step.produces() == Some(id));
        id == ABSENT || writers().count() == 0 || writers().any(|at| self.part & (1 << at) != 0)
    }

    fn explains(&mut self, taken: u32, value: Id, time: u64) -> bool {
        if !self.entered.insert((taken, value, time)) {
            return false;
        }
        let is_left = |at: usize| self.part & !taken & (1 << at) != 0 && self.ops[at].end.is_some();
        if !(0..self.ops.len()).any(is_left) {
            return true;
        }
        (0..self.ops.len()).any(|at| {
            let op = self.ops[at];
            let when = time.max(op.start);
            if taken & (1 << at) != 0 || op.end.is_some_and(|end| end < when) {
                return false;
            }
            let sees = |id: Id| self.part & (1 << at) == 0 || !self.is_told(id) || id == value;
            let next = match op.step {
                Step::Read(id) => sees(id).then_some(value),
                Step::Unlike(id) => (id != value || self.part & (1 << at) == 0).then_some(value),
                Step::Write(id) => Some(id),
                Step::Swap { old, new } => sees(old).then_some(new),
            };
            next.is_some_and(|next| self.explains(taken | (1 << at), next, when))
        })
    }
}

/// How many calls the smallest violation has.
fn fewest_by_force(ops: &[Op]) -> Option<usize> {
    let parts = 0..1_u32 << ops.len();
    let violations = parts.filter(|&part| {
        let mut orders = ByForce { ops, part, entered: HashSet::new() };
        !orders.explains(0, ABSENT, 0)
    });
    violations.map(|part| part.count_ones() as usize).min()
}

/// What a register did that now and then told something else, of a few values or all unlike.
fn nearly_good(rng: &mut StdRng) -> Vec<Op> {
    let (unlike, concurrent): (bool, u64) = (rng.random(), rng.random_range(2..12));
    let mut value = ABSENT;
    let count = rng.random_range(2..10);
    let mut ops: Vec<Op> = Vec::new();
    for call in 0..count {
        let fresh = if unlike { 1 + call as Id } else { rng.random_range(1..4) };
        let any = ops.get(rng.random_range(0..count)).and_then(|op| op.step.produces()).unwrap_or(ABSENT);
        let seen = if rng.random_range(0..4) == 0 { any } else { value };
        let step = match rng.random_range(0..10) {
            0..3 => Step::Read(seen),
            3 | 4 => Step::Write(fresh),
            5 => Step::Write(ABSENT),
            6 if any != value => Step::Unlike(any),
            7 if rng.random_range(0..4) == 0 => Step::Unlike(value),
            _ => Step::Swap { old: seen, new: fresh },
        };
        value = step.produces().unwrap_or(value);
        let at = 20 + 5 * call as u64;
        let end = at + rng.random_range(0..concurrent);
        let known = rng.random_range(0..8) > 0 || step.produces().is_none();
        ops.push(Op { step, start: at - rng.random_range(0..concurrent), end: known.then_some(end), call });
    }
    ops
}

#[test]
#[ignore = "slow: many random histories"]
fn no_part_has_fewer_calls() {
    let mut sizes = [0; 10];
    for seed in 0..SEEDS {
        let rng = &mut StdRng::seed_from_u64(seed);
        let ops = nearly_good(rng);
        let expected = fewest_by_force(&ops);
        let decided = search::decide(&ops, Bounds::default());
        assert_eq!(decided == search::Outcome::Linearizable, expected.is_none(), "seed {seed}: {ops:#?}");
        let found = fewer(&ops, None, Instant::now() + Duration::from_secs(60));
        match (&found, expected) {
            (Fewer::None, None) => continue,
            (Fewer::Found(part), Some(expected)) if part.len() == expected => sizes[expected] += 1,
            _ => panic!("seed {seed}: {expected:?} calls are enough, not {found:#?} of {ops:#?}"),
        }
        if let Some(few) = shrink::few(&ops) {
            assert!(Some(few.len()) >= expected, "seed {seed}: {few:#?} of {ops:#?}");
        }
    }
    println!("{sizes:?}");
    assert!(sizes[1..6].iter().all(|&count| count > 0), "{sizes:?}");
}

const SEEDS: u64 = 4_000;
