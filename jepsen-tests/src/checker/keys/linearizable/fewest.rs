//! Looks for the fewest calls that show a violation.
//!
//! A part of a history is a violation by itself when no order explains its calls, even if any call left out may have written its
//! value in its time or not at all. So it stays one whatever is added to it again. Who wrote a value that is seen belongs to the part;
//! until then, the one who saw it shows nothing.
//!
//! An order that explains most calls of the history tells where to look: a violation has at least one of those that it does not
//! explain. Those are tried one after the other, each with the next such order that explains it too. What had been tried
//! before need not be looked at again. This is the search for smallest hitting sets of Reiter ("A theory of diagnosis from
//! first principles", 1987).

mod order;
mod part;

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use super::Bounds;
use super::model::{ABSENT, Id, Op, Step};
use super::search::is_soon_explained;

/// A violation of fewer calls than a known one.
#[derive(Debug, PartialEq, Eq)]
pub enum Fewer {
    Found(Vec<Op>),
    None,
    /// The time was over before it was known, or it takes more than [`CALLS_MAX`].
    Unknown,
}

/// For each decision whether the history is good without one of the calls.
const BOUNDS: Bounds = Bounds { configurations_max: 1_000_000, memory_max_bytes: 512 << 20, until: None };

/// Violations of more calls are not looked for: to decide whether a part is one takes up to two to the power of its calls.
const CALLS_MAX: usize = 16;

/// The fewest calls that are a violation by themselves, if those are fewer than in `known`, which is one.
pub fn fewer(ops: &[Op], known: Option<&[Op]>, until: Instant) -> Fewer {
    let history = History::new(ops);
    let mut search = Search { history: &history, orders: Vec::new(), until };
    search.try_without_each(known.unwrap_or_default());
    let sizes = 1..known.map_or(ops.len() + 1, <[Op]>::len);
    let too_many = sizes.end > CALLS_MAX + 1;
    for size in sizes.take(CALLS_MAX) {
        match search.within(&mut Vec::new(), &mut BTreeSet::new(), size) {
            Ok(None) => {}
            Ok(Some(part)) => return Fewer::Found(history.ops_of(&part)),
            Err(OutOfTime) => return Fewer::Unknown,
        }
    }
    if too_many { Fewer::Unknown } else { Fewer::None }
}

struct OutOfTime;

/// The operations of a key by their start, and who writes each value.
struct History {
    ops: Vec<Op>,
    writers: HashMap<Id, Vec<usize>>,
}

impl History {
    fn new(ops: &[Op]) -> Self {
        let mut ops = ops.to_vec();
        ops.sort_by_key(|op| op.start);
        let mut writers: HashMap<Id, Vec<usize>> = HashMap::new();
        for (at, op) in ops.iter().enumerate() {
            if let Some(id) = op.step.produces() {
                writers.entry(id).or_default().push(at);
            }
        }
        Self { ops, writers }
    }

    fn writers(&self, id: Id) -> &[usize] {
        self.writers.get(&id).map_or(&[], Vec::as_slice)
    }

    /// Whether a part tells who wrote the value, as far as anybody did.
    fn is_told(&self, part: &[usize], id: Id) -> bool {
        let writers = self.writers(id);
        id == ABSENT || writers.is_empty() || writers.iter().any(|at| part.contains(at))
    }

    /// The value that a call saw and of which the part does not tell who wrote it.
    fn untold(&self, part: &[usize], at: usize) -> Option<Id> {
        let seen = self.ops.get(at)?.step.observes()?;
        (!self.is_told(part, seen)).then_some(seen)
    }

    /// The calls of a part, each as far as it shows something.
    fn ops_of(&self, part: &[usize]) -> Vec<Op> {
        let mut part_in_order = part.to_vec();
        part_in_order.sort_unstable();
        let ops = part_in_order.into_iter().filter_map(|at| {
            let op = *self.ops.get(at)?;
            let step = match op.step {
                Step::Read(_) if self.untold(part, at).is_some() => return None,
                Step::Swap { new, .. } if self.untold(part, at).is_some() => Step::Write(new),
                step => step,
            };
            Some(Op { step, ..op })
        });
        ops.collect()
    }
}

struct Search<'a> {
    history: &'a History,
    /// Of orders of the whole history, what each does not explain.
    orders: Vec<BTreeSet<usize>>,
    until: Instant,
}

impl Search<'_> {
    /// Without which call of a violation is there none? Then all have it.
    fn try_without_each(&mut self, known: &[Op]) {
        let bounds = Bounds { until: Some(self.until), ..BOUNDS };
        for (at, op) in self.history.ops.iter().enumerate() {
            if known.iter().any(|known| known.call == op.call) && Instant::now() < self.until {
                let others = self.history.ops.iter().filter(|other| other.call != op.call);
                if is_soon_explained(&others.copied().collect::<Vec<_>>(), bounds) {
                    self.orders.push(BTreeSet::from([at]));
                }
            }
        }
    }

    /// A violation with all of `part`, which is none itself, with none of `barred` and of at most `left` calls more.
    fn within(
        &mut self,
        part: &mut Vec<usize>,
        barred: &mut BTreeSet<usize>,
        left: usize,
    ) -> Result<Option<Vec<usize>>, OutOfTime> {
        let mut tried = Vec::new();
        let mut found = None;
        let mut one_of = self.one_of(part, barred);
        // What is near in time tells more than what is far.
        if let Some(last) = part.last().and_then(|&last| self.history.ops.get(last)) {
            one_of.sort_by_key(|&at| self.history.ops.get(at).map(|op| op.start.abs_diff(last.start)));
        }
        for at in one_of {
            if Instant::now() >= self.until {
                return Err(OutOfTime);
            }
            part.push(at);
            found = if self.history.is_violation(part) {
                Some(part.clone())
            } else if left > 1 {
                self.within(part, barred, left - 1)?
            } else {
                None
            };
            part.pop();
            if found.is_some() {
                break;
            }
            barred.insert(at);
            tried.push(at);
        }
        for at in tried {
            barred.remove(&at);
        }
        Ok(found)
    }

    /// Calls of which every violation has one that has all of `part` and as few calls as can be.
    fn one_of(&mut self, part: &[usize], barred: &BTreeSet<usize>) -> Vec<usize> {
        let history = self.history;
        let allowed = |ats: &mut dyn Iterator<Item = usize>| -> Vec<usize> {
            ats.filter(|at| !barred.contains(at) && !part.contains(at)).collect()
        };
        let reads =
            part.iter().filter(|&&at| matches!(history.ops.get(at), Some(Op { step: Step::Read(_), .. })));
        // One who only looked is of no use without who wrote what it saw.
        if let Some(id) = reads.clone().find_map(|&at| history.untold(part, at)) {
            return allowed(&mut history.writers(id).iter().copied());
        }
        let known = self.orders.iter().filter(|unexplained| part.iter().all(|at| !unexplained.contains(at)));
        let known = known.map(|unexplained| allowed(&mut unexplained.iter().copied())).min_by_key(Vec::len);
        if let Some(known) = known {
            return known;
        }
        let Some(unexplained) = history.unexplained(part, self.until) else {
            return allowed(&mut (0..history.ops.len()));
        };
        let writers = unexplained.iter().filter(|at| part.contains(at));
        let writers = writers.filter_map(|&at| history.untold(part, at)).flat_map(|id| history.writers(id));
        let one_of: BTreeSet<usize> = unexplained.iter().chain(writers).copied().collect();
        self.orders.push(unexplained);
        allowed(&mut one_of.into_iter())
    }
}

#[cfg(test)]
mod tests;
