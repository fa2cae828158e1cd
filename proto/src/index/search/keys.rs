//! What a search says about the keys of its matches.

use super::{Search, bad};
use crate::http_api::QueryRequest;
use crate::index::Invalid;
use crate::index::filter::within;
use crate::limits::SORT_BYTES_MAX;
use crate::problem::FullProblem;
use crate::wire;

/// The members of `request` that bound its sort keys, each with its name.
fn bounds(request: &QueryRequest) -> impl Iterator<Item = (&'static str, &str)> {
    let both = [("start", request.start.as_deref()), ("end", request.end.as_deref())];
    both.into_iter().filter_map(|(name, bound)| Some((name, bound?)))
}

pub(super) fn check_range(request: &QueryRequest) -> Result<(), Invalid> {
    bounds(request).try_for_each(|(name, bound)| within(name, bound.len(), SORT_BYTES_MAX, "bytes"))
}

impl Search {
    pub(super) fn has_range(&self) -> bool {
        bounds(&self.request).next().is_some()
    }

    /// Whether it uses no index. Rows are not in the order of keys, and a filter would test a stored `sort` field.
    pub(super) fn reads_by_key(&self) -> bool {
        self.request.scan == Some(true) || self.has_range()
    }

    /// Refuses a range of sort keys outside a partition.
    pub(super) fn forbid_range(&self, collection: &wire::CollectionInfo) -> Result<(), FullProblem> {
        let Some((name, _)) = bounds(&self.request).next() else { return Ok(()) };
        let detail = format!(
            "applies to the sort keys of one id; use /v1/{}/{{id}}:query or :aggregate",
            collection.name
        );
        Err(bad(Invalid::new(name, detail)))
    }

    /// Narrows `scan`, which reads the documents of a partition, to the range of sort keys.
    pub(super) fn narrow_to_range(&self, scan: &mut wire::IndexScan) {
        let QueryRequest { start, end, .. } = &self.request;
        if end.as_ref().is_some_and(String::is_empty) {
            // No key comes before the empty one, but nodes take an empty end for none.
            (scan.start, scan.end) = (vec![0_u8].into(), vec![0_u8].into());
        } else {
            (scan.start, scan.end) =
                (start.clone().unwrap_or_default().into(), end.clone().unwrap_or_default().into());
        }
    }
}
