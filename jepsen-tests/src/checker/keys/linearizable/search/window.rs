//! Shows that a short stretch of a history has no order, whatever the value was before it.
//!
//! What is asked is less than the whole history does, so where the answer is no, that has no order either: each call that was open
//! when the stretch begins or ends may have taken effect in it or not, and writes of unknown outcome may have as often as is of
//! use. A search through a stretch ends soon, where one through all that came before would not.

use std::collections::BTreeSet;

use super::explore::{Counted, End, Search};
use super::{Beginning, Bounds, Unknown, prepare};
use crate::checker::keys::linearizable::model::{Op, Step};

/// Calls of the stretches that are tried.
pub const SIZES: [usize; 4] = [32, 128, 512, 2_048];
/// For each stretch.
const BOUNDS: Bounds = Bounds { configurations_max: 100_000, memory_max_bytes: 64 << 20, until: None };

/// Calls that no order explains, near the time up to which an order was found, in stretches of these sizes. `ops` is in the
/// order of starts.
pub fn without_order(ops: &[Op], time: u64, sizes: &[usize]) -> Option<Vec<Op>> {
    Some(HistoryWindow::near(ops, time, sizes)?.reduced())
}

/// Calls that take more of the steps `needed`, whose outcomes are unknown, than there are. `times` is when an order had need of
/// one. Each stretch that has no order without them takes one of its own.
pub fn without_enough(ops: &[Op], needed: Step, times: &[u64], sizes: &[usize]) -> Option<Vec<Op>> {
    let (needed, others): (Vec<Op>, Vec<Op>) =
        ops.iter().partition(|op| op.end.is_none() && op.step == needed);
    let mut windows: Vec<HistoryWindow> = Vec::new();
    for &time in times {
        let after = windows.last().map_or(0, |last| last.to);
        let window = HistoryWindow::near(&others, time, sizes)
            .filter(|window| window.from.is_some_and(|from| from >= after) || windows.is_empty());
        windows.extend(window);
        let there_are = needed.iter().filter(|op| windows.last().is_some_and(|last| op.start <= last.to));
        if windows.len() > there_are.count() {
            return Some(windows.into_iter().flat_map(HistoryWindow::reduced).chain(needed).collect());
        }
    }
    None
}

/// Calls of a stretch that have no order.
struct HistoryWindow {
    from: Option<u64>,
    to: u64,
    part: Vec<Op>,
}

impl HistoryWindow {
    fn near(ops: &[Op], time: u64, sizes: &[usize]) -> Option<Self> {
        let at = ops.partition_point(|op| op.start <= time);
        let mut windows = sizes.iter().map(|&size| {
            let from = ops.get(at.saturating_sub(size)).map(|op| op.start).filter(|_| at > size);
            let to = ops.get(at + size / 4).map_or(u64::MAX, |op| op.start);
            Self { from, to, part: between(ops, from, to) }
        });
        windows.find(|window| has_no_order(&window.part))
    }

    /// Those that it takes; of each other one it would not matter whether it took effect.
    fn reduced(self) -> Vec<Op> {
        let mut part = self.part;
        let mut size = part.len().div_ceil(2);
        while size > 0 {
            let mut at = 0;
            while at < part.len() {
                let chunk = at..(at + size).min(part.len());
                let less = part
                    .iter()
                    .enumerate()
                    .filter_map(|(place, op)| if chunk.contains(&place) { optional(op) } else { Some(*op) });
                let less: Vec<Op> = less.collect();
                let gone = part.len() - less.len();
                if less != part && has_no_order(&less) {
                    part = less;
                    at = (at + size).saturating_sub(gone);
                } else {
                    at += size;
                }
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
        part.retain(|op| op.end.is_some());
        part
    }
}

fn has_no_order(part: &[Op]) -> bool {
    let none = Counted::Groups(BTreeSet::new());
    let problem = prepare(part, Beginning::Anything, Unknown::Anytime);
    problem.is_none_or(|problem| Search::new(&problem, &none).run(BOUNDS) == End::NoOrder)
}

/// What began after `from` and ended by `to` must have taken effect in between; what else was open may have.
fn between(ops: &[Op], from: Option<u64>, to: u64) -> Vec<Op> {
    let open = ops
        .iter()
        .filter(|op| op.start <= to && op.end.is_none_or(|end| from.is_none_or(|from| end >= from)));
    let known = open.filter_map(|op| {
        let within = from.is_none_or(|from| op.start > from) && op.end.is_some_and(|end| end <= to);
        if within { Some(*op) } else { optional(op) }
    });
    known.collect()
}

/// That it takes effect is not asked any more.
fn optional(op: &Op) -> Option<Op> {
    op.step.produces().map(|_| Op { end: None, ..*op })
}
