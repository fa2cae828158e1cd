//! Goes from configuration to configuration, the most promising first.

use std::cmp::{Ordering, Reverse};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, HashSet};
use std::time::Instant;

use super::configuration::Configuration;
use super::used::Used;
use super::{Bounds, Candidates, OTHER, Problem};
use crate::checker::keys::linearizable::model::{Id, Step};

/// As many steps are gone back before one more call of unknown outcome is used. Of 4, 8, 12, 16, 24, 32 and 64 this one
/// decided the most histories of 100,000 calls, and soonest.
const STEPS_PER_OPTIONAL: usize = 16;

/// Between two looks at the clock, where the time is bounded.
const LOOKS_BY_CLOCK: usize = 1024;

/// Costs are counted in parts of a step.
const SCALE: usize = 64;

/// One more than there are counts as many, so that only those are that must.
const OPTIONAL_PER_BEYOND: usize = 8;

/// Where only the value that is there must go, a hasty search tries as many writes of others.
const HASTY_WRITES: usize = 2;

/// It gives up after so many looks at configurations, and more for each call that it has come to explain.
const HASTY_MIN: usize = 500_000;
const HASTY_PER_CALL: usize = 16;

/// Which calls of unknown outcome are counted, so that each takes effect once or never.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Counted {
    /// All. But a configuration is entered once, whichever of them were used on the way: an order is found soon, and may be missed.
    Hastily,
    /// Those of these groups. Others take effect as often as is of use: where even that explains nothing, there is no order.
    Groups(BTreeSet<usize>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// There is an order. It uses calls of these groups, which were not counted, more often than there are: at these times.
    Order(BTreeMap<usize, Vec<u64>>),
    NoOrder,
    /// The bounds were reached, or an order may have been missed.
    Unknown,
}

impl Counted {
    fn counts(&self, group: usize) -> bool {
        match self {
            Self::Hastily => true,
            Self::Groups(groups) => groups.contains(&group),
        }
    }
}

/// What is to be looked at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Enter,
    /// It was entered. Now the calls of unknown outcome that let another follow at once.
    Direct,
    /// Now the others.
    Roundabout,
}

struct Next {
    /// The fewest are looked at first.
    cost: usize,
    number: usize,
    stage: Stage,
    configuration: Configuration,
    used: Used,
    /// One more of them that took effect last: its group, when, and whether that is one more than there are.
    last: Option<(usize, u64, bool)>,
    /// Calls of unknown outcome, with those that `used` need not tell, and more for each beyond what there is.
    optional: usize,
}

impl Next {
    fn rank(&self) -> (Reverse<usize>, usize) {
        (Reverse(self.cost), self.number)
    }
}

impl PartialEq for Next {
    fn eq(&self, other: &Self) -> bool {
        self.rank() == other.rank()
    }
}

impl Eq for Next {}

impl PartialOrd for Next {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Next {
    fn cmp(&self, other: &Self) -> Ordering {
        self.rank().cmp(&other.rank())
    }
}

pub struct Search<'a> {
    problem: &'a Problem,
    counted: &'a Counted,
    /// What one of a group of unknown outcome costs besides, for a group of which there are too few.
    pub prices: BTreeMap<usize, usize>,
    /// What a call costs that has not taken effect yet: more where many outcomes are unknown, as an order that goes on needs those.
    cost_per_call: usize,
    queue: BinaryHeap<Box<Next>>,
    number: usize,
    /// Configurations that were entered, with what had been used.
    entered: HashMap<Box<[u64]>, Vec<Used>>,
    /// Something was not entered that could do what another could not.
    hasty: bool,
    visited: usize,
    /// What was taken from the queue.
    looked: usize,
    /// How many calls took effect at most, and the first end of the others then.
    furthest: (usize, u64),
    /// Of what is remembered and of what is to be looked at.
    bytes: usize,
}

impl<'a> Search<'a> {
    pub fn new(problem: &'a Problem, counted: &'a Counted) -> Self {
        let (queue, entered) = (BinaryHeap::new(), HashMap::new());
        let may: usize = problem.may.iter().map(|(_, starts)| starts.len()).sum();
        let cost_per_call = SCALE + STEPS_PER_OPTIONAL * SCALE * may / problem.must.len().max(1);
        Self {
            problem,
            counted,
            prices: BTreeMap::new(),
            cost_per_call,
            queue,
            number: 0,
            entered,
            hasty: false,
            visited: 0,
            looked: 0,
            furthest: (0, 0),
            bytes: 0,
        }
    }

    pub fn run(&mut self, bounds: Bounds) -> End {
        for &state in &self.problem.beginnings {
            self.push(Stage::Enter, Configuration::default().with(state), Used::default(), 0);
        }
        while let Some(next) = self.queue.pop() {
            self.looked += 1;
            self.bytes = self.bytes.saturating_sub(next.configuration.bytes());
            let Next { stage, mut configuration, mut used, last, optional, .. } = *next;
            if let Some((group, time, is_beyond)) = last {
                used = used.with(group, time, is_beyond);
            }
            if stage == Stage::Enter {
                let candidates = self.problem.settle(&mut configuration);
                if configuration.done_count == self.problem.must.len() {
                    return End::Order(used.beyond());
                }
                if !self.enter(&configuration, &used) {
                    continue;
                }
                self.visited += 1;
                if configuration.done_count > self.furthest.0 {
                    self.furthest = (configuration.done_count, candidates.until);
                }
                self.follow(configuration, used, optional, &candidates);
            } else if self.problem.may_leave(&configuration, 0) {
                self.follow_optional(stage, configuration, used, optional);
            }
            let is_stuck = *self.counted == Counted::Hastily
                && self.looked > HASTY_MIN + HASTY_PER_CALL * self.furthest.0;
            if is_stuck
                || self.visited >= bounds.configurations_max
                || self.looked / 4 >= bounds.configurations_max
                || self.bytes >= bounds.memory_max_bytes
                || (self.looked.is_multiple_of(LOOKS_BY_CLOCK)
                    && bounds.until.is_some_and(|until| Instant::now() >= until))
            {
                return End::Unknown;
            }
        }
        if self.hasty { End::Unknown } else { End::NoOrder }
    }

    /// Configurations that were entered.
    pub fn visited(&self) -> usize {
        self.visited
    }

    /// The time up to which the order went that explains the most calls.
    pub fn furthest(&self) -> u64 {
        self.furthest.1
    }

    fn push(&mut self, stage: Stage, configuration: Configuration, used: Used, optional: usize) {
        self.push_after(None, stage, configuration, used, optional);
    }

    fn push_after(
        &mut self,
        last: Option<(usize, u64, bool)>,
        stage: Stage,
        configuration: Configuration,
        used: Used,
        optional: usize,
    ) {
        let left = self.problem.must.len() - configuration.done_count;
        let more = match stage {
            Stage::Enter => 0,
            Stage::Direct => 1,
            Stage::Roundabout => 2,
        };
        let cost = (optional + more) * STEPS_PER_OPTIONAL * SCALE + left * self.cost_per_call;
        self.bytes += configuration.bytes();
        self.number += 1;
        let number = self.number;
        self.queue.push(Box::new(Next { cost, number, stage, configuration, used, last, optional }));
    }

    /// Whether one was not entered yet that can do whatever this one can.
    fn enter(&mut self, configuration: &Configuration, used: &Used) -> bool {
        let before = match self.entered.entry(configuration.fingerprint()) {
            Entry::Occupied(before) => before.into_mut(),
            Entry::Vacant(new) => {
                self.bytes += size_of_val(&**new.key()) + size_of::<Vec<Used>>();
                new.insert(Vec::new())
            }
        };
        let known = match self.counted {
            Counted::Hastily => {
                self.hasty |= before.first().is_some_and(|before| !before.is_none());
                !before.is_empty()
            }
            // One that had used no more of them can do whatever this one can.
            Counted::Groups(groups) => before
                .iter()
                .any(|before| groups.iter().all(|&group| before.count(group) <= used.count(group))),
        };
        if known {
            return false;
        }
        before.push(used.clone());
        self.bytes += size_of::<Used>() + Used::STEP_BYTES;
        true
    }

    /// What can come next, the most urgent last, to be taken first.
    fn follow(&mut self, from: Configuration, used: Used, optional: usize, candidates: &Candidates) {
        let problem = self.problem;
        let mut urgent: Vec<(u64, usize, Id)> = Vec::new();
        for &at in &candidates.must {
            let Some(op) = problem.must.get(at) else { continue };
            let state = problem.after(&from, op.step, true);
            urgent.extend(state.map(|state| (op.end.unwrap_or(u64::MAX), at, state)));
        }
        urgent.sort_unstable_by(|one, other| other.cmp(one));
        for (_, at, state) in urgent {
            let mut next = from.with(state);
            next.set_done(at);
            self.push(Stage::Enter, next, used.clone(), optional);
        }
        if !problem.may.is_empty() || !problem.may_once.is_empty() {
            self.push(Stage::Direct, from, used, optional);
        }
    }

    /// Lets one of unknown outcome take effect. One that nothing follows which needed it can be left out, and what does not need
    /// it can come before: so the next after it needs it.
    fn follow_optional(&mut self, stage: Stage, from: Configuration, used: Used, optional: usize) {
        let problem = self.problem;
        let candidates = problem.candidates(&from);
        let steps = candidates.must.iter().filter_map(|&at| Some(problem.must.get(at)?.step));
        let in_the_way = steps.clone().any(|step| step == Step::Unlike(from.state));
        let awaited: HashSet<Id> = steps.filter_map(Step::observes).collect();
        let wanted = match stage {
            Stage::Enter | Stage::Direct => awaited,
            Stage::Roundabout => &problem.swapped_from(awaited.clone(), candidates.until) - &awaited,
        };
        let open = Open { problem, counted: self.counted, used: &used, until: candidates.until };
        let mut nexts: BTreeSet<(Id, Option<usize>)> = BTreeSet::new();
        for &id in &wanted {
            let steps = [Step::Write(id), Step::Swap { old: from.state, new: id }];
            let groups = steps.iter().filter_map(|step| problem.places.get(step).copied());
            nexts.extend(groups.filter(|&group| open.may_follow(group)).map(|group| (id, Some(group))));
        }
        let anything = in_the_way && stage == Stage::Roundabout;
        for &(id, start) in problem.may_once.get(&from.state).into_iter().flatten() {
            if start <= candidates.until && (anything || wanted.contains(&id)) {
                nexts.insert((id, None));
            }
        }
        if anything {
            let swaps = problem.swaps_from.get(&from.state).into_iter().flatten();
            let swaps = swaps.filter(|&&group| open.may_follow(group));
            nexts.extend(swaps.filter_map(|&group| Some((problem.value(group)?, Some(group)))));
            nexts.extend(open.ways_out(&from).into_iter().map(|(id, group)| (id, Some(group))));
            self.hasty |= *self.counted == Counted::Hastily;
        }
        for (id, group) in nexts.into_iter().filter(|&(id, _)| id != from.state) {
            let is_beyond = group.is_some_and(|group| !open.is_left(group));
            let price = group.and_then(|group| self.prices.get(&group)).copied().unwrap_or_default();
            let more = price + if is_beyond { OPTIONAL_PER_BEYOND } else { 1 };
            let last = group.map(|group| (group, candidates.until, is_beyond));
            self.push_after(last, Stage::Enter, from.with(id), used.clone(), optional + more);
        }
        if stage == Stage::Direct {
            self.push(Stage::Roundabout, from, used, optional);
        }
    }
}

/// What of unknown outcome can take effect next.
struct Open<'a> {
    problem: &'a Problem,
    counted: &'a Counted,
    used: &'a Used,
    /// What began later cannot.
    until: u64,
}

impl Open<'_> {
    fn has_begun(&self, group: usize, at: usize) -> bool {
        let start = self.problem.may.get(group).and_then(|(_, starts)| starts.get(at));
        start.is_some_and(|&start| start <= self.until)
    }

    /// Whether there is one of the group that was not used.
    fn is_left(&self, group: usize) -> bool {
        self.has_begun(group, self.used.count(group))
    }

    fn may_follow(&self, group: usize) -> bool {
        self.is_left(group) || (!self.counted.counts(group) && self.has_begun(group, 0))
    }

    /// Writes for where only the value that is there must go.
    fn ways_out(&self, from: &Configuration) -> Vec<(Id, usize)> {
        let problem = self.problem;
        let writes = problem.writes.iter().filter_map(|&group| Some((problem.value(group)?, group)));
        let writes = writes.filter(|&(id, group)| id != from.state && self.may_follow(group));
        // Values that nobody will ever ask for are all alike, and one of them is enough.
        let mut unnoticed = false;
        let writes = writes.filter_map(|(id, group)| match problem.is_unnoticed(from, id) {
            true if std::mem::replace(&mut unnoticed, true) => None,
            true => Some((OTHER, group)),
            false => Some((id, group)),
        });
        if *self.counted == Counted::Hastily {
            return writes.take(HASTY_WRITES).collect();
        }
        let writes: Vec<(Id, usize)> = writes.collect();
        // Of those that are not counted one is as good as all, as any other can follow at once.
        let any = writes.iter().filter(|&&(_, group)| !self.counted.counts(group));
        let any = any.clone().find(|&&(_, group)| self.is_left(group)).or(any.clone().next());
        any.map_or(writes.clone(), |&any| vec![any])
    }
}
