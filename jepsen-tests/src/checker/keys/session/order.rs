//! Whether the writes of a key can have come in one order at all: that of the log through which every replica goes.
//!
//! One write was before another if it was applied before the other began; if a session saw or wrote the one and then the other;
//! or if a linearizable read saw the other when the one had been applied. Each may hold alone while no order has all of them.

use std::collections::{HashMap, VecDeque};

use petgraph::algo::kosaraju_scc;
use petgraph::graph::{DiGraph, NodeIndex};
use petgraph::visit::EdgeRef;
use serde_json::Value;

use super::super::versions::{Version, Versions};
use crate::record::Call;

/// From how many writes of a contradiction a shorter one is looked for.
const STARTS_MAX: usize = 64;

/// What is known of the order of one key's writes.
#[derive(Debug)]
pub struct Order<'a> {
    /// Writes, and moments: with an edge from each write to the moment by which it was applied, from moment to moment, and on to the
    /// writes that began later, time takes as many edges as there are writes. An edge may have the call that shows it.
    graph: DiGraph<Option<&'a Call>, Option<&'a Call>>,
    places: HashMap<&'a Value, Place>,
    /// What was applied for sure, by when; each with its moment.
    applied: Vec<(Version<'a>, NodeIndex, NodeIndex)>,
    /// The last value of each session.
    last: HashMap<u64, &'a Value>,
}

#[derive(Debug, Clone, Copy)]
struct Place {
    node: NodeIndex,
    /// In `applied`.
    rank: Option<usize>,
}

impl<'a> Order<'a> {
    pub fn new(versions: &Versions<'a>) -> Self {
        let mut graph = DiGraph::new();
        let mut sorted: Vec<(&'a Value, Version<'a>)> = versions.values().collect();
        sorted.sort_by_key(|(_, version)| (version.applied_by, version.start, version.call.process));
        let (mut places, mut applied) = (HashMap::new(), Vec::<(Version<'a>, NodeIndex, NodeIndex)>::new());
        for &(value, version) in &sorted {
            let node = graph.add_node(Some(version.call));
            let mut rank = None;
            if version.applied_by < u64::MAX {
                let moment = graph.add_node(None);
                graph.add_edge(node, moment, None);
                if let Some(&(_, _, before)) = applied.last() {
                    graph.add_edge(before, moment, None);
                }
                rank = Some(applied.len());
                applied.push((version, node, moment));
            }
            places.insert(value, Place { node, rank });
        }
        let mut this = Self { graph, places, applied, last: HashMap::new() };
        for (value, version) in sorted {
            if let Some(&Place { node, .. }) = this.places.get(value) {
                this.after_moment(this.applied_before(version.start), node, None);
            }
        }
        this
    }

    /// How many writes had been applied before `time` for sure.
    fn applied_before(&self, time: u64) -> usize {
        self.applied.partition_point(|(version, ..)| version.applied_by < time)
    }

    /// The first `count` that were applied are before `node`.
    fn after_moment(&mut self, count: usize, node: NodeIndex, shown_by: Option<&'a Call>) {
        if let Some(&(_, _, moment)) = count.checked_sub(1).and_then(|last| self.applied.get(last)) {
            self.graph.add_edge(moment, node, shown_by);
        }
    }

    /// The session of `call` has come to `value`.
    pub fn then(&mut self, call: &'a Call, value: &'a Value) {
        let Some(place) = self.places.get(value) else { return };
        if let Some(before) = self.last.insert(call.process, value).filter(|before| *before != value)
            && let Some(before) = self.places.get(before)
        {
            self.graph.add_edge(before.node, place.node, Some(call));
        }
    }

    /// A linearizable read saw `value`: whatever had been applied when it began is before that.
    pub fn latest(&mut self, read: &'a Call, value: &'a Value) {
        let Some(&Place { node, rank: Some(rank) }) = self.places.get(value) else { return };
        let count = self.applied_before(read.start_ns);
        self.after_moment(count.min(rank), node, Some(read));
        // Those applied between the value and the read overlap with its write, or the read is a violation by itself: so they are few.
        let between: Vec<NodeIndex> =
            self.applied.iter().take(count).skip(rank + 1).map(|&(_, node, _)| node).collect();
        for other in between {
            self.graph.add_edge(other, node, Some(read));
        }
    }

    /// Calls that no order explains together, if there are such: few, if not the fewest.
    pub fn contradiction(&self) -> Option<Vec<&'a Call>> {
        let components = kosaraju_scc(&self.graph);
        let component = components.into_iter().filter(|nodes| nodes.len() > 1).min_by_key(Vec::len)?;
        let writes = component.iter().copied().filter(|&node| self.call(node).is_some());
        let circles = writes.take(STARTS_MAX).filter_map(|node| self.circle(node));
        circles.min_by_key(Vec::len)
    }

    fn call(&self, node: NodeIndex) -> Option<&'a Call> {
        self.graph.node_weight(node).copied().flatten()
    }

    /// The calls of a way from `start` back to it that passes as few writes as any.
    fn circle(&self, start: NodeIndex) -> Option<Vec<&'a Call>> {
        // The way to each node that was met: from where, and what shows it.
        let mut met: HashMap<NodeIndex, (NodeIndex, Option<&'a Call>)> = HashMap::new();
        let mut next = VecDeque::from([start]);
        while let Some(node) = next.pop_front() {
            for edge in self.graph.edges(node) {
                let target = edge.target();
                if met.contains_key(&target) {
                    continue;
                }
                met.insert(target, (node, *edge.weight()));
                if target == start {
                    return Some(self.calls(start, &met));
                }
                // Moments are no step.
                if self.call(target).is_none() {
                    next.push_front(target);
                } else {
                    next.push_back(target);
                }
            }
        }
        None
    }

    fn calls(
        &self,
        start: NodeIndex,
        met: &HashMap<NodeIndex, (NodeIndex, Option<&'a Call>)>,
    ) -> Vec<&'a Call> {
        let (mut calls, mut node): (Vec<&'a Call>, _) = (Vec::new(), start);
        while let Some(&(from, shown_by)) = met.get(&node) {
            // What time alone shows is in the writes on both sides.
            let shown = shown_by.or(self.call(node)).or(self.call(from));
            calls.extend(shown);
            node = from;
            if node == start {
                break;
            }
        }
        calls.sort_by_key(|call| (call.start_ns, call.process));
        calls.dedup_by(|one, other| std::ptr::eq(*one, *other));
        calls
    }
}
