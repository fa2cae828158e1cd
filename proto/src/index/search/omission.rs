//! An order without a filter reads an index, which may have no rows for the documents that lack the order's first field.

use serde_json::json;

use crate::wire;

/// Documents that a query leaves out only because an index serves it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Omission {
    /// Holds for those documents.
    pub filter: String,
    pub warning: String,
}

impl Omission {
    /// For a query that reads all of `index`. `None` if every document has a row there.
    pub(super) fn of(collection: &wire::CollectionInfo, index: &wire::IndexInfo) -> Option<Self> {
        let path = index.fields.first()?.path.as_str();
        if index.keeps_nulls || path == "id" || (path == "sort" && collection.sort_key) {
            return None;
        }
        let (field, name) = (json!(path), &index.name);
        let remedy = if index.partition_scope {
            format!("create index {name} again after `borough cluster upgrade`")
        } else {
            r#"set "scan": true in a :query"#.to_owned()
        };
        let warning = format!(
            "orderBy without a filter leaves out any documents that lack {field}; to include them, {remedy}, \
             or if that is intended, give a :query the filter {field} != null"
        );
        Some(Self { filter: format!("{field} = null"), warning })
    }
}
