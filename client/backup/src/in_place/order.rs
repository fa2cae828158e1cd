//! Orders a partition's writes so that references and unique indexes allow each of them.
//!
//! A target is added before the documents that refer to it, and is deleted after they have changed or gone. A unique
//! value is released before another document takes it. These rules form a graph of the writes. Each strongly connected
//! component is a [`Group`], and the groups are sorted topologically into rounds.

use std::collections::BTreeMap;

use borough_proto::data::work::Work;
use borough_proto::wire::{Document, DocumentKey, IndexInfo};
use borough_query::index::reference::distinct_keys;
use borough_query::index::row::{Source, claims_of};
use borough_query::language::path::Lookup;
use petgraph::algo::kosaraju_scc;
use petgraph::graph::DiGraph;

use super::Difference;

/// Writes that wait for each other, and so have to be one transaction. Most groups have one write.
pub type Group<'d> = Vec<&'d Difference>;

/// Sorts the writes into rounds. The groups of one round depend only on earlier rounds, so they can share a batch.
pub fn rounds<'d>(indexes: &[IndexInfo], differences: &[&'d Difference]) -> Vec<Vec<Group<'d>>> {
    let graph = dependencies(indexes, differences);
    let (mut rounds, mut round_of) = (BTreeMap::<usize, Vec<_>>::new(), BTreeMap::new());
    // The components come in reverse topological order, so those that a group waits for have their rounds already.
    for nodes in kosaraju_scc(&graph) {
        let awaited = nodes.iter().flat_map(|&node| graph.neighbors(node));
        let round = awaited.filter_map(|node| round_of.get(&node)).max().map_or(0, |latest| latest + 1);
        round_of.extend(nodes.iter().map(|&node| (node, round)));
        rounds.entry(round).or_default().push(nodes.into_iter().map(|node| graph[node]).collect());
    }
    rounds.into_values().collect()
}

/// The graph of the writes, with an edge from each write to those that it must not precede.
fn dependencies<'d>(indexes: &[IndexInfo], differences: &[&'d Difference]) -> DiGraph<&'d Difference, ()> {
    let (mut graph, mut edges) = (DiGraph::new(), Vec::new());
    let nodes: BTreeMap<_, _> =
        differences.iter().map(|&one| (&one.key, (graph.add_node(one), one))).collect();
    for index in indexes.iter().filter(|index| index.unique || index.enforced().is_some()) {
        let own = nodes.values().filter(|(_, one)| one.key.collection == index.collection);
        let held = own
            .clone()
            .flat_map(|&(node, one)| claims(index, one.live.as_ref()).map(move |claim| (claim, node)));
        let holders: BTreeMap<_, _> = held.collect();
        for &(node, one) in own {
            let changed = |document| targets(index, document).into_iter().filter_map(|key| nodes.get(&key));
            let added = changed(one.wanted.as_ref()).filter(|(_, target)| target.live.is_none());
            edges.extend(added.map(|&(target, _)| (node, target)));
            let deleted = changed(one.live.as_ref()).filter(|(_, target)| target.wanted.is_none());
            edges.extend(deleted.map(|&(target, _)| (target, node)));
            let taken = claims(index, one.wanted.as_ref()).filter_map(|claim| holders.get(&claim));
            edges.extend(taken.map(|&holder| (node, holder)));
        }
    }
    for (from, to) in edges {
        graph.add_edge(from, to, ());
    }
    graph
}

/// The values that `document` holds in `index`, if that is unique.
fn claims(index: &IndexInfo, document: Option<&Document>) -> impl Iterator<Item = DocumentKey> {
    document
        .filter(|_| index.unique)
        .into_iter()
        .flat_map(|document| claims_of(index, Source::from(document)))
}

/// The documents that `document` refers to through `index`, if that is an enforced reference.
fn targets(index: &IndexInfo, document: Option<&Document>) -> Vec<DocumentKey> {
    let Some((reference, document)) = index.enforced().zip(document) else { return Vec::new() };
    let work = Work::unlimited();
    let keys = distinct_keys(index, document.into(), &Lookup::new(&document.body, &work)).unwrap_or_default();
    keys.iter().map(|key| reference.key_of(&document.id, key)).collect()
}
