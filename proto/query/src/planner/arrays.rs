//! Finds comparisons of an indexed array with a single value. They give the same result for every document, so
//! `hiddenFrom != "kim"` would let everything pass. Writes and definitions are refused for them here, and queries in
//! `search/proofs.rs`.

use borough_proto::ClusterMap;
use borough_proto::wire::{IndexInfo, IndexState};

use crate::Expression;
use crate::language::expression::{Node, Test};
use crate::language::path::parsable;
use crate::planner::search::is_complete_for;

/// Explains the first such comparison in `condition`.
pub(crate) fn misuse(map: &ClusterMap, collection: u32, condition: &Expression) -> Option<String> {
    // Until the index is ready, documents may still have single values there.
    let ready = map.indexes_of(collection).filter(|index| index.state() == IndexState::Ready);
    misuse_among(ready, condition)
}

/// The same, for the arrays of these indexes.
pub(crate) fn misuse_among<'a>(
    indexes: impl Iterator<Item = &'a IndexInfo>,
    condition: &Expression,
) -> Option<String> {
    let path = |field: usize| condition.fields.get(field).map(|field| field.path.as_str());
    let indexes = indexes.filter(|index| index.fields.iter().any(|field| field.array));
    let complete: Vec<_> = indexes.filter(|index| is_complete_for(index, Some(condition))).collect();
    let arrays = complete.iter().flat_map(|index| &index.fields).filter(|field| field.array);
    let is_array = |field| arrays.clone().any(|array| Some(array.path.as_str()) == path(field));
    path(compared(&condition.root, &is_array)?).map(explain)
}

pub fn explain(path: &str) -> String {
    let field = parsable(path);
    format!(
        "{path:?} is an array, which has no order and equals no value; to find an element, write {field}:VALUE, \
         or NOT {field}:VALUE to exclude it"
    )
}

/// The converse, for a field that is searched for an element.
pub(crate) fn explain_single(path: &str) -> String {
    format!("{path:?} is no array, so it has no elements; to compare it, write {} = VALUE", parsable(path))
}

pub(crate) fn is_has(test: &Test) -> bool {
    matches!(test, Test::Has(_)) || matches!(test, Test::Time(inner) if is_has(inner))
}

/// The first field that is `wanted` and compared with a value other than null.
fn compared(node: &Node, wanted: &dyn Fn(usize) -> bool) -> Option<usize> {
    match node {
        Node::All(nodes) => nodes.iter().find_map(|node| compared(node, wanted)),
        // `tags = "a" OR tags:"a"` is how an application reads a field that is becoming an array.
        Node::Any(nodes) => {
            let has = |field| {
                nodes
                    .iter()
                    .any(|node| matches!(node, Node::Test(own, test) if *own == field && is_has(test)))
            };
            nodes.iter().find_map(|node| compared(node, &|field| wanted(field) && !has(field)))
        }
        Node::Not(node) => compared(node, wanted),
        Node::Test(field, test) => (test.needs_single_value() && wanted(*field)).then_some(*field),
        Node::Words(_) => None,
    }
}
