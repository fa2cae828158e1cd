//! Looks for an order of one key's calls that explains them.
//!
//! The search is that of Wing and Gong ("Testing and verifying concurrent objects", 1993): repeatedly let one of the
//! calls take effect that began before the first end of those that have not yet, and go back where none can. As in
//! Lowe ("Testing for linearizability", 2017), a configuration — the set of calls that took effect and the value — is
//! not entered twice. What makes it fast on registers:
//!
//! - What only looks takes effect as soon as it can: that never hinders another.
//! - A value that is written once cannot be left while somebody must see it yet.
//! - A write of unknown outcome whose value was seen must have taken effect by then; one that nobody can
//!   notice is left out; like ones are taken in the order in which they began.
//! - Of the others one takes effect only where it lets something follow at once that could not before.
//! - What explains the most calls with the fewest of unknown outcome is followed first, and at first hastily: that finds an
//!   order of nearly any good history.
//!
//! Where it does not, a stretch of the history may have no order whatever came before (`window.rs`). What is left are
//! histories in which a call of unknown outcome would have to take effect in more than one place: these are told apart one
//! after the other, see [`refine`].

mod configuration;
mod explore;
mod used;
mod window;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::Bounds;
use super::model::{ABSENT, Id, Op, Step};
use crate::checker::keys::register::{self, Read, Write};
pub use configuration::Configuration;
use explore::{Counted, End, Search};

/// A value that somebody wrote and nobody looked for.
const OTHER: Id = u32::MAX;

/// Of violations in longer histories, a part is looked for at once.
const LONG: usize = 10_000;

/// What the value may be before all calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Beginning {
    Absent,
    Anything,
}

/// When a write of unknown outcome may take effect whose value was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unknown {
    /// At any time until then.
    Anytime,
    /// Shortly before it was seen: so many calls may begin between it and the first who saw it. It can always be later than it was, but
    /// for a condition that was refused because of it. So there is much less to remember where many are on their way for long.
    SoonSeen(usize),
}

/// What is looked for at first.
const SOON: usize = 64;

/// So many orders are looked for with a higher price of what there is too little of, before that is counted.
const ROUNDS_BY_PRICE: usize = 16;
/// By so much it is higher each time, in calls of unknown outcome.
const PRICE: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Linearizable,
    NotLinearizable,
    /// The bounds were reached first.
    Exhausted,
}

/// Decides one key, absent at first.
pub fn decide(ops: &[Op], bounds: Bounds) -> Outcome {
    decide_and_show(ops, bounds).0
}

/// As [`decide`]; sometimes with a part that no order explains, whatever became of all other calls.
pub fn decide_and_show(ops: &[Op], bounds: Bounds) -> (Outcome, Option<Vec<Op>>) {
    by_zones(ops).map_or_else(|| search(ops, bounds), |outcome| (outcome, None))
}

/// Whether an order that explains one key, with its calls by their start, is found soon, as those of nearly all good histories are.
pub fn is_soon_explained(ops: &[Op], bounds: Bounds) -> bool {
    by_zones(ops).map_or_else(
        || {
            let narrowed = prepare(ops, Beginning::Absent, Unknown::SoonSeen(SOON));
            narrowed.is_some_and(|problem| {
                matches!(Search::new(&problem, &Counted::Hastily).run(bounds), End::Order(_))
            })
        },
        |outcome| outcome == Outcome::Linearizable,
    )
}

/// Decides one key by search; sometimes with a part that no order explains, whatever became of all other calls.
pub fn search(ops: &[Op], bounds: Bounds) -> (Outcome, Option<Vec<Op>>) {
    let mut ops = ops.to_vec();
    ops.sort_by_key(|op| op.start);
    let narrowed = prepare(&ops, Beginning::Absent, Unknown::SoonSeen(SOON));
    let Some(problem) = narrowed else { return (Outcome::NotLinearizable, None) };
    let mut search = Search::new(&problem, &Counted::Hastily);
    let end = search.run(bounds);
    if let End::Order(_) = end {
        return (Outcome::Linearizable, None);
    }
    let is_known = end == End::NoOrder && !problem.is_narrowed;
    // What is short enough is reduced by those who ask for it.
    if (!is_known || ops.len() > LONG)
        && let Some(part) = window::without_order(&ops, search.furthest(), &window::SIZES)
    {
        return (Outcome::NotLinearizable, Some(part));
    }
    if is_known {
        return (Outcome::NotLinearizable, None);
    }
    match refine(&ops, &problem, bounds) {
        (Outcome::NotLinearizable, None) if problem.is_narrowed => {}
        decided => return decided,
    }
    let Some(problem) = prepare(&ops, Beginning::Absent, Unknown::Anytime) else {
        return (Outcome::NotLinearizable, None);
    };
    refine(&ops, &problem, bounds)
}

/// Looks for orders that may use calls of unknown outcome more than once, each time with a higher price of those of which the last used
/// too many, and in the end with these counted, until one is found that uses none too often or there is none. This is the
/// refinement of abstractions by counterexamples (Clarke and others 2000).
fn refine(ops: &[Op], problem: &Problem, bounds: Bounds) -> (Outcome, Option<Vec<Op>>) {
    let mut groups = BTreeSet::new();
    let mut prices: BTreeMap<usize, usize> = BTreeMap::new();
    let mut left = bounds;
    for round in 0.. {
        let counted = Counted::Groups(groups.clone());
        let mut search = Search::new(problem, &counted);
        search.prices.clone_from(&prices);
        let end = search.run(left);
        left.configurations_max = left.configurations_max.saturating_sub(search.visited());
        let beyond = match end {
            End::Order(beyond) if beyond.is_empty() => return (Outcome::Linearizable, None),
            End::Order(beyond) => beyond,
            End::NoOrder => {
                let part = (ops.len() > LONG)
                    .then(|| window::without_order(ops, search.furthest(), &window::SIZES))
                    .flatten();
                return (Outcome::NotLinearizable, part);
            }
            End::Unknown => return (Outcome::Exhausted, None),
        };
        let mut parts = beyond.iter().filter_map(|(&group, times)| {
            let (step, _) = problem.may.get(group)?;
            window::without_enough(ops, *step, times, &window::SIZES)
        });
        if let Some(part) = parts.next() {
            return (Outcome::NotLinearizable, Some(part));
        }
        if round < ROUNDS_BY_PRICE {
            for group in beyond.into_keys() {
                *prices.entry(group).or_default() += PRICE;
            }
        } else {
            groups.extend(beyond.into_keys());
        }
    }
    (Outcome::Exhausted, None)
}

/// Only reads, and writes of unlike values, take no search.
fn by_zones(ops: &[Op]) -> Option<Outcome> {
    let mut values = HashSet::new();
    let (mut writes, mut reads) = (Vec::new(), Vec::new());
    for op in ops {
        // From 1 on, so that the absence at the beginning lies before everything.
        let (start, end) = (op.start.saturating_add(1), op.end.map(|end| end.saturating_add(1)));
        match op.step {
            Step::Write(id) if id != ABSENT && values.insert(id) => {
                writes.push(Write { value: id.into(), start, end, refused: false });
            }
            Step::Read(id) => {
                let value = (id != ABSENT).then_some(id.into());
                reads.extend(end.map(|end| Read { value, start, end }));
            }
            Step::Write(_) | Step::Swap { .. } | Step::Unlike(_) => return None,
        }
    }
    let breach = register::check(&writes, &reads).is_err();
    Some(if breach { Outcome::NotLinearizable } else { Outcome::Linearizable })
}

/// One key's operations made ready.
struct Problem {
    /// What the value may be at first.
    beginnings: Vec<Id>,
    /// Not all orders are looked at, see [`Unknown::SoonSeen`].
    is_narrowed: bool,
    /// Those that must take effect, by their start. `end` is their deadline.
    must: Vec<Op>,
    /// Those that may: like steps together, by their start.
    may: Vec<(Step, Vec<u64>)>,
    /// Places in `may`.
    places: HashMap<Step, usize>,
    /// Those that may and swap from a value that is produced once, by that value, with the first start of the like.
    /// Which of them took effect need not be remembered: the value is gone then.
    may_once: HashMap<Id, Vec<(Id, u64)>>,
    /// By each value, from which others one of those that may swaps to it, and the first start of these.
    swaps_to: HashMap<Id, HashMap<Id, u64>>,
    /// By each value, the places in `may` of what swaps from it.
    swaps_from: HashMap<Id, Vec<usize>>,
    /// Places in `may` of the writes, those of which there are most first.
    writes: Vec<usize>,
    /// How many of `must` observe each value that is produced once; absent for others.
    observers: HashMap<Id, u32>,
    /// Values on which a condition was refused.
    refused: HashSet<Id>,
    /// The first start of those that may and produce one of `refused`.
    refused_from: Option<u64>,
    /// Of values that nobody sees, the places in `must` of the refused conditions on them.
    only_refused: HashMap<Id, Vec<usize>>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Use {
    producers: u32,
    /// Operations that must see the value.
    must_see: u32,
    /// Optional swaps from it.
    may_see: u32,
    /// Refused conditions on it.
    unlike: u32,
    /// The first end of those that must see it.
    deadline: u64,
    /// Their first start.
    since: u64,
}

fn uses(ops: &[Op], beginning: Beginning) -> HashMap<Id, Use> {
    let mut uses: HashMap<Id, Use> = HashMap::new();
    uses.entry(ABSENT).or_default();
    for op in ops {
        if let Some(id) = op.step.produces() {
            uses.entry(id).or_default().producers += 1;
        }
        if let Step::Unlike(id) = op.step {
            uses.entry(id).or_default().unlike += 1;
        }
        if let Some(id) = op.step.observes() {
            let of_id = uses.entry(id).or_default();
            match op.end {
                Some(end) => {
                    let first = of_id.must_see == 0;
                    of_id.deadline = if first { end } else { end.min(of_id.deadline) };
                    of_id.since = if first { op.start } else { op.start.min(of_id.since) };
                    of_id.must_see += 1;
                }
                None => of_id.may_see += 1,
            }
        }
    }
    // What is there at the beginning.
    for (&id, of_id) in &mut uses {
        of_id.producers += u32::from(id == ABSENT || beginning == Beginning::Anything);
    }
    uses
}

/// Gives deadlines to writes that were seen and drops those that nobody can notice. `None`: a value was seen that
/// nobody wrote.
fn prepare(ops: &[Op], beginning: Beginning, unknown: Unknown) -> Option<Problem> {
    let late: HashSet<usize> = ops.iter().filter(|op| op.end.is_none()).map(|op| op.call).collect();
    let mut ops = ops.to_vec();
    let conditions = ops.iter().any(|op| matches!(op.step, Step::Unlike(_)));
    let uses = loop {
        let uses = uses(&ops, beginning);
        let of = |id: Id| uses.get(&id).copied().unwrap_or_default();
        let mut changed = false;
        ops.retain_mut(|op| {
            let Some(id) = op.step.produces() else { return true };
            let of_id = of(id);
            if op.end.is_none() && of_id.must_see == 0 && of_id.may_see == 0 && !conditions {
                changed = true;
                return false;
            }
            let bound =
                (id != ABSENT && of_id.producers == 1 && of_id.must_see > 0).then_some(of_id.deadline);
            if let Some(bound) = bound.filter(|&bound| op.end.is_none_or(|end| bound < end)) {
                op.end = Some(bound);
                changed = true;
            }
            true
        });
        if !changed {
            break uses;
        }
    };
    let mut is_narrowed = false;
    if let Unknown::SoonSeen(calls) = unknown {
        is_narrowed = begin_late(&mut ops, &late, beginning, calls) && conditions;
    }
    let seen = |of_id: &Use| of_id.must_see > 0 || of_id.may_see > 0 || of_id.unlike > 0;
    if uses.values().any(|of_id| of_id.must_see > 0 && of_id.producers == 0) {
        return None;
    }
    for op in &mut ops {
        if let Step::Write(id) | Step::Swap { new: id, .. } = &mut op.step
            && *id != ABSENT
            && !uses.get(id).is_some_and(seen)
        {
            *id = OTHER;
        }
    }
    let once = uses.iter().filter(|(_, of_id)| of_id.producers == 1);
    let observers: HashMap<Id, u32> = once.map(|(&id, of_id)| (id, of_id.must_see)).collect();
    let refused: HashSet<Id> = uses.iter().filter(|(_, of_id)| of_id.unlike > 0).map(|(&id, _)| id).collect();
    let (mut must, may): (Vec<Op>, Vec<Op>) = ops.into_iter().partition(|op| op.end.is_some());
    let makes_hold = may.iter().filter(|op| op.step.produces().is_some_and(|id| refused.contains(&id)));
    let refused_from = makes_hold.map(|op| op.start).min();
    must.sort_by_key(|op| op.start);
    let mut only_refused: HashMap<Id, Vec<usize>> = HashMap::new();
    for (at, op) in must.iter().enumerate() {
        if let Step::Unlike(id) = op.step
            && id != ABSENT
            && uses.get(&id).is_some_and(|of_id| of_id.must_see == 0 && of_id.may_see == 0)
        {
            only_refused.entry(id).or_default().push(at);
        }
    }
    let mut swaps_to: HashMap<Id, HashMap<Id, u64>> = HashMap::new();
    for op in &may {
        if let Step::Swap { old, new } = op.step {
            let first = swaps_to.entry(new).or_default().entry(old).or_insert(op.start);
            *first = op.start.min(*first);
        }
    }
    let mut may_once: HashMap<Id, Vec<(Id, u64)>> = HashMap::new();
    let mut groups = Vec::new();
    for (step, starts) in alike(&may) {
        match (step, starts.first()) {
            (Step::Swap { old, new }, Some(&start)) if observers.contains_key(&old) => {
                may_once.entry(old).or_default().push((new, start));
            }
            _ => groups.push((step, starts)),
        }
    }
    let places = groups.iter().enumerate().map(|(place, (step, _))| (*step, place)).collect();
    let mut swaps_from: HashMap<Id, Vec<usize>> = HashMap::new();
    let mut writes = Vec::new();
    for (place, (step, starts)) in groups.iter().enumerate() {
        match step.observes() {
            Some(old) => swaps_from.entry(old).or_default().push(place),
            None => writes.push((Reverse(starts.len()), place)),
        }
    }
    writes.sort_unstable();
    let beginnings = match beginning {
        Beginning::Absent => vec![ABSENT],
        Beginning::Anything => {
            uses.iter().filter(|(_, of_id)| seen(of_id)).map(|(&id, _)| id).chain([OTHER]).collect()
        }
    };
    Some(Problem {
        beginnings,
        is_narrowed,
        must,
        may: groups,
        places,
        may_once,
        swaps_to,
        swaps_from,
        writes: writes.into_iter().map(|(_, place)| place).collect(),
        observers,
        refused,
        refused_from,
        only_refused,
    })
}

/// Has writes of unknown outcome whose values were seen begin at most `calls` before that; whether any began earlier.
fn begin_late(ops: &mut [Op], late: &HashSet<usize>, beginning: Beginning, calls: usize) -> bool {
    let mut starts: Vec<u64> = ops.iter().map(|op| op.start).collect();
    starts.sort_unstable();
    let mut any = false;
    loop {
        let uses = uses(ops, beginning);
        let mut changed = false;
        for op in ops.iter_mut().filter(|op| op.end.is_some() && late.contains(&op.call)) {
            let Some(of_id) = op.step.produces().and_then(|id| uses.get(&id)) else { continue };
            let seen = starts.partition_point(|&start| start < of_id.since);
            let shortly_before = starts.get(seen.saturating_sub(calls)).copied().unwrap_or_default();
            if of_id.must_see > 0 && op.start < shortly_before {
                op.start = shortly_before;
                changed = true;
            }
        }
        if !changed {
            return any;
        }
        any = true;
    }
}

fn alike(may: &[Op]) -> Vec<(Step, Vec<u64>)> {
    let mut places: HashMap<Step, usize> = HashMap::new();
    let mut groups: Vec<(Step, Vec<u64>)> = Vec::new();
    for op in may {
        let at = *places.entry(op.step).or_insert(groups.len());
        if at == groups.len() {
            groups.push((op.step, Vec::new()));
        }
        if let Some((_, starts)) = groups.get_mut(at) {
            starts.push(op.start);
        }
    }
    for (_, starts) in &mut groups {
        starts.sort_unstable();
    }
    groups
}

/// Operations that may take effect next.
struct Candidates {
    /// Places in `must`.
    must: Vec<usize>,
    /// No other may begin later than this: the first end of those that have not taken effect.
    until: u64,
}

impl Problem {
    /// What a group of `may` produces.
    fn value(&self, group: usize) -> Option<Id> {
        self.may.get(group).and_then(|(step, _)| step.produces())
    }

    fn candidates(&self, configuration: &Configuration) -> Candidates {
        let mut until = u64::MAX;
        let mut must = Vec::new();
        let from = configuration.word * 64;
        for (at, op) in self.must.iter().enumerate().skip(from) {
            if op.start > until {
                break;
            }
            if !configuration.is_done(at) {
                until = op.end.unwrap_or(u64::MAX).min(until);
                must.push(at);
            }
        }
        must.retain(|&at| self.must.get(at).is_some_and(|op| op.start <= until));
        Candidates { must, until }
    }

    /// Lets take effect what cannot hinder anything, until there is no more of it.
    fn settle(&self, configuration: &mut Configuration) -> Candidates {
        loop {
            let candidates = self.candidates(configuration);
            let before = configuration.done_count;
            for &at in &candidates.must {
                let Some(op) = self.must.get(at) else { continue };
                match op.step {
                    Step::Read(id) if id == configuration.state => configuration.seen += 1,
                    Step::Unlike(id) if id != configuration.state => {}
                    // An unnoticed value in place of one that nobody will ask for again.
                    Step::Write(OTHER)
                        if self.is_spent(configuration) && !self.is_needed_later(configuration, op) =>
                    {
                        (configuration.state, configuration.seen) = (OTHER, 0);
                    }
                    Step::Read(_) | Step::Unlike(_) | Step::Write(_) | Step::Swap { .. } => continue,
                }
                configuration.set_done(at);
            }
            if configuration.done_count == before {
                return candidates;
            }
        }
    }

    /// Nobody will ask for the value again.
    fn is_spent(&self, configuration: &Configuration) -> bool {
        let state = configuration.state;
        let seen_by_all = self.observers.get(&state).is_some_and(|&all| all == configuration.seen);
        state == OTHER || (seen_by_all && !self.may_once.contains_key(&state))
    }

    /// A refused condition may need this write of an unnoticed value to come after one that made the condition hold.
    fn is_needed_later(&self, configuration: &Configuration, write: &Op) -> bool {
        let until = write.end.unwrap_or(u64::MAX);
        let refused = |id: Id| self.refused.contains(&id);
        let makes_hold = |step: Step| step.produces().is_some_and(refused);
        let from = configuration.word * 64;
        let concurrent = self.must.iter().enumerate().skip(from).take_while(|(_, op)| op.start <= until);
        let mut left = concurrent.filter(|(at, _)| !configuration.is_done(*at));
        self.refused_from.is_some_and(|start| start <= until) || left.any(|(_, op)| makes_hold(op.step))
    }

    /// With the values from which those of unknown outcome that began by then can swap to one of `to`, one after the other.
    fn swapped_from(&self, to: HashSet<Id>, until: u64) -> HashSet<Id> {
        let mut last: Vec<Id> = to.iter().copied().collect();
        let mut all = to;
        while let Some(id) = last.pop() {
            for (&old, &start) in self.swaps_to.get(&id).into_iter().flatten() {
                if start <= until && all.insert(old) {
                    last.push(old);
                }
            }
        }
        all
    }

    /// Nobody must see the value any more, or it may come back.
    fn may_leave(&self, configuration: &Configuration, seen: u32) -> bool {
        self.observers.get(&configuration.state).is_none_or(|&all| all == configuration.seen + seen)
    }

    /// The value after a step that changes it; `must` steps count among those that see the value before.
    fn after(&self, configuration: &Configuration, step: Step, must: bool) -> Option<Id> {
        match step {
            Step::Write(id) => self.may_leave(configuration, 0).then_some(id),
            Step::Swap { old, new } => {
                (old == configuration.state && self.may_leave(configuration, u32::from(must))).then_some(new)
            }
            Step::Read(_) | Step::Unlike(_) => None,
        }
    }

    /// Nobody sees the value, nor is any condition on it left that was refused.
    fn is_unnoticed(&self, configuration: &Configuration, id: Id) -> bool {
        let refused = self.only_refused.get(&id);
        id == OTHER || refused.is_some_and(|places| places.iter().all(|&at| configuration.is_done(at)))
    }
}

#[cfg(test)]
mod tests;
