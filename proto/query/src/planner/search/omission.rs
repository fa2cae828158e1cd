//! Describes the documents that an older index has no rows for, and that a query in its order must return all the same.
//!
//! A query without a filter, ordered by `due`, reads a whole index on `due`. Unless that keeps nulls, it lacks the
//! documents without the field. The reader finds out whether there are any, and then has the nodes sort instead.

use borough_proto::wire;
use serde_json::json;

use super::fit;

/// The documents that reading a whole index would miss.
#[derive(Debug, Clone)]
pub struct Omission {
    /// Holds for those documents.
    pub filter: String,
    /// Counts the other documents of a whole collection.
    pub rows: Box<wire::IndexScan>,
}

impl Omission {
    /// `None` if every document has a row in `index`.
    pub(super) fn of(collection: &wire::CollectionInfo, index: &wire::IndexInfo) -> Option<Self> {
        let first = index.fields.first()?;
        // An item of a sorted collection can store null as its `id`.
        if index.keeps_nulls || (first.path == "id" && !collection.sort_key) {
            return None;
        }
        let (start, end) = fit::range(first, &[], |_| false);
        let rows = Box::new(wire::IndexScan {
            collection: collection.id,
            index: index.id,
            count: true,
            ranges: vec![wire::PositionRange { start: start.into(), end: end.into() }],
            ..Default::default()
        });
        Some(Self { filter: format!("{} = null", json!(first.path)), rows })
    }
}
