//! Decides whether a few calls are a violation by themselves.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::History;
use crate::checker::keys::linearizable::model::{Id, Op, Step};

/// A value that nobody of the part saw.
const OTHER: Id = Id::MAX;

impl History {
    /// Whether no order explains these calls, even if any other may have written its value in its time or not at all.
    pub fn is_violation(&self, part: &[usize]) -> bool {
        let calls = self.ops_of(part);
        let refused = calls.iter().any(|op| matches!(op.step, Step::Unlike(_)));
        let noticed = calls.iter().filter_map(|op| match op.step {
            Step::Read(id) | Step::Unlike(id) | Step::Swap { old: id, .. } => Some(id),
            Step::Write(_) => None,
        });
        let noticed: BTreeSet<Id> = noticed.collect();
        let of_value = |id: Id| self.writers(id).iter().map(move |&at| (at, id));
        let writers: Vec<(usize, Id)> = if refused {
            let all = self.writers.keys().flat_map(|&id| of_value(id));
            all.map(|(at, id)| (at, if noticed.contains(&id) { id } else { OTHER })).collect()
        } else {
            noticed.iter().flat_map(|&id| of_value(id)).collect()
        };
        let mut others: BTreeMap<Id, Vec<(u64, u64, usize)>> = BTreeMap::new();
        for (at, id) in writers.into_iter().filter(|(at, _)| !part.contains(at)) {
            let times = self.ops.get(at).map(|op| (op.end.unwrap_or(u64::MAX), op.start, at));
            others.entry(id).or_default().extend(times);
        }
        for others in others.values_mut() {
            others.sort_unstable();
        }
        let mut orders = Orders { calls, others, entered: HashSet::new() };
        !orders.explain(Moment::default())
    }
}

/// What took effect so far.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Moment {
    time: u64,
    value: Id,
    /// By the places of calls.
    done: u64,
    /// Places of calls that were left out of the part and wrote.
    used: BTreeSet<usize>,
}

struct Orders {
    calls: Vec<Op>,
    /// End, start and place of those who may write each value, by the first.
    others: BTreeMap<Id, Vec<(u64, u64, usize)>>,
    entered: HashSet<Moment>,
}

impl Orders {
    fn explain(&mut self, moment: Moment) -> bool {
        let left = self.calls.iter().copied().enumerate().filter(|(at, _)| moment.done & (1 << at) == 0);
        let left: Vec<(usize, Op)> = left.collect();
        let Some(until) = left.iter().filter_map(|(_, op)| op.end).min() else { return true };
        if !self.entered.insert(moment.clone()) {
            return false;
        }
        left.into_iter().filter(|(_, op)| op.start <= until).any(|(at, op)| {
            let mut befores = vec![moment.clone()];
            befores.extend(self.others_before(&moment, &op));
            befores.into_iter().any(|before| {
                let time = before.time.max(op.start);
                let value = match op.step {
                    Step::Read(id) if id == before.value => id,
                    Step::Unlike(id) if id != before.value => before.value,
                    Step::Write(id) => id,
                    Step::Swap { old, new } if old == before.value => new,
                    Step::Read(_) | Step::Unlike(_) | Step::Swap { .. } => return false,
                };
                let done = before.done | (1 << at);
                time <= until && self.explain(Moment { time, value, done, ..before })
            })
        })
    }

    /// What one of the others can make of a moment, so that the call may come next.
    fn others_before(&self, moment: &Moment, op: &Op) -> Vec<Moment> {
        let fits = |id: Id| match op.step {
            Step::Read(seen) | Step::Swap { old: seen, .. } => id == seen && id != moment.value,
            Step::Unlike(refused) => id != refused && id != moment.value,
            Step::Write(_) => false,
        };
        let soon = moment.time.max(op.start);
        let mut moments = Vec::new();
        for (&value, others) in self.others.iter().filter(|&(&id, _)| fits(id)) {
            let open = others
                .iter()
                .filter(|&&(end, start, at)| end >= moment.time.max(start) && !moment.used.contains(&at));
            // Of those that cost no time the first to end, as the others can still be used later.
            let first = open.clone().find(|&&(_, start, _)| start <= soon);
            let later = open.filter(|&&(_, start, _)| start > soon && op.end.is_none_or(|end| start <= end));
            for &(_, start, at) in first.into_iter().chain(later) {
                let mut used = moment.used.clone();
                used.insert(at);
                moments.push(Moment { time: moment.time.max(start), value, done: moment.done, used });
            }
        }
        moments
    }
}
