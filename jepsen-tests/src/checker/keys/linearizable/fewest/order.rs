//! Looks for an order that explains nearly all calls of a history.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, HashMap, HashSet};
use std::rc::Rc;
use std::time::Instant;

use super::History;
use crate::checker::keys::linearizable::model::{ABSENT, Id, Op, Step};
use crate::checker::keys::linearizable::search::Configuration;

/// As many steps of a search are gone back before one more call is left unexplained.
const STEPS_PER_CALL: usize = 8;
/// Configurations looked at before a search gives up, for each call and besides.
const CONFIGURATIONS_PER_CALL: usize = 20;
const CONFIGURATIONS_MIN: usize = 2_000;

impl History {
    /// What an order does not explain that explains all of `part`, each as far as it shows something, and nearly all others.
    /// `None` where none was found soon.
    pub fn unexplained(&self, part: &[usize], until: Instant) -> Option<BTreeSet<usize>> {
        Orders::new(self, part).search(until)
    }
}

/// Where an order stands.
struct Next {
    configuration: Configuration,
    /// Places of the calls of unknown outcome that it had need of.
    used: Rc<BTreeSet<usize>>,
    /// So many calls are not explained, or cannot be any more.
    unexplained: usize,
    /// The place in `left_out` of the last one.
    last: Option<usize>,
}

struct Orders<'a> {
    history: &'a History,
    part: &'a [usize],
    /// Places of those that must take effect, by their start.
    must: Vec<usize>,
    /// By when each of all the calls has taken effect or will not any more.
    ends: Vec<Option<u64>>,
    /// Places of those of unknown outcome that may.
    may: Vec<usize>,
    /// Of values that are written once: the place of who writes it, and how many must see it.
    once: HashMap<Id, (usize, usize)>,
    /// Calls that an order does not explain, each with the place of the one before.
    left_out: Vec<(usize, Option<usize>)>,
    nexts: Vec<Next>,
    /// Places in `nexts`, the most promising first.
    queue: BinaryHeap<(Reverse<usize>, usize)>,
}

impl<'a> Orders<'a> {
    fn new(history: &'a History, part: &'a [usize]) -> Self {
        let mut once = HashMap::new();
        for (&id, writers) in history.writers.iter().filter(|&(&id, _)| id != ABSENT) {
            if let &[writer] = writers.as_slice() {
                once.insert(id, (writer, 0));
            }
        }
        let mut ends: Vec<Option<u64>> = history.ops.iter().map(|op| op.end).collect();
        for op in history.ops.iter().filter(|op| op.end.is_some()) {
            if let Some((writer, observers)) = op.step.observes().and_then(|id| once.get_mut(&id)) {
                *observers += 1;
                // What was seen of a write of unknown outcome was there by then.
                if let Some(end) = ends.get_mut(*writer)
                    && history.ops.get(*writer).is_some_and(|writer| writer.end.is_none())
                {
                    *end = [*end, op.end].into_iter().flatten().min();
                }
            }
        }
        let places = 0..history.ops.len();
        let (must, may) = places.partition(|&at| ends.get(at).copied().flatten().is_some());
        Self {
            history,
            part,
            must,
            ends,
            may,
            once,
            left_out: Vec::new(),
            nexts: Vec::new(),
            queue: BinaryHeap::new(),
        }
    }

    fn op(&self, place: usize) -> Option<(usize, Op)> {
        let at = *self.must.get(place)?;
        Some((at, Op { end: *self.ends.get(at)?, ..*self.history.ops.get(at)? }))
    }

    fn search(mut self, until: Instant) -> Option<BTreeSet<usize>> {
        let mut entered = HashSet::new();
        let mut left = CONFIGURATIONS_MIN + self.must.len() * CONFIGURATIONS_PER_CALL;
        self.push(Next {
            configuration: Configuration::default(),
            used: Rc::default(),
            unexplained: 0,
            last: None,
        });
        while let Some((_, at)) = self.queue.pop() {
            let next = self.nexts.get_mut(at)?;
            let (unexplained, last, used) = (next.unexplained, next.last, Rc::clone(&next.used));
            let mut configuration = std::mem::take(&mut next.configuration);
            let candidates = self.settle(&mut configuration);
            if candidates.is_empty() {
                return Some(self.trail(last));
            }
            if !entered.insert((configuration.fingerprint(), Rc::clone(&used))) {
                continue;
            }
            left -= 1;
            if left == 0 || (left.is_multiple_of(256) && Instant::now() >= until) {
                return None;
            }
            self.follow(&Next { configuration, used, unexplained, last }, &candidates);
        }
        None
    }

    fn push(&mut self, next: Next) {
        let left = self.must.len() - next.configuration.done_count;
        self.queue.push((Reverse(next.unexplained * STEPS_PER_CALL + left), self.nexts.len()));
        self.nexts.push(next);
    }

    fn trail(&self, mut last: Option<usize>) -> BTreeSet<usize> {
        let mut calls = BTreeSet::new();
        while let Some(&(at, before)) = last.and_then(|last| self.left_out.get(last)) {
            calls.insert(at);
            last = before;
        }
        calls
    }

    /// Lets those that only look do so, and tells the places in `must` that may come next, the first to end at first.
    fn settle(&self, configuration: &mut Configuration) -> Vec<usize> {
        loop {
            let mut until = u64::MAX;
            let mut candidates = Vec::new();
            for place in configuration.word * 64..self.must.len() {
                let Some((_, op)) = self.op(place) else { break };
                if op.start > until {
                    break;
                }
                if !configuration.is_done(place) {
                    let end = op.end.unwrap_or(u64::MAX);
                    until = end.min(until);
                    candidates.push((end, place, op));
                }
            }
            candidates.retain(|(_, _, op)| op.start <= until);
            let before = configuration.done_count;
            for &(_, place, op) in &candidates {
                match op.step {
                    Step::Read(id) if id == configuration.state => configuration.seen += 1,
                    Step::Unlike(id) if id != configuration.state => {}
                    Step::Read(_) | Step::Unlike(_) | Step::Write(_) | Step::Swap { .. } => continue,
                }
                configuration.set_done(place);
            }
            if configuration.done_count == before {
                candidates.sort_unstable_by_key(|&(end, place, _)| (end, place));
                return candidates.into_iter().map(|(_, place, _)| place).collect();
            }
        }
    }

    /// How many must still see the value and cannot once it is gone.
    fn missed(&self, configuration: &Configuration, seen: usize) -> usize {
        let observers = self.once.get(&configuration.state).map_or(0, |&(_, observers)| observers);
        observers.saturating_sub(configuration.seen as usize + seen)
    }

    /// Whether a value was written once and is gone: who must still see it was counted then.
    fn is_over(&self, next: &Next, id: Id) -> bool {
        self.once.get(&id).is_some_and(|(writer, _)| match self.must.binary_search(writer) {
            Ok(place) => next.configuration.is_done(place),
            Err(_) => next.used.contains(writer),
        })
    }

    fn follow(&mut self, from: &Next, candidates: &[usize]) {
        let until = candidates.first().and_then(|&first| self.op(first)).and_then(|(_, op)| op.end);
        let mut awaited = HashSet::new();
        let mut in_the_way = false;
        // The first to end last, to be tried first.
        for (rank, &place) in candidates.iter().enumerate().rev() {
            let Some((at, op)) = self.op(place) else { continue };
            awaited.extend(op.step.observes());
            in_the_way |= op.step == Step::Unlike(from.configuration.state);
            let gone = op.step.observes().is_some_and(|id| self.is_over(from, id));
            let unexplained = usize::from(!gone);
            match op.step {
                Step::Write(id) => self.write(from, place, id, 0, None),
                Step::Swap { old, new } if old == from.configuration.state => {
                    self.write(from, place, new, 1, None);
                }
                Step::Swap { new, .. } => {
                    let untold = self.history.untold(self.part, at).is_some();
                    if untold || !self.part.contains(&at) {
                        self.write(from, place, new, 0, Some((at, unexplained)));
                    }
                }
                Step::Read(_) | Step::Unlike(_) => {}
            }
            // That it had no effect need not be decided before its end.
            if rank == 0 && !self.part.contains(&at) {
                let unseen = op.step.produces().and_then(|id| self.once.get(&id));
                let unseen = unseen.map_or(0, |&(_, observers)| observers);
                let mut configuration = from.configuration.clone();
                configuration.set_done(place);
                // One of unknown outcome is explained by that.
                let known = self.history.ops.get(at).is_some_and(|op| op.end.is_some());
                self.leave_out(from, configuration, known.then_some(at), unexplained + unseen);
            }
        }
        // Of those of unknown outcome, what lets another follow.
        let state = from.configuration.state;
        let is_open = |at: &usize| {
            let open = |op: &Op| {
                until.is_none_or(|until| op.start <= until)
                    && op.step.observes().is_none_or(|old| old == state)
                    && op.step.produces().is_some_and(|id| id != state)
            };
            self.history.ops.get(*at).is_some_and(open) && !from.used.contains(at)
        };
        let writers = awaited.into_iter().filter(|&id| id != state).flat_map(|id| self.history.writers(id));
        let mut helpful: BTreeSet<usize> =
            writers.copied().filter(|at| self.may.binary_search(at).is_ok() && is_open(at)).collect();
        if in_the_way {
            // Whatever it is; the last has the fewest others that need it.
            let begun = self.may.partition_point(|&at| {
                self.history.ops.get(at).is_some_and(|op| until.is_none_or(|until| op.start <= until))
            });
            helpful.extend(self.may.iter().take(begun).rev().copied().find(is_open));
        }
        for at in helpful {
            let Some(id) = self.history.ops.get(at).and_then(|op| op.step.produces()) else { continue };
            let unexplained = from.unexplained + self.missed(&from.configuration, 0);
            let mut used = BTreeSet::clone(&from.used);
            used.insert(at);
            let configuration = from.configuration.with(id);
            self.push(Next { configuration, used: Rc::new(used), unexplained, last: from.last });
        }
    }

    /// The call takes effect: truthfully, or as a plain write, with what that costs.
    fn write(&mut self, from: &Next, place: usize, id: Id, seen: usize, plain: Option<(usize, usize)>) {
        let missed = self.missed(&from.configuration, seen);
        let mut configuration = from.configuration.with(id);
        configuration.set_done(place);
        match plain {
            Some((at, unexplained)) => self.leave_out(from, configuration, Some(at), unexplained + missed),
            None => {
                let unexplained = from.unexplained + missed;
                self.push(Next { configuration, used: Rc::clone(&from.used), unexplained, last: from.last });
            }
        }
    }

    fn leave_out(
        &mut self,
        from: &Next,
        configuration: Configuration,
        at: Option<usize>,
        unexplained: usize,
    ) {
        let last = at.map(|at| {
            self.left_out.push((at, from.last));
            self.left_out.len() - 1
        });
        let unexplained = from.unexplained + unexplained;
        let used = Rc::clone(&from.used);
        self.push(Next { configuration, used, unexplained, last: last.or(from.last) });
    }
}
