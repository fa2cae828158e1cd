//! Plans a word search that a word index covers.
//!
//! People search for rare words, so such an index is preferred to any other, except for a lookup by id or by a unique
//! value. It has no order of its own, so the nodes sort.

#[cfg(test)]
mod tests;

use borough_proto::wire::{self, FieldKind, IndexState};

use super::fit::Fit;
use super::planner::KeyOrder;
use super::scope::{Access, Scope};
use super::terms::Terms;
use super::{BY_KEY, Refinement, SORTED, Search, Selection, advice, picker_of};
use crate::Expression;
use crate::language::words::Ranking;

/// How `orderBy` names the quality of the match.
pub(super) const MATCH: &str = "MATCH";
/// Takes its place in an order. No field has this path, so no index seems to have that order.
pub(super) const BY_MATCH: &str = "";

impl Search {
    /// `other` is the best other index, `by_key` the direction in which reading by key has the order, and `continued`
    /// the index of the page token. `None` if the search is to be planned like any other filter.
    pub(super) fn plan_by_words<'a>(
        &self,
        scope: &Scope<'a>,
        terms: &Terms<'_>,
        other: Option<&Fit<'a>>,
        by_key: Option<KeyOrder>,
        continued: Option<u32>,
    ) -> Option<Selection> {
        let fit = scope.by_words(terms, continued).filter(|_| !self.reads_by_key())?;
        let is_lookup = scope.ids(terms).is_some() || other.is_some_and(|fit| fit.claim().is_some());
        let is_sorted = !self.order.is_empty() || continued == Some(SORTED);
        // Only a shortcut narrows a scan of the collection, to the partitions that the filter names.
        let named = (scope.partition.is_none()
            && matches!(continued, None | Some(BY_KEY | SORTED))
            && terms.on("id").next().is_some())
        .then(|| scope.selection(Access::Scan { reverse: false }))
        .filter(Selection::is_narrowed);
        let unsorted = if named.is_some() { BY_KEY } else { fit.index.first_id() };
        let own = if is_sorted { SORTED } else { unsorted };
        if is_lookup
            || continued.is_some_and(|index| index != own)
            || advice::order_hint(scope, terms).is_some()
        {
            return None;
        }
        let in_index = scope.selection(Access::Index(Box::new(fit)));
        // A shortcut reads whole partitions for a prefix of many words, and those may have more rows than the prefix.
        let (found, spare) = match named {
            Some(named) => (named, Some(in_index)),
            None => (in_index, None),
        };
        let key_order = by_key.filter(|_| !self.order.is_empty());
        // A common word may have too many rows, whereas the other plan still works. Only a first page can change plans.
        let fallback = match key_order {
            _ if continued.is_some() => None,
            Some(KeyOrder { reverse }) => Some(scope.selection(Access::Scan { reverse })),
            None if is_sorted => {
                let ordered = other.filter(|fit| fit.index.state() == IndexState::Ready).cloned();
                let ordered = ordered.map(|fit| scope.selection(Access::Index(Box::new(fit))));
                ordered.or_else(|| spare.map(|spare| scope.sorted(spare)))
            }
            None => (found.skip > 0 || found.total_size).then(|| scope.sorted(found.clone())),
        };
        let mut selection = match key_order {
            Some(KeyOrder { reverse }) => {
                // All items of a partition have one id, so their keys decide.
                let path = "sort".to_owned();
                let key = wire::SortKey { path, by_id: true, descending: reverse, ..Default::default() };
                scope.sorted_by(found, vec![key])
            }
            None if is_sorted => scope.sorted(found),
            None => found,
        };
        self.add_checks(scope, &mut selection);
        if let Some(mut fallback) = fallback {
            self.add_checks(scope, &mut fallback);
            selection.sorted_instead = Some(Box::new(fallback));
        }
        Some(selection)
    }
}

/// Whether the terms that it looks up are those that `index` has for its words. They may not be if it was planned
/// before a rebuild ended, or by release 0.6.
pub fn has_terms_of(select: &wire::Select, index: &wire::IndexInfo) -> bool {
    let is_split_alike =
        |filter: Expression| filter.searches().iter().all(|used| used.search.query.is_split_alike());
    select.words.as_ref().is_none_or(|words| words.tokenizer == index.tokenizer)
        || Expression::parse(&select.filter).is_ok_and(is_split_alike)
}

impl Refinement {
    /// How `rows` rank a document, and what is left to do once they have shown its words and its score.
    /// `paths` are as for [`Self::with_paths`].
    pub fn by_rows(
        &self,
        rows: &wire::WordRows,
        tokenizer: wire::Tokenizer,
        paths: &[String],
    ) -> (Ranking, Self) {
        let divided = self.filter.as_ref().map(|filter| filter.by_rows(rows, tokenizer));
        let (ranking, filter) = divided.unwrap_or_else(|| (Ranking::new(rows), None));
        let picker = picker_of(filter.as_ref(), paths);
        (ranking, Self { filter, scored: None, picker, ..self.clone() })
    }

    /// Whether the matches are sorted by how well they match.
    pub fn is_scored(&self) -> bool {
        self.scored.is_some()
    }
}

impl<'a> Scope<'a> {
    /// A ready word index that serves `terms`: the one that is `continued`, or else the oldest.
    pub(super) fn by_words(&self, terms: &Terms<'_>, continued: Option<u32>) -> Option<Fit<'a>> {
        let ready = self.word_fits(terms).into_iter().filter(|fit| fit.index.state() == IndexState::Ready);
        ready.min_by_key(|fit| (continued != Some(fit.index.first_id()), fit.index.first_id()))
    }

    /// The word index that would serve the first search in `terms`.
    pub(super) fn ideal_for_words(&self, terms: &Terms<'_>) -> Option<wire::IndexInfo> {
        let search = terms.searches().into_iter().next()?;
        let field = |path: &str| wire::IndexField {
            path: path.to_owned(),
            kind: FieldKind::Words.into(),
            ..Default::default()
        };
        let fields = search.paths.into_iter().map(field).collect();
        Some(wire::IndexInfo { fields, partition_scope: self.partition.is_some(), ..Default::default() })
    }
}
