//! Finds the first groups in the order of an aggregate. Only the reader can, because no node has a whole group.

use std::collections::BinaryHeap;

use borough_proto::limits::GROUPS_MAX;
use borough_proto::wire;

use super::field::Field;
use super::partial::Partial;
use super::{AggregatePlan, Column, Groups, Output};
use crate::Case;
use crate::index::row::{Source, invert};
use crate::index::value::Value;
use crate::language::path::Found;

/// The first of the groups that it was offered.
pub struct Ranking<'a> {
    plan: &'a AggregatePlan,
    groups: &'a Groups,
    /// Ranks with their groups, the last on top. A rank has the values of the order, and then the group's key.
    best: BinaryHeap<(Vec<u8>, usize)>,
    bytes: usize,
    /// Reused, because most groups are dropped at once.
    rank: Vec<u8>,
}

impl<'a> Ranking<'a> {
    /// The groups must have all of their documents.
    pub fn new(plan: &'a AggregatePlan, groups: &'a Groups) -> Self {
        Self { plan, groups, best: BinaryHeap::new(), bytes: 0, rank: Vec::new() }
    }

    /// The size of the ranks that it keeps.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn offer(&mut self, group: usize) {
        let mut rank = std::mem::take(&mut self.rank);
        rank.clear();
        for &(column, descending) in &self.plan.order {
            let start = rank.len();
            if self.encode(group, column, &mut rank).is_none() {
                Value::Null.encode(Case::Exact, &mut rank);
            }
            if descending {
                invert(rank.get_mut(start..).unwrap_or_default());
            }
        }
        rank.extend_from_slice(self.groups.table().key(group));
        let is_full = self.best.len() >= self.plan.limit.unwrap_or(GROUPS_MAX);
        if !is_full || self.best.peek().is_some_and(|(last, _)| rank < *last) {
            if is_full {
                self.bytes -= self.best.pop().map_or(0, |(last, _)| last.len());
            }
            self.bytes += rank.len();
            self.best.push((rank.clone(), group));
        }
        self.rank = rank;
    }

    /// The numbers of the groups, in order.
    pub fn finish(self) -> Vec<usize> {
        self.best.into_sorted_vec().into_iter().map(|(_, group)| group).collect()
    }

    /// Appends bytes that sort like the group's value in `column`, unless it has none.
    fn encode(&self, group: usize, column: Column, out: &mut Vec<u8>) -> Option<()> {
        let table = self.groups.table();
        let value = |at: usize| table.values(group).get(at);
        let number = match column {
            Column::Value(Output::Count) => {
                out.extend(table.documents(group).to_be_bytes());
                return Some(());
            }
            Column::Value(Output::Sum(at)) => value(at).and_then(Partial::as_sum)?.total()?,
            Column::Value(Output::Mean(at)) => value(at).and_then(Partial::as_sum)?.mean()?,
            Column::Value(Output::Extreme(at)) => {
                out.extend_from_slice(&value(at).and_then(Partial::as_extreme)?.key);
                return Some(());
            }
            Column::Field(at) => {
                encode_field(self.plan.request.group_by.get(at)?, table.fields(group).nth(at)?, out);
                return Some(());
            }
        };
        Value::Number(number).encode(Case::Exact, out);
        Some(())
    }
}

/// Encodes a group's field again, as the nodes have for its key.
fn encode_field(key: &wire::SortKey, json: &str, out: &mut Vec<u8>) {
    let value = (key.by_id || key.id_as_text).then(|| Value::from_json(json)).flatten();
    let id = if let Some(Value::Text(id)) = &value { id.as_ref() } else { json };
    let document = Source { id, sort: None, flags: 0, body: &[] };
    Field { key, document, found: Found::Value(json) }.encode(out);
}
