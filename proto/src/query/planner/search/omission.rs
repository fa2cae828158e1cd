//! Describes the documents that a query misses because an index provides its order.
//!
//! An index may have no rows for the documents that lack its first field. A query without a filter, ordered by `due`,
//! reads such an index, and so misses every document without `due`. The reader finds out whether there are any.

use serde_json::json;

use super::fit;
use crate::wire;

/// Documents that a query leaves out only because an index serves it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Omission {
    /// Holds for those documents.
    pub filter: String,
    /// Counts the other documents of a whole collection.
    pub rows: Box<wire::IndexScan>,
    pub warning: String,
}

impl Omission {
    /// For a query that reads all of `index`. `None` if every document has a row there.
    pub(super) fn of(collection: &wire::CollectionInfo, index: &wire::IndexInfo) -> Option<Self> {
        let first = index.fields.first()?;
        let path = first.path.as_str();
        if index.keeps_nulls || path == "id" || (path == "sort" && collection.sort_key) {
            return None;
        }
        let (field, name) = (json!(path), &index.name);
        let remedy = if index.partition_scope {
            format!("delete index {name} and create it again after `borough cluster upgrade`")
        } else {
            r#"set "scan": true in a :query"#.to_owned()
        };
        let warning = format!(
            "orderBy without a filter leaves out any documents that lack {field}; to include them, {remedy}, \
             or if that is intended, give a :query the filter {field} != null"
        );
        let (start, end) = fit::range(first, &[], |_| false);
        let rows = Box::new(wire::IndexScan {
            collection: collection.id,
            index: index.id,
            ranges: vec![wire::PositionRange { start: start.into(), end: end.into() }],
            ..Default::default()
        });
        Some(Self { filter: format!("{field} = null"), rows, warning })
    }
}
