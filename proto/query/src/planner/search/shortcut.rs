//! Lets a scan of one partition, or of a few, read only the documents that some rows lead to.
//!
//! The rows of one word, or of one target of a reference, are in the order of their documents' keys. So a **shortcut**
//! through them changes neither the order nor the page tokens of the scan, and each shard can decide whether to take it.

use borough_proto::limits::SHORTCUT_KEYS_MAX;
use borough_proto::wire::{IndexInfo, IndexState, Shortcut};

use super::Selection;
use super::fit::Fit;
use super::scope::Scope;
use super::terms::{Relation, Terms};
use crate::Case;
use crate::index::value::Value;
use crate::index::{reference, row};
use crate::language::words;

impl<'a> Scope<'a> {
    /// Adds a shortcut to `selection`, which reads documents by key, if a word index or a reference offers one.
    pub(super) fn add_shortcut(&self, selection: &mut Selection) {
        let search = self.search;
        if search.filter.is_none()
            || search.request.scan == Some(true)
            || search.is_definition
            || !self.collection.sort_key
        {
            return;
        }
        let terms = Terms::new(search.filter.as_ref(), &[]);
        let mut ids: Vec<_> =
            selection.partition.iter().chain(selection.ids.iter().flatten()).cloned().collect();
        let found = if ids.is_empty() {
            let Some(named) = search.named_partitions(self.map, self.collection) else { return };
            ids.extend(named);
            let elsewhere = ids.iter().map(|id| words::own_id_row(id).into()).collect();
            let found = self.through_words(&terms, IndexInfo::lists_own_ids);
            found.map(|(index, shortcut)| (index, Shortcut { elsewhere, ..shortcut }))
        } else {
            self.through_words(&terms, |_| true).or_else(|| self.through_reference(&terms))
        };
        let Some((index, shortcut)) = found else { return };
        selection.shortcut = Some(index.name.clone());
        selection.select.set_tokenizer(self.tokenizer([index]));
        selection.select.shortcut = Some(Box::new(Shortcut {
            index: index.id,
            partition_scope: index.partition_scope,
            partitions: ids.iter().map(|id| row::partition_prefix(id).into()).collect(),
            ..shortcut
        }));
    }

    /// A shortcut through a ready word index that `suits`, preferably one with partition scope.
    fn through_words(
        &self,
        terms: &Terms<'_>,
        suits: fn(&IndexInfo) -> bool,
    ) -> Option<(&'a IndexInfo, Shortcut)> {
        let ready = self.word_indexes.iter().copied().filter(|index| index.state() == IndexState::Ready);
        let usable = ready.filter(|index| suits(index) && self.covers(index, terms));
        let fit = usable
            .filter_map(|index| Fit::of_words(index, terms))
            .min_by_key(|fit| !fit.index.partition_scope)?;
        let values = vec![words::OVERFLOW.into()];
        Some((fit.index, Shortcut { values, words: Some(*fit.words?), ..Shortcut::default() }))
    }

    /// A shortcut through the enforced reference for which the filter leaves the fewest targets.
    fn through_reference(&self, terms: &Terms<'_>) -> Option<(&'a IndexInfo, Shortcut)> {
        let row_value = |value: &&Value<'_>| match value {
            Value::Text(key) => Some(reference::row_value(key).into()),
            Value::Number(key) if key.fits_counter() => Some(reference::row_value(&key.to_string()).into()),
            _ => None,
        };
        let mut found = Vec::new();
        for info in self.map.references_of(self.collection.id) {
            let path = info.reference_path();
            // The rows of `id` and `sort` have the document's key, whereas a filter tests what it stores.
            if info.enforced().is_none()
                || info.state() != IndexState::Ready
                || matches!(path, "id" | "sort")
                || self.case(path) != Case::Exact
            {
                continue;
            }
            for term in terms.on(path) {
                if matches!(term.relation, Relation::OneOf | Relation::Has)
                    && !term.is_time
                    && term.values.len() <= SHORTCUT_KEYS_MAX
                    && let Some(values) = term.values.iter().map(row_value).collect()
                {
                    found.push((info, Shortcut { values, ..Shortcut::default() }));
                }
            }
        }
        found.into_iter().min_by_key(|(_, shortcut)| shortcut.values.len())
    }
}
