//! What a write by filter needs of the planner, besides the plan of its query.

use borough_proto::ClusterMap;
use borough_proto::rest::error::Problem;
use borough_proto::wire::{self, IdOrder};

use super::scope::{Access, Scope};
use super::{Refinement, Search, Selection, bad, stricter};
use crate::Invalid;
use crate::index::row::Source;
use crate::language::path::Lookup;

impl Search {
    /// The whole filter as the search reads it, and whether a document matches if the same text holds as an `if`.
    pub(crate) fn write_filter(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: Option<&str>,
    ) -> Result<(wire::WriteFilter, bool), Problem> {
        let timed = self.with_times(map, collection).map_err(bad)?;
        let scope = Scope::new(timed.as_ref().unwrap_or(self), map, collection, partition);
        let wire::Select { filter: text, ignore_case, folds_unicode, tokenizer, .. } =
            scope.selection(Access::Scan { reverse: false }).select;
        let is_stricter = self.request.filter.as_ref().is_some_and(|text| stricter::than_if(&scope, text));
        Ok((
            wire::WriteFilter { text, ignore_case, folds_unicode, tokenizer, operations_max: None },
            !is_stricter,
        ))
    }
}

impl Selection {
    /// Whether its pages follow the documents' keys, so that no write can move a document from one to another.
    pub fn is_in_key_order(&self) -> bool {
        if let Some(sort) = &self.sort {
            return sort.keys.is_empty();
        }
        let choices = &self.select.choices;
        let has_only_keys = |index: &wire::IndexInfo| {
            !index.has_words()
                && choices.len() == index.fields.len() + usize::from(index.partition_scope)
                && choices.iter().all(|choice| choice.rank.is_none())
        };
        self.turn.is_none() && self.index.as_ref().is_none_or(has_only_keys)
    }

    /// Makes a first page count as a later one. The write may have changed the documents that suited its filter.
    pub(crate) fn continue_write(&mut self) {
        (self.doubts, self.joins, self.quoted_number, self.proven) = Default::default();
        if let Some(guard) = &mut self.guard {
            (guard.tested, guard.required, guard.is_later_page) = (Vec::new(), Vec::new(), true);
        }
    }
}

impl Refinement {
    /// # Errors
    /// When the filter is malformed.
    pub fn of_write(filter: &wire::WriteFilter) -> Result<Self, Invalid> {
        let wire::WriteFilter { text, ignore_case, folds_unicode, tokenizer, .. } = filter.clone();
        // A write has no order, so its bounds on `id` compare text.
        let id_order = IdOrder::Text.into();
        Self::new(&wire::Select {
            filter: text,
            ignore_case,
            folds_unicode,
            tokenizer,
            id_order,
            ..Default::default()
        })
    }

    /// Whether the document, whose body `lookup` reads, matches in a shard of this data format.
    pub fn matches_in<'a>(&self, document: Source<'a>, lookup: &Lookup<'a, '_>, format: u32) -> bool {
        self.filter.as_ref().is_none_or(|filter| filter.matches_in(document, lookup, format))
    }
}
