//! Violations that show in how long values must have stood.
//!
//! A value that was written once stands without a break from the first end to the last start of those that wrote or saw it
//! (Gibbons and Korach, "Testing shared memories", 1997). So nobody finds or puts anything else there meanwhile, and no two values
//! stand at once. This takes a sort instead of a search, however many calls there are and whatever became of them. Of each violation there
//! are those calls alone that show it, with who wrote what they saw.

use std::collections::{BTreeMap, HashMap};

use crate::checker::keys::linearizable::model::{ABSENT, Id, Op, Step};

/// A value that was written once, and that must have been there.
#[derive(Debug)]
struct Stay {
    id: Id,
    writer: Op,
    /// Of its writer and those who saw it, the first to end, with that end, and the last to begin.
    first: (u64, Op),
    last: Op,
    /// Who replaced it on condition that it was there, the first to end of them, and any other.
    leaves: Option<(u64, Op)>,
    leaves_too: Option<Op>,
}

/// Between the first end and the last start of calls. Where the end comes first their value stood meanwhile, else they may all have been at one moment.
#[derive(Debug, Clone, Copy)]
struct Zone {
    from: u64,
    until: u64,
}

impl Stay {
    fn zone(&self) -> Zone {
        Zone { from: self.first.0, until: self.last.start }
    }

    /// That of the writer and these.
    fn zone_of(&self, shown: &[Op]) -> Zone {
        let all = || shown.iter().chain([&self.writer]);
        let from = all().filter_map(|op| op.end).min().unwrap_or(u64::MAX);
        Zone { from, until: all().map(|op| op.start).max().unwrap_or(0) }
    }

    /// As few as show, with the writer, that the value and whoever has the zone `other` cannot give way to each other.
    fn shown(&self, other: Zone) -> Vec<Op> {
        let (first, last) = (self.first.1, self.last);
        let fewer = [vec![], vec![first], vec![last]].into_iter().find(|shown| {
            let zone = self.zone_of(shown);
            zone.from < other.until && other.from < zone.until
        });
        let shown = fewer.unwrap_or_else(|| vec![first, last]);
        shown.into_iter().filter(|op| op.call != self.writer.call).collect()
    }
}

/// A violation of few calls: of those with the fewest the one that was first complete. `None` where the times of values show none.
pub(super) fn smallest(ops: &[Op]) -> Option<Vec<Op>> {
    let stays = stays(ops);
    let mut found = Fewest::default();
    for stay in &stays {
        if stay.first.0 < stay.writer.start {
            found.offer(Part::default().writes(stay.writer).sees(stay.first.1));
        }
        let Some((left, leaves)) = stay.leaves else { continue };
        let after = stay.leaves_too.or(Some(stay.last).filter(|last| last.start > left));
        if let Some(after) = after.filter(|after| after.call != leaves.call && after.call != stay.writer.call)
        {
            found.offer(Part::default().writes(stay.writer).entire(leaves).entire(after));
        }
    }
    let mut lasting: Vec<&Stay> = stays.iter().filter(|stay| stay.first.0 < stay.last.start).collect();
    lasting.sort_by_key(|stay| stay.first.0);
    for (one, next) in lasting.iter().zip(lasting.iter().skip(1)) {
        if next.first.0 < one.last.start {
            found.offer(Part::both(one, next));
        }
    }
    // The value that must have stood from before `start` until after `end`; where they overlap, that is found already.
    let throughout = |start: u64, end: u64| {
        let before = lasting.partition_point(|stay| stay.first.0 < start);
        let stay = before.checked_sub(1).and_then(|at| lasting.get(at)).copied();
        stay.filter(|stay| end < stay.last.start)
    };
    for short in stays.iter().filter(|stay| stay.first.0 >= stay.last.start) {
        if let Some(stay) = throughout(short.last.start, short.first.0) {
            found.offer(Part::both(stay, short));
        }
    }
    for op in ops {
        let Some(end) = op.end else { continue };
        let Some(stay) = throughout(op.start, end) else { continue };
        let contradicts = match op.step {
            Step::Read(id) | Step::Write(id) => id == ABSENT,
            Step::Unlike(id) => id == stay.id,
            Step::Swap { .. } => false,
        };
        if contradicts {
            found.offer(Part::default().stays(stay, Zone { from: end, until: op.start }).entire(*op));
        }
    }
    found.part
}

fn stays(ops: &[Op]) -> Vec<Stay> {
    let mut writers: HashMap<Id, Option<Op>> = HashMap::new();
    for op in ops {
        if let Some(id) = op.step.produces().filter(|&id| id != ABSENT) {
            writers.entry(id).and_modify(|writer| *writer = None).or_insert(Some(*op));
        }
    }
    // In the order of the history, so that the same one gives the same violation.
    let mut stays: BTreeMap<Id, Stay> = BTreeMap::new();
    for op in ops {
        let Some(end) = op.end else { continue };
        for id in [op.step.produces(), op.step.observes()].into_iter().flatten() {
            let Some(writer) = writers.get(&id).copied().flatten() else { continue };
            let stay = stays.entry(id).or_insert(Stay {
                id,
                writer,
                first: (end, *op),
                last: writer,
                leaves: None,
                leaves_too: None,
            });
            if end < stay.first.0 {
                stay.first = (end, *op);
            }
            if op.start > stay.last.start {
                stay.last = *op;
            }
            if matches!(op.step, Step::Swap { old, new } if old == id && new != id) {
                let earlier = stay.leaves.filter(|&(left, _)| left <= end);
                stay.leaves_too = stay.leaves_too.or(if earlier.is_some() {
                    Some(*op)
                } else {
                    stay.leaves.map(|it| it.1)
                });
                stay.leaves = earlier.or(Some((end, *op)));
            }
        }
    }
    stays.into_values().collect()
}

/// Calls that are a violation together, each as far as it is needed.
#[derive(Debug, Default)]
struct Part(BTreeMap<usize, Needed>);

#[derive(Debug, Clone, Copy)]
struct Needed {
    op: Op,
    writes: bool,
    sees: bool,
}

impl Part {
    fn need(mut self, op: Op, writes: bool, sees: bool) -> Self {
        let needed = self.0.entry(op.call).or_insert(Needed { op, writes, sees });
        (needed.writes, needed.sees) = (needed.writes || writes, needed.sees || sees);
        self
    }

    fn writes(self, op: Op) -> Self {
        self.need(op, true, false)
    }

    fn sees(self, op: Op) -> Self {
        self.need(op, false, true)
    }

    fn entire(self, op: Op) -> Self {
        self.need(op, true, true)
    }

    /// A value that cannot have given way to whoever has that zone.
    fn stays(self, stay: &Stay, zone: Zone) -> Self {
        stay.shown(zone).into_iter().fold(self.writes(stay.writer), Self::sees)
    }

    /// Two values that stood at once.
    fn both(one: &Stay, other: &Stay) -> Self {
        let shown = one.shown(other.zone());
        let zone = one.zone_of(&shown);
        shown.into_iter().fold(Self::default().writes(one.writer), Self::sees).stays(other, zone)
    }

    /// When all of it was there.
    fn complete(&self) -> u64 {
        self.0.values().filter_map(|needed| needed.op.end).max().unwrap_or(u64::MAX)
    }

    fn into_ops(self) -> Vec<Op> {
        let ops = self.0.into_values().map(|Needed { op, writes, sees }| {
            let step = match op.step {
                Step::Swap { new, .. } if !sees => Step::Write(new),
                Step::Swap { old, .. } if !writes => Step::Read(old),
                step => step,
            };
            Op { step, ..op }
        });
        ops.collect()
    }
}

#[derive(Debug, Default)]
struct Fewest {
    part: Option<Vec<Op>>,
    complete: u64,
}

impl Fewest {
    fn offer(&mut self, part: Part) {
        let complete = part.complete();
        let before = self.part.as_ref().map(|before| (before.len(), self.complete));
        if before.is_none_or(|before| (part.0.len(), complete) < before) {
            (self.part, self.complete) = (Some(part.into_ops()), complete);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(call: usize, start: u64, end: u64, step: Step) -> Op {
        Op { step, start, end: Some(end), call }
    }

    fn calls(ops: &[Op]) -> Option<Vec<usize>> {
        smallest(ops).map(|few| few.iter().map(|op| op.call).collect())
    }

    #[test]
    fn a_value_is_not_seen_before_it_is_written() {
        let ops = [op(0, 1, 2, Step::Read(1)), op(1, 4, 5, Step::Write(1)), op(2, 6, 7, Step::Read(1))];
        assert_eq!(calls(&ops), Some(vec![0, 1]));
        assert_eq!(calls(&ops[1..]), None);
    }

    #[test]
    fn a_value_is_replaced_once() {
        let swap = |call, start, new| op(call, start, start + 5, Step::Swap { old: 1, new });
        let ops = [op(0, 1, 2, Step::Write(1)), swap(1, 3, 2), swap(2, 4, 3)];
        assert_eq!(calls(&ops), Some(vec![0, 1, 2]));
        assert_eq!(calls(&ops[..2]), None);
        // One who sees it begins when it has been replaced.
        assert_eq!(calls(&[ops[0], ops[1], op(2, 9, 10, Step::Read(1))]), Some(vec![0, 1, 2]));
    }

    #[test]
    fn what_was_seen_of_a_write_of_unknown_outcome_does_not_give_way_to_what_was_before() {
        let unknown = Op { end: None, ..op(1, 3, 3, Step::Write(2)) };
        let ops =
            [op(0, 1, 2, Step::Write(1)), unknown, op(2, 4, 5, Step::Read(2)), op(3, 6, 7, Step::Read(1))];
        assert_eq!(calls(&ops), Some(vec![0, 1, 2, 3]));
        assert_eq!(calls(&ops[..3]), None);
    }

    #[test]
    fn nothing_else_is_found_while_a_value_stands() {
        let ops = [
            op(0, 1, 4, Step::Swap { old: ABSENT, new: 1 }),
            op(1, 2, 8, Step::Write(ABSENT)),
            op(2, 5, 6, Step::Read(ABSENT)),
            op(3, 9, 10, Step::Swap { old: 1, new: 2 }),
        ];
        assert_eq!(calls(&ops), Some(vec![0, 2, 3]));
        let refused = [ops[0], op(2, 5, 6, Step::Unlike(1)), ops[3]];
        assert_eq!(calls(&refused), Some(vec![0, 2, 3]));
        assert_eq!(calls(&[ops[0], op(2, 5, 6, Step::Unlike(2)), ops[3]]), None);
    }
}
