//! Compares a string as a time where the filter or an index says that its field is one.
//!
//! It writes `TIMESTAMP` into the filter's text, which is all that the nodes test.
//!
//! A string that is not a time still compares as text. A write's `if`, a partial index's `where` and a rule are never
//! rewritten, so they need `TIMESTAMP`.

use borough_proto::{ClusterMap, wire};

use super::Search;
use crate::{Expression, Invalid};

impl Search {
    /// Whether the filter or any index says that the field is a time. A partial index counts even where it cannot
    /// serve, or adding its condition to a filter would change what the other terms mean.
    pub(super) fn is_time(&self, map: &ClusterMap, collection: &wire::CollectionInfo, path: &str) -> bool {
        self.filter.as_ref().is_some_and(|filter| filter.says_time(path))
            || (!self.is_definition && map.indexes_of(collection.id).any(|index| index.says_time(path)))
    }

    /// The search with `TIMESTAMP` before such strings. `None` if it has none.
    pub(super) fn with_times(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
    ) -> Result<Option<Self>, Invalid> {
        let Some((text, filter)) = self.request.filter.as_deref().zip(self.filter.as_ref()) else {
            return Ok(None);
        };
        if self.is_definition {
            return Ok(None);
        }
        let mut paths = filter.times_as_text();
        paths.retain(|path| self.is_time(map, collection, path));
        if paths.is_empty() {
            return Ok(None);
        }
        self.with_filter(Expression::with_timestamps(text, &paths)).map(Some)
    }

    fn with_filter(&self, text: String) -> Result<Self, Invalid> {
        let mut search = Self { filter: Some(Expression::parse(&text)?), ..self.clone() };
        search.request.filter = Some(text);
        Ok(search)
    }
}
