//! The ways to find a search's matches in one collection: an index, keys, the branches of an `OR`, or a scan.
//!
//! If no ready index serves both the filter and the order, the nodes sort. The matches then come from the
//! first source that applies: the keys in a condition on `id`, the index that narrows the filter most, a
//! source for each branch of an `OR`, or the items of the request's partition. A document that matches
//! several branches of an `OR` belongs to the first of them, so that it is returned once.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use borough_proto::ClusterMap;
use borough_proto::limits::{ID_BYTES_MAX, IN_VALUES_MAX, PAGE_SIZE_DEFAULT};
use borough_proto::wire::{self, FieldKind, IndexInfo, IndexState, Tokenizer};
use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::fit::Fit;
use super::keys::bounds_stored_ids;
use super::terms::{Relation, Terms};
use super::words::{BY_MATCH, MATCH};
use super::{Search, Selection};
use crate::index::row;
use crate::index::value::Value;
use crate::{Case, Expression};

/// Whether `filter` repeats the index's condition, so that the documents without a row cannot match.
pub(crate) fn is_complete_for(index: &IndexInfo, filter: Option<&Expression>) -> bool {
    index.condition.is_empty()
        || filter
            .is_some_and(|filter| Expression::parse(&index.condition).is_ok_and(|own| filter.implies(&own)))
}

/// A search, and where it runs.
pub(super) struct Scope<'a> {
    pub search: &'a Search,
    pub map: &'a ClusterMap,
    pub collection: &'a wire::CollectionInfo,
    pub partition: Option<&'a str>,
    /// The indexes that have all matches of the filter, or of a branch that they serve. The oldest come first.
    pub usable: Vec<&'a IndexInfo>,
    /// The usable word indexes, which say nothing about the case or type of their fields.
    pub word_indexes: Vec<&'a IndexInfo>,
}

/// How the matches of some terms are found.
pub(super) enum Access<'a> {
    Ids(BTreeSet<String>),
    Index(Box<Fit<'a>>),
    /// All documents of the collection or the partition.
    Scan {
        reverse: bool,
    },
}

impl<'a> Scope<'a> {
    pub fn new(
        search: &'a Search,
        map: &'a ClusterMap,
        collection: &'a wire::CollectionInfo,
        partition: Option<&'a str>,
    ) -> Self {
        let mut scope =
            Self { search, map, collection, partition, usable: Vec::new(), word_indexes: Vec::new() };
        let mut usable: Vec<_> = map.indexes_of(collection.id).filter(|_| !search.is_definition).collect();
        if usable.iter().any(|index| !index.condition.is_empty()) {
            let terms = Terms::new(search.filter.as_ref(), &[]);
            let branches: Vec<_> =
                (0..terms.nodes.len()).filter_map(|place| terms.in_branches(place)).flatten().collect();
            usable.retain(|index| {
                let serves =
                    |branch: &Terms<'_>| Fit::new(index, branch).is_some() && scope.covers(index, branch);
                scope.covers(index, &terms) || branches.iter().any(serves)
            });
        }
        (scope.word_indexes, scope.usable) = usable.into_iter().partition(|index| index.has_words());
        scope
    }

    /// Whether the condition of `index` holds for every match of `terms`.
    pub fn covers(&self, index: &IndexInfo, terms: &Terms<'_>) -> bool {
        terms.is_within(index, &|path| self.case(path)) && !bounds_stored_ids(index)
    }

    /// How the search compares the strings of a field, whatever its plan.
    pub fn case(&self, path: &str) -> Case {
        self.map.case_of(self.collection.id, path).filter(|_| !self.search.is_definition).unwrap_or_default()
    }

    /// How the search compares a field of an index once that is ready.
    pub fn case_in(&self, field: &wire::IndexField) -> Case {
        let decided = self.map.case_of(self.collection.id, &field.path);
        decided.filter(|_| field.kind() == FieldKind::String).unwrap_or(field.case())
    }

    /// Whether the filter or an index says that the field is a time.
    pub fn is_time(&self, path: &str) -> bool {
        self.search.is_time(self.map, self.collection, path)
    }

    /// Whether `index` compares a field of the order otherwise than the search does.
    pub fn is_misordered_by(&self, index: &IndexInfo) -> bool {
        let is_ordered =
            |field: &&wire::IndexField| self.search.order.iter().any(|key| key.path == field.path);
        index.fields.iter().filter(is_ordered).any(|field| {
            field.kind() == FieldKind::String
                && (self.case_in(field) != field.case() || self.is_time(&field.path))
        })
    }

    pub fn sort_key(&self, path: &str) -> wire::SortKey {
        let (as_time, case) = (self.is_time(path), self.case(path));
        let is_id = path == "id" && !as_time;
        wire::SortKey {
            path: path.to_owned(),
            descending: false,
            ignore_case: case != Case::Exact,
            folds_unicode: case == Case::Unicode,
            as_time,
            by_id: is_id && self.orders_by_id(),
            id_as_text: is_id && self.orders_ids_as_text(),
            by_match: false,
        }
    }

    /// How the indexes that can serve `terms` do so.
    pub fn fits(&self, terms: &Terms<'_>) -> Vec<Fit<'a>> {
        let indexes =
            self.usable.iter().copied().filter(|index| index.partition_scope == self.partition.is_some());
        let ids = self.id_order();
        let indexes = indexes.filter(|index| self.agrees_on_ids(index, ids));
        let fits = indexes.filter_map(|index| Fit::comparing(index, terms, ids, |field| self.case_in(field)));
        fits.filter(|fit| self.covers(fit.index, terms)).collect()
    }

    /// How the word indexes that can serve `terms` do so. They may not be ready.
    pub fn word_fits(&self, terms: &Terms<'_>) -> Vec<Fit<'a>> {
        let indexes = self
            .word_indexes
            .iter()
            .copied()
            .filter(|index| index.partition_scope == self.partition.is_some());
        let fits = indexes.filter_map(|index| Fit::of_words(index, terms));
        fits.filter(|fit| self.covers(fit.index, terms)).collect()
    }

    /// A ready index in which the filter leaves one value for each field. Rows with equal values are in key order.
    pub fn in_key_order(&self, continued: Option<u32>, reverse: bool) -> Option<Fit<'a>> {
        let is_one_run = |fit: &Fit<'_>| {
            fit.index.state() == IndexState::Ready
                && fit.choices.len() == fit.index.fields.len()
                && fit.choices.iter().all(|choice| choice.values.len() == 1)
        };
        let fits = self.fits(&Terms::new(self.search.filter.as_ref(), &[])).into_iter().filter(is_one_run);
        let mut fit = fits.min_by_key(|fit| Reverse((continued == Some(fit.index.id), fit.merit())))?;
        fit.reverse = reverse;
        Some(fit)
    }

    /// The only ids that can match. Only in an unsorted collection is a document's own `id` always its key.
    pub fn ids(&self, terms: &Terms<'_>) -> Option<BTreeSet<String>> {
        if self.search.partitions.is_some() {
            return self.search.partitions.clone();
        }
        if self.collection.sort_key || self.partition.is_some() || self.case("id") != Case::Exact {
            return None;
        }
        let listed = terms.on("id").filter(|term| term.relation == Relation::OneOf && !term.is_time);
        let term =
            listed.min_by_key(|term| term.values.len()).filter(|term| term.values.len() <= IN_VALUES_MAX)?;
        let ids = term.values.iter().filter_map(|&value| match value {
            Value::Text(id) => (id.len() <= ID_BYTES_MAX).then(|| id.to_string()),
            Value::Number(id) => id.fits_counter().then(|| id.to_string()),
            Value::Null | Value::Boolean(_) => None,
        });
        Some(ids.collect())
    }

    /// The keys or the ready index that narrow `terms`, which have no order.
    pub fn narrowest(&self, terms: &Terms<'_>) -> Option<Access<'a>> {
        self.ids(terms).map(Access::Ids).or_else(|| {
            let ready = self.fits(terms).into_iter().filter(|fit| fit.index.state() == IndexState::Ready);
            let best = ready.min_by_key(|fit| Reverse(fit.merit()));
            let by_words =
                self.by_words(terms, None).filter(|_| best.as_ref().is_none_or(|fit| fit.claim().is_none()));
            by_words.or(best).map(|fit| Access::Index(Box::new(fit)))
        })
    }

    /// Finds the matches in some order, for the nodes to sort.
    pub fn unordered(&self) -> Option<Selection> {
        let whole = Access::Scan { reverse: false };
        if self.search.reads_by_key() {
            let ids = self.ids(&Terms::new(self.search.filter.as_ref(), &[]));
            return Some(self.selection(ids.map_or(whole, Access::Ids)));
        }
        self.narrowed().or_else(|| self.partition.map(|_| self.selection(whole)))
    }

    /// Like [`Self::unordered`], if that need not read all documents of the collection or the partition.
    pub fn narrowed(&self) -> Option<Selection> {
        let terms = Terms::new(self.search.filter.as_ref(), &[]);
        let narrowed = self.narrowest(&terms).map(|access| self.selection(access));
        narrowed.or_else(|| (0..terms.nodes.len()).find_map(|place| self.union(&terms, place)))
    }

    /// Reads each branch of the `OR` that is the filter's term in this place.
    fn union(&self, terms: &Terms<'_>, place: usize) -> Option<Selection> {
        let accesses = terms.in_branches(place)?.into_iter().map(|branch| self.narrowest(&branch));
        let accesses: Vec<_> = accesses.collect::<Option<_>>()?;
        let mut union = self.plain_selection(Access::Scan { reverse: false });
        // The rows of a rebuilt index also lead to the whole words that the old tokenizer finds.
        let tokenizer = self.tokenizer(accesses.iter().filter_map(Access::index));
        for (number, access) in (0..).zip(accesses) {
            let mut branch = self.plain_selection(access);
            branch.select.set_tokenizer(tokenizer);
            branch.select.filter.clone_from(&union.select.filter);
            branch.select.ignore_case.clone_from(&union.select.ignore_case);
            branch.select.folds_unicode.clone_from(&union.select.folds_unicode);
            branch.select.branch = Some(wire::Branch { term: u32::try_from(place).ok()?, number });
            union.branches.push(branch);
        }
        Some(union)
    }

    /// A word index serves with its own tokenizer until it is rebuilt.
    pub fn tokenizer(&self, read: impl IntoIterator<Item = &'a IndexInfo>) -> Tokenizer {
        let of_indexes = read.into_iter().filter(|index| index.has_words()).map(IndexInfo::tokenizer);
        of_indexes.min().unwrap_or(Tokenizer::of_format(self.map.wire().format))
    }

    /// The selection that reads by `access`.
    pub fn selection(&self, access: Access<'a>) -> Selection {
        let mut selection = self.plain_selection(access);
        if selection.index.is_none() {
            self.add_shortcut(&mut selection);
        }
        selection
    }

    fn plain_selection(&self, access: Access<'a>) -> Selection {
        let Search { request, filter, .. } = self.search;
        let index = access.index();
        let (fit, ids, reverse) = match access {
            Access::Ids(ids) => (None, Some(ids), false),
            Access::Index(fit) => (Some(*fit), None, false),
            Access::Scan { reverse } => (None, None, reverse),
        };
        let claim = fit.as_ref().and_then(Fit::claim);
        let mut scan = wire::IndexScan { collection: self.collection.id, reverse, ..Default::default() };
        let mut select = wire::Select::default();
        if let Some(id) = self.partition {
            select
                .choices
                .push(wire::Choice { values: vec![row::partition_prefix(id).into()], ..Default::default() });
            self.search.narrow_to_range(&mut scan);
        }
        if let Some(filter) = filter.as_ref().filter(|_| !fit.as_ref().is_some_and(|fit| fit.is_precise)) {
            let paths = filter.fields.iter().map(|field| field.path.clone());
            select.filter = request.filter.clone().unwrap_or_default();
            select.ignore_case = paths.filter(|path| self.case(path) != Case::Exact).collect();
            let folded = select.ignore_case.iter().filter(|path| self.case(path) == Case::Unicode);
            select.folds_unicode = folded.cloned().collect();
        }
        let mut words = None;
        if let Some(fit) = fit {
            (scan.index, scan.reverse) = (fit.index.first_id(), fit.reverse);
            (scan.start, scan.end) = (fit.start.into(), fit.end.into());
            select.choices.extend(fit.choices);
            words = fit.words;
            select.words = words.as_ref().map(|words| {
                Box::new(wire::WordRows {
                    whole: words.whole.clone(),
                    prefix: words.prefix.clone(),
                    ..Default::default()
                })
            });
            select.gap = fit
                .gap
                .map(|gap| Box::new(wire::PositionRange { start: gap.start.into(), end: gap.end.into() }));
        }
        let fingerprint =
            xxh3_64_with_seed(&select.encode_to_vec(), xxh3_64_with_seed(&scan.encode_to_vec(), 0));
        // What a rebuild changes is left out of the fingerprint, so that page tokens outlive it.
        (scan.index, select.words) = (index.map_or(0, |index| index.id), words);
        select.set_tokenizer(self.tokenizer(index));
        // A read by ids returns documents in the order of a scan, so each can continue from the other's page token. The
        // choice of ids is added after the fingerprint is computed, because a different fingerprint would refuse that
        // token. The choice has no values yet: the reader fills in the ids of each shard (`proto/reader/src/walk.rs`).
        if ids.is_some() {
            select.choices.push(wire::Choice { rank: Some(0), ..Default::default() });
        }
        if filter.as_ref().is_some_and(Expression::bounds_id) {
            select.set_id_order(self.id_order());
        }
        select.checks.clone_from(&self.search.checks);
        for check in &mut select.checks {
            let first = check.path.split_once('.').map(|(name, _)| name);
            check.is_qualified = first.is_some_and(|name| name.eq_ignore_ascii_case(&self.collection.name));
        }
        select.projects = request.fields.is_some();
        select.fields = request.fields.clone().unwrap_or_default();
        Selection {
            index: index.cloned(),
            partition: self.partition.map(str::to_owned),
            select,
            claim,
            page_size: request.page_size.unwrap_or(PAGE_SIZE_DEFAULT),
            skip: request.skip.unwrap_or(0),
            total_size: request.total_size == Some(true),
            expands: request.expand.is_some(),
            ids,
            fingerprint,
            ..Selection::of_scan(scan)
        }
    }

    /// Has the nodes sort `selection`. Its tokens do not depend on how the matches are found, which a new index may change.
    pub fn sorted(&self, selection: Selection) -> Selection {
        let keys = self.search.order.iter().map(|key| {
            let ascending = if key.path == BY_MATCH {
                wire::SortKey { path: MATCH.to_owned(), by_match: true, ..Default::default() }
            } else {
                self.sort_key(&key.path)
            };
            wire::SortKey { descending: key.descending, ..ascending }
        });
        self.sorted_by(selection, keys.collect())
    }

    pub fn sorted_by(&self, mut selection: Selection, keys: Vec<wire::SortKey>) -> Selection {
        if matches!(keys.as_slice(), [key] if key.by_match && key.descending) {
            let tokenizer = selection.select.tokenizer();
            selection.score_max = self.search.filter.as_ref().map(|filter| filter.score_max(tokenizer));
        }
        let sort = wire::Sort { keys, ..Default::default() };
        let texts = [self.search.request.filter.as_deref(), self.partition].map(Option::unwrap_or_default);
        // The filter implies `id_as_text`. Without it, the tokens also work on a router of release 0.7.
        let mut hashed = sort.clone();
        hashed.keys.iter_mut().for_each(|key| key.id_as_text = false);
        let mut seed = xxh3_64_with_seed(&hashed.encode_to_vec(), self.collection.id.into());
        if self.search.has_range() {
            seed = xxh3_64_with_seed(&selection.scan.encode_to_vec(), seed);
        }
        selection.fingerprint =
            texts.iter().fold(seed, |seed, text| xxh3_64_with_seed(text.as_bytes(), seed));
        selection.sort = Some(sort);
        selection
    }
}

impl<'a> Access<'a> {
    fn index(&self) -> Option<&'a IndexInfo> {
        match self {
            Self::Index(fit) => Some(fit.index),
            Self::Ids(_) | Self::Scan { .. } => None,
        }
    }
}
