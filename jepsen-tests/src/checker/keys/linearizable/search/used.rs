//! Which steps of unknown outcome an order had need of.

use std::collections::BTreeMap;
use std::rc::Rc;

/// After as many steps all counts are written down together, so that none has to be looked for further back.
const STEPS_PER_SUMMARY: usize = 64;

/// How many of each group of like steps were used. Orders that begin alike share what they have in common.
#[derive(Debug, Default, Clone)]
pub struct Used(Option<Rc<Step>>);

#[derive(Debug)]
struct Step {
    group: usize,
    /// How many of the group, with this one.
    count: usize,
    time: u64,
    is_beyond: bool,
    before: Used,
    depth: usize,
    summary: Option<Summary>,
}

/// Counts by group. Copies share what has not changed since.
#[derive(Debug, Default, Clone)]
struct Summary(Vec<Rc<[usize; 64]>>);

impl Summary {
    fn count(&self, group: usize) -> usize {
        self.0.get(group / 64).and_then(|counts| counts.get(group % 64)).copied().unwrap_or_default()
    }

    fn set(&mut self, group: usize, count: usize) {
        if self.0.len() <= group / 64 {
            self.0.resize_with(group / 64 + 1, || Rc::new([0; 64]));
        }
        let counts = self.0.get_mut(group / 64).map(Rc::make_mut);
        if let Some(known) = counts.and_then(|counts| counts.get_mut(group % 64)) {
            *known = count;
        }
    }
}

impl Drop for Step {
    /// One after the other: a long order would overflow the stack.
    fn drop(&mut self) {
        let mut before = self.before.0.take();
        while let Some(mut step) = before.and_then(Rc::into_inner) {
            before = step.before.0.take();
        }
    }
}

impl Used {
    /// What one more takes, on the average.
    pub const STEP_BYTES: usize = size_of::<Step>() + 16;

    pub fn is_none(&self) -> bool {
        self.0.is_none()
    }

    pub fn count(&self, group: usize) -> usize {
        for step in self.steps() {
            if step.group == group {
                return step.count;
            }
            if let Some(summary) = &step.summary {
                return summary.count(group);
            }
        }
        0
    }

    fn steps(&self) -> impl Iterator<Item = &Step> {
        std::iter::successors(self.0.as_deref(), |step| step.before.0.as_deref())
    }

    /// The groups of which more were used than there are, with the times of all uses.
    pub fn beyond(&self) -> BTreeMap<usize, Vec<u64>> {
        let mut beyond: BTreeMap<usize, Vec<u64>> =
            self.steps().filter(|step| step.is_beyond).map(|step| (step.group, Vec::new())).collect();
        for step in self.steps() {
            if let Some(times) = beyond.get_mut(&step.group) {
                times.push(step.time);
            }
        }
        beyond.values_mut().for_each(|times| times.reverse());
        beyond
    }

    /// One more of the group at that time, or one more than there are.
    pub fn with(&self, group: usize, time: u64, is_beyond: bool) -> Self {
        let depth = self.0.as_ref().map_or(0, |step| step.depth) + 1;
        let count = self.count(group) + 1;
        let summary = depth.is_multiple_of(STEPS_PER_SUMMARY).then(|| {
            let since: Vec<&Step> = self.steps().take_while(|step| step.summary.is_none()).collect();
            let before = self.steps().find_map(|step| step.summary.clone());
            let mut summary = before.unwrap_or_default();
            since.into_iter().rev().for_each(|step| summary.set(step.group, step.count));
            summary.set(group, count);
            summary
        });
        Self(Some(Rc::new(Step { group, count, time, is_beyond, before: self.clone(), depth, summary })))
    }
}
