//! The paths with `[]` in an aggregate, and which of their values belong together.
//!
//! With the groups `.lines[].sku`, a value at `.lines[].qty` belongs to the group of its own line. In general, it belongs
//! to all groups within its **scope**: the innermost element that both paths go through, or else the whole document.

use std::ops::Range;

use borough_proto::data::work::Work;

use crate::language::path::{self, Found, Outline, Step};

/// What is left of a path at the array that its first `[]` goes through.
#[derive(Debug, Clone)]
pub(super) struct Elements {
    steps: Vec<Step<'static>>,
    /// How many of them lead to the scopes. 0 if the document is the scope.
    shared: usize,
}

impl Elements {
    /// `None` if `field` has no `[]`. `grouped` is the path with `[]` that forms the groups, if there is one.
    pub fn of(field: &str, grouped: Option<&str>) -> Option<Self> {
        let (steps, other) = (path::steps(field), grouped.map(path::steps).unwrap_or_default());
        let first = steps.iter().position(|step| *step == Step::Each)?;
        let common = steps.iter().zip(&other).take_while(|(own, other)| own == other);
        let last = common.enumerate().filter(|(_, (step, _))| **step == Step::Each).last();
        let shared = last.map_or(0, |(last, _)| last + 1 - first);
        Some(Self { steps: steps.into_iter().skip(first).map(Step::into_owned).collect(), shared })
    }

    /// Whether it goes through the array that forms the groups.
    pub fn is_in_grouped_array(&self) -> bool {
        self.shared > 0
    }

    /// Its values other than null, in the order of the text.
    pub fn values<'a>(&self, array: &Outline<'a>) -> Vec<&'a str> {
        reach(array, &self.steps)
    }

    /// Its scopes, in the order of the text.
    pub fn scopes<'a>(&self, array: &Outline<'a>) -> Vec<&'a str> {
        reach(array, self.steps.get(..self.shared).unwrap_or_default())
    }
}

/// Of the array that was found at a path with `[]`. Empty if there is none.
pub(super) fn outline(found: Found<'_>) -> Outline<'_> {
    if let Found::Value(json) = found { Outline::new(json.as_bytes()) } else { Outline::default() }
}

fn reach<'a>(array: &Outline<'a>, steps: &[Step<'_>]) -> Vec<&'a str> {
    let mut values = Vec::new();
    array.each(0, steps, &Work::unlimited(), &mut |json| {
        values.extend((json != "null").then_some(json));
        true
    });
    values
}

/// The positions of those `values` that lie inside `scope`. All are slices of one text.
pub(super) fn inside(scope: &str, values: &[&str]) -> Range<usize> {
    let Range { start, end } = scope.as_bytes().as_ptr_range();
    values.partition_point(|json| json.as_ptr() < start)..values.partition_point(|json| json.as_ptr() < end)
}
