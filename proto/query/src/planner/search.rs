//! Plans a query: chooses the index that narrows the filter most, and leaves the rest of the filter to the nodes.
//! They also sort, if no index has the order. `search/planner.rs` has the steps of that choice.
//!
//! Rows are ordered by **rank** (see `Select` in `data.proto`). A page token holds a rank and no shard, so it survives
//! splits and merges.

mod advice;
#[cfg(test)]
mod agreement;
mod doubts;
mod fit;
mod fold;
mod guard;
mod joins;
mod key_doubt;
mod keys;
mod many;
mod masked;
mod omission;
mod planner;
mod proofs;
mod ranked;
mod scope;
mod shortcut;
mod sort;
mod stricter;
mod terms;
#[cfg(test)]
mod tests;
mod text_times;
mod times;
mod turns;
mod url;
mod words;

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use self::doubts::Doubt;
pub use self::fold::Fold;
pub use self::joins::Join;
pub use self::key_doubt::KeyDoubt;
pub use self::omission::Omission;
pub(crate) use self::scope::is_complete_for;
pub(crate) use self::sort::encode_sort_key;
pub use self::sort::{Best, rounded_up};
pub(crate) use self::text_times::TextTime;
pub use self::url::UrlQuery;
pub use self::words::has_terms_of;

use borough_proto::ClusterMap;
use borough_proto::cluster::format;
use borough_proto::data::work::Work;
use borough_proto::limits::{PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{QueryPlan, QueryRequest};
use borough_proto::rest::suggestion::Suggestion;
use borough_proto::wire::{self, IndexState, PathCheck, PathUse};

use self::fit::Fit;
use self::guard::Guard;
use self::scope::Scope;
use self::terms::{Key, Terms, only_branch};
use self::text_times::looks_like_time;
use self::turns::Turn;
use self::words::{BY_MATCH, MATCH};
use crate::index::row;
use crate::language::filter::{parse_order, within};
use crate::language::path::{self, Found, Lookup, PerPath};
use crate::planner::checks::{is_open, observe};
use crate::{Expression, Invalid, Projection};

/// Takes the place of the index in the token of a page that was read in the order of keys.
const BY_KEY: u32 = 0;
/// Takes the place of the index in the token of a page that the nodes have sorted.
const SORTED: u32 = u32::MAX;
/// More than the paths that one request can have.
const CHECKS_MAX: usize = 256;

/// A query that was checked, but not planned yet.
#[derive(Debug, Clone)]
pub struct Search {
    request: QueryRequest,
    filter: Option<Expression>,
    order: Vec<Key>,
    /// The query came in a URL, which cannot ask for a scan, so an index or a list of ids must find the matches.
    is_in_url: bool,
    /// The filter is a rule or the `where` of an index, whose meaning no index changes.
    is_definition: bool,
    checks: Vec<PathCheck>,
    /// Only these partitions are read, which the filter names.
    partitions: Option<BTreeSet<String>>,
    /// The paths of an aggregate, each with its member of the request.
    aggregated: Vec<(String, String)>,
}

/// How to run a [`Search`].
#[derive(Debug, Clone)]
pub struct Selection {
    /// `None` reads the documents in the order of their keys.
    pub index: Option<wire::IndexInfo>,
    pub partition: Option<String>,
    /// What every shard is asked, apart from where to continue and how much to send.
    pub scan: wire::IndexScan,
    pub select: wire::Select,
    /// Set when the filter names one unique value, whose claim leads to the document.
    pub claim: Option<wire::DocumentKey>,
    /// The rank of the previous page's last row.
    pub after: Option<Bytes>,
    pub page_size: u32,
    pub skip: u32,
    pub total_size: bool,
    /// The index that would avoid a scan or a sort, as in "needs an index on ...". The text has no value of the filter.
    pub advice: Option<String>,
    /// The index that `advice` describes. Its types may be guessed.
    pub suggestion: Option<Box<Suggestion>>,
    /// Only these documents are read, by key.
    pub ids: Option<BTreeSet<String>>,
    /// The name of the index or reference in `select.shortcut`.
    shortcut: Option<String>,
    /// The greatest score of a match, if that alone decides the order.
    score_max: Option<u64>,
    /// The branches of an `OR`, which are read instead of this selection. No two have the same match.
    branches: Vec<Selection>,
    /// Set if this selection is a branch, and the branches are read one after another.
    turn: Option<Turn>,
    /// See [`QueryPlan::stricter_than_if`].
    is_stricter_than_if: bool,
    pub doubts: Vec<Doubt>,
    /// Only those that the documents must confirm.
    pub joins: Vec<Join>,
    /// A mistake that a definition proves. Only a lenient query gets this far with one.
    pub proven: Option<Invalid>,
    /// See [`key_doubt::quoted_number`].
    pub quoted_number: Option<String>,
    pub text_times: Vec<TextTime>,
    pub key_doubt: Option<Box<KeyDoubt>>,
    /// Every likely mistake is refused, and not only reported.
    pub is_strict: bool,
    /// None is.
    pub is_lenient: bool,
    /// The matches will be written.
    pub is_write: bool,
    /// Set if the matches will be written, and a likely mistake is refused.
    pub guard: Option<Guard>,
    /// The filter has named the partitions, and the request has not. Only on the first page.
    pub is_partition_inferred: bool,
    /// The documents that the index may lack. Set only on the first page, and only with `sorted_instead`.
    pub omission: Option<Omission>,
    /// The first page as it would be ordered otherwise, in case this one leaves out documents or costs too much.
    pub sorted_instead: Option<Box<Selection>>,
    /// The nodes sort the matches by these keys, and ranks are those of the sort.
    pub sort: Option<wire::Sort>,
    /// `expand` may end its page after any document.
    pub expands: bool,
    /// Ties page tokens to the query.
    fingerprint: u64,
}

fn bad(invalid: Invalid) -> Problem {
    Problem::invalid(ProblemType::BadParameter, invalid)
}

fn bad_token() -> Problem {
    let detail =
        "does not belong to this query; start again without it, or repeat the first page's parameters";
    Problem::invalid(ProblemType::BadPageToken, Invalid::new("pageToken", detail))
}

/// The refusal of a likely mistake. It says how to run the query anyway.
pub fn refuse_mistake(mut invalid: Invalid, is_write: bool) -> Problem {
    invalid.detail += if is_write {
        ". To write anyway, pass strict: false"
    } else {
        ". To read anyway, pass strict: false to :query or :aggregate"
    };
    bad(invalid)
}

impl Search {
    /// # Errors
    /// `bad-parameter`, naming the member.
    pub fn new(mut request: QueryRequest) -> Result<Self, Problem> {
        request.filter.take_if(|filter| filter.trim().is_empty());
        request.page_token.take_if(|token| token.is_empty());
        let filter = request.filter.as_deref().map(Expression::parse).transpose().map_err(bad)?;
        let ordered = parse_order(request.order_by.as_deref().unwrap_or_default()).map_err(bad)?;
        let is_match =
            |written: &str| written == MATCH && filter.as_ref().is_some_and(Expression::has_search);
        let order: Vec<_> = ordered
            .iter()
            .map(|key| Key {
                path: if is_match(&key.written) { BY_MATCH.to_owned() } else { key.field.clone() },
                descending: key.descending,
            })
            .collect();
        keys::check_range(&request).map_err(bad)?;
        request.fields.as_deref().map(Projection::new).transpose().map_err(bad)?;
        if request.page_size.is_some_and(|size| !(1..=PAGE_SIZE_MAX).contains(&size)) {
            let invalid = Invalid::new("pageSize", format!("must be a number from 1 to {PAGE_SIZE_MAX}"));
            return Err(bad(invalid.limit(PAGE_SIZE_MAX as usize)));
        }
        let mut checks = filter.as_ref().map(Expression::checks).unwrap_or_default();
        for check in &mut checks {
            check.excludes_value &= guard::is_write(&request);
        }
        let paths = ordered.iter().map(|key| key.written.as_str()).filter(|path| !is_match(path));
        checks.extend(paths.filter_map(|path| PathCheck::of(path, "orderBy", PathUse::AnyValue)));
        Ok(Self {
            request,
            filter,
            order,
            is_in_url: false,
            is_definition: false,
            checks,
            partitions: None,
            aggregated: Vec::new(),
        })
    }

    /// Makes the search read its filter as a rule or an index would.
    pub fn into_definition(self) -> Self {
        Self { is_definition: true, ..self }
    }

    /// Whether a likely mistake gets at most a warning. Clients ask for `strict` in an update, unless it is turned off.
    fn is_lenient(&self) -> bool {
        let request = &self.request;
        self.is_definition || !request.strict.unwrap_or(request.deletes || !guard::is_write(request))
    }

    /// Refuses a mistake that a definition proves.
    fn check_definitions(&self, scope: &Scope<'_>) -> Result<(), Problem> {
        match proofs::first(scope) {
            Some(invalid) if !self.is_lenient() => {
                Err(refuse_mistake(invalid, guard::is_write(&self.request)))
            }
            _ => Ok(()),
        }
    }

    /// Also checks this path of the request against the matches.
    pub fn check(&mut self, path: &str, member: &str, used: PathUse) {
        self.checks.extend(PathCheck::of(path, member, used));
        self.aggregated.push((path.to_owned(), member.to_owned()));
    }

    /// Of equally good indexes it takes the oldest. Later pages stay with the index of the first. Where nothing else
    /// serves a filter on one id, it reads that partition.
    ///
    /// # Errors
    /// `no-index` with the definition that is needed, `index-building`, `bad-page-token` or `bad-parameter`.
    pub fn plan(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: Option<&str>,
    ) -> Result<Selection, Problem> {
        // The collection comes first, because only there does the filter find the items that store the id as their own.
        let planned = match self.plan_in(map, collection, partition) {
            Err(problem) if partition.is_none() => {
                let in_one = self.plan_in_named_partition(map, collection);
                in_one.or_else(|| self.plan_in_named_partitions(map, collection)).unwrap_or(Err(problem))
            }
            planned => planned,
        };
        planned.map_err(|mut problem| {
            // The index that it asks for would stay empty.
            if ProblemType::of(&problem) == Some(ProblemType::NoIndex)
                && let Some(join) = self.joins(map, collection.id).first()
            {
                problem.detail = format!("{}. However, {}", problem.detail, join.invalid.detail);
            }
            problem
        })
    }

    /// Adds what the reader needs to judge the filter.
    fn add_checks(&self, scope: &Scope<'_>, selection: &mut Selection) {
        let token = self.request.page_token.as_deref();
        if let Some(filter) = self.request.filter.as_ref().filter(|_| self.request.explain == Some(true)) {
            selection.is_stricter_than_if = stricter::than_if(scope, filter);
        }
        selection.is_write = guard::is_write(&self.request);
        if let Some(filter) = &scope.search.filter {
            // Before a later page, the caller may have deleted the documents that suited the filter.
            if token.is_none() {
                selection.doubts = doubts::of(scope, filter);
            }
            // The earlier pages of a write may have had no time.
            if token.is_none() || selection.is_write {
                let written = self.filter.as_ref().unwrap_or(filter);
                selection.text_times = text_times::of(written, filter);
            }
        }
        if token.is_none() {
            selection.joins = self.joins(scope.map, scope.collection.id);
            selection.joins.retain(|join| join.by_name.is_some());
            selection.proven = self.is_lenient().then(|| proofs::first(scope)).flatten();
            selection.quoted_number = key_doubt::quoted_number(scope);
        }
        selection.key_doubt = KeyDoubt::of(scope, selection).map(Box::new);
        selection.is_strict = self.request.strict == Some(true);
        selection.is_lenient = self.is_lenient();
        selection.guard_write(self, scope);
    }

    /// The index that serves the order and narrows the filter most. It may not be ready.
    fn best<'a>(&self, scope: &Scope<'a>, terms: &Terms<'_>, continued: Option<u32>) -> Option<Fit<'a>> {
        // Reading a whole index for its order is the last resort, where no index could do better.
        let could_narrow = Fit::new(&advice::ideal(scope, terms), terms).is_some_and(|fit| fit.narrows);
        let is_in_key_order = matches!(self.order.as_slice(), [key] if key.path == "sort");
        // An index that keeps nulls loses no match, and the alternative is to read and sort the whole partition.
        let saves_sort = |fit: &Fit<'_>| {
            fit.index.keeps_nulls
                && fit.index.partition_scope
                && !is_in_key_order
                && (continued == Some(fit.index.id) || scope.narrowed().is_none())
        };
        let serves = |fit: &Fit<'_>| {
            fit.narrows
                || (terms.allows_order_alone() && (!could_narrow || !fit.index.condition.is_empty()))
                || saves_sort(fit)
        };
        let fits = scope.fits(terms).into_iter().filter(serves);
        fits.min_by_key(|fit| {
            let is_ready = fit.index.state() == IndexState::Ready;
            let is_ordered = !scope.is_misordered_by(fit.index);
            let orders_times = terms.order.iter().any(|key| fit.index.says_time(&key.path));
            std::cmp::Reverse((
                is_ready,
                is_ordered,
                continued == Some(fit.index.id),
                fit.merit(),
                orders_times,
                self.filter.is_none() && fit.index.keeps_nulls,
            ))
        })
    }

    /// How the search's matches are ordered by the field at `path`, with the case and type that indexes and the filter give that.
    pub(crate) fn sort_key(
        &self,
        map: &ClusterMap,
        collection: &wire::CollectionInfo,
        partition: Option<&str>,
        path: &str,
    ) -> wire::SortKey {
        let timed = self.with_times(map, collection).ok().flatten();
        Scope::new(timed.as_ref().unwrap_or(self), map, collection, partition).sort_key(path)
    }
}

impl Selection {
    /// Reads `scan`, with the defaults for everything else.
    fn of_scan(scan: wire::IndexScan) -> Self {
        Self {
            index: None,
            partition: None,
            scan,
            select: wire::Select::default(),
            claim: None,
            after: None,
            page_size: PAGE_SIZE_DEFAULT,
            skip: 0,
            total_size: false,
            expands: false,
            advice: None,
            suggestion: None,
            ids: None,
            shortcut: None,
            score_max: None,
            branches: Vec::new(),
            turn: None,
            is_stricter_than_if: false,
            doubts: Vec::new(),
            joins: Vec::new(),
            proven: None,
            quoted_number: None,
            text_times: Vec::new(),
            key_doubt: None,
            is_strict: false,
            is_lenient: false,
            is_write: false,
            guard: None,
            is_partition_inferred: false,
            omission: None,
            sorted_instead: None,
            sort: None,
            fingerprint: 0,
        }
    }

    /// Whether the selection reads the whole collection.
    pub fn scans(&self) -> bool {
        self.partition.is_none() && !self.is_narrowed()
    }

    /// Whether an index or a list of ids finds the matches.
    fn is_narrowed(&self) -> bool {
        self.index.is_some() || self.ids.is_some() || self.shortcut.is_some() || self.has_branches()
    }

    pub fn has_branches(&self) -> bool {
        !self.branches.is_empty()
    }

    /// Whether the nodes sort for an `orderBy`.
    pub fn sorts(&self) -> bool {
        self.sort.as_ref().is_some_and(|sort| !sort.keys.is_empty())
    }

    /// The selections that are read: the branches, or else this one.
    pub fn sources(&self) -> &[Self] {
        if self.branches.is_empty() { std::slice::from_ref(self) } else { &self.branches }
    }

    /// The selection's plan, without the counts of its work.
    pub fn explain(&self) -> QueryPlan {
        let name = |selection: &Self| selection.index.as_ref().map(|index| index.name.clone());
        let indexes: BTreeSet<_> = self.branches.iter().filter_map(name).collect();
        QueryPlan {
            index: name(self).or_else(|| self.shortcut.clone()),
            indexes: indexes.into_iter().collect(),
            sorted: self.sorts(),
            scanned: self.scans(),
            stricter_than_if: self.is_stricter_than_if,
            ..QueryPlan::default()
        }
    }

    /// The ranges of the index in ascending order, if there are any and they hold exactly one row for each match.
    pub fn ranges(&self) -> Option<Vec<wire::PositionRange>> {
        let (scan, select) = (&self.scan, &self.select);
        let may_repeat = self.index.as_ref()?.fields.iter().any(|field| field.array)
            && select.choices.iter().any(|choice| choice.values.len() > 1);
        if may_repeat || self.claim.is_some() || !select.filter.is_empty() {
            return None;
        }
        let mut prefixes: Vec<Vec<u8>> = vec![Vec::new()];
        for choice in &select.choices {
            let mut longer = Vec::new();
            for prefix in &prefixes {
                longer.extend(choice.values.iter().map(|value| [&prefix[..], &value[..]].concat()));
            }
            prefixes = longer;
        }
        prefixes.sort_unstable();
        let range = |prefix: &Vec<u8>| {
            let position = |rest: &[u8]| [&prefix[..], rest].concat();
            let end = if scan.end.is_empty() { row::after(prefix) } else { position(&scan.end) };
            wire::PositionRange { start: position(&scan.start).into(), end: end.into() }
        };
        (!prefixes.is_empty()).then(|| prefixes.iter().map(range).collect())
    }

    /// The rank of a document, as nodes compute it from its rows. `None` if none of them is in the ranges.
    pub fn rank_of(&self, document: &wire::Document) -> Option<Bytes> {
        let rows = row::rows(self.index.as_ref()?, document.into()).ok()?;
        let key = row::key_position(&document.id, document.sort.as_deref());
        rows.iter().find_map(|placed| {
            let (mut values, mut ranked) = (placed.values(), Vec::new());
            for choice in &self.select.choices {
                let value = choice.values.iter().find(|value| values.starts_with(&value[..]))?;
                values = values.get(value.len()..)?;
                ranked.extend(choice.rank.map(|place| (place, choice.inverted, value)));
            }
            ranked.sort_by_key(|&(place, ..)| place);
            let mut rank = Vec::with_capacity(placed.values().len() + key.len());
            for (_, inverted, value) in ranked {
                rank.extend(value.iter().map(|&byte| if inverted { !byte } else { byte }));
            }
            let rest_at = rank.len();
            rank.extend_from_slice(values);
            rank.extend_from_slice(&key);
            let (rest, start, end) = (rank.get(rest_at..)?, &self.scan.start[..], &self.scan.end[..]);
            let is_within = rest >= start && (end.is_empty() || rest < end);
            is_within.then(|| Bytes::from(rank))
        })
    }

    /// The token of the page after `rank`.
    pub fn token(&self, rank: &[u8]) -> String {
        match &self.turn {
            Some(turn) => self.token_of(&[&turn.prefix[..], rank].concat()),
            None => self.token_of(rank),
        }
    }

    fn token_of(&self, rank: &[u8]) -> String {
        let checksum = xxh3_64_with_seed(rank, self.fingerprint).to_be_bytes();
        let index = if self.sort.is_some() || self.turn.is_some() {
            SORTED
        } else {
            self.index.as_ref().map_or(self.scan.index, wire::IndexInfo::first_id)
        };
        URL_SAFE_NO_PAD.encode([&index.to_be_bytes()[..], rank, &checksum].concat())
    }

    /// Nodes only narrow their ranges by a rank, so a forged token reveals nothing.
    fn resume(&mut self, token: &str) -> Result<(), Problem> {
        // Encoding it again compares both the index and the checksum.
        let own = decode(token).map(|decoded| decoded.rank).filter(|rank| self.token(rank) == token);
        let rank = own.or_else(|| self.rank_in_range_token(&URL_SAFE_NO_PAD.decode(token).ok()?));
        self.after = Some(rank.ok_or_else(bad_token)?);
        self.skip = 0;
        Ok(())
    }
}

/// What a page token says. Its checksum has not been compared.
struct DecodedToken {
    /// The id of an index, [`BY_KEY`] or [`SORTED`].
    index: u32,
    rank: Bytes,
}

fn decode(token: &str) -> Option<DecodedToken> {
    let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
    let (index, rest) = bytes.split_first_chunk::<4>()?;
    let (rank, _checksum) = rest.split_last_chunk::<8>()?;
    Some(DecodedToken { index: u32::from_be_bytes(*index), rank: Bytes::copy_from_slice(rank) })
}

/// What a [`wire::Select`] does to each document.
#[derive(Debug, Clone, Default)]
pub struct Refinement {
    filter: Option<Expression>,
    /// The whole filter, if the matches are sorted by how well they meet it.
    scored: Option<Expression>,
    projection: Option<Projection>,
    /// The number of checks that may search each document again.
    unusual_paths: usize,
    /// The fields of the filter, and then those of [`Self::with_paths`].
    picker: path::Picker,
}

fn picker_of(filter: Option<&Expression>, paths: &[String]) -> path::Picker {
    let tested = filter.into_iter().flat_map(|filter| &filter.fields).map(|field| &field.path);
    path::Picker::new(tested.chain(paths).cloned().collect())
}

impl Refinement {
    /// # Errors
    /// When its filter or its fields are malformed.
    pub fn new(select: &wire::Select) -> Result<Self, Invalid> {
        let mut filter =
            (!select.filter.is_empty()).then(|| Expression::parse(&select.filter)).transpose()?;
        filter = filter.map(|filter| filter.with_tokenizer(select.tokenizer()));
        let is_scored = select.sort.iter().flat_map(|sort| &sort.keys).any(|key| key.by_match);
        let scored = filter.as_ref().filter(|_| is_scored).cloned();
        if let Some(branch) = select.branch {
            let narrowed = filter.and_then(|filter| only_branch(filter, branch));
            filter = Some(narrowed.ok_or_else(|| Invalid::new("filter", "has no such branch"))?);
        }
        within("filter", select.checks.len(), CHECKS_MAX, "paths to check")?;
        select.checks.iter().try_for_each(|check| path::validate(&check.path, "filter"))?;
        Ok(Self {
            picker: picker_of(filter.as_ref(), &[]),
            unusual_paths: select
                .checks
                .iter()
                .filter(|check| path::mistakes::is_unusual(&check.path))
                .count(),
            filter: filter.map(|filter| {
                filter.ignoring_case(|path| select.case(path)).with_id_order(select.id_order())
            }),
            scored,
            projection: select.projects.then(|| Projection::new(&select.fields)).transpose()?,
        })
    }

    /// Makes [`Self::find`] faster for these `paths`.
    #[must_use]
    pub fn with_paths(mut self, paths: &[String]) -> Self {
        if !paths.is_empty() {
            self.picker = picker_of(self.filter.as_ref(), paths);
        }
        self
    }

    /// The number of fields that a document is searched for. 0 if every document matches.
    pub fn tested_fields(&self) -> usize {
        self.filter.as_ref().map_or(0, |filter| filter.fields.len())
    }

    /// About how often the refinement may read one document.
    pub fn passes(&self) -> usize {
        self.filter.iter().chain(&self.scored).map(Expression::passes).sum::<usize>()
            + usize::from(self.projection.is_some())
            + self.unusual_paths
    }

    pub fn matches(&self, document: &wire::Document) -> bool {
        self.find(document.into(), &[], &mut [], &Work::unlimited()).is_some()
    }

    /// If the document matches, what it has at each of `paths`. It is searched once, for those and for the filter.
    /// `checks` learn from it: those of the filter always, and the others if it matches.
    pub fn find<'a>(
        &self,
        document: row::Source<'a>,
        paths: &[String],
        checks: &mut [PathCheck],
        work: &Work,
    ) -> Option<PerPath<Found<'a>>> {
        let tested = self.filter.iter().flat_map(|filter| &filter.fields).map(|field| &field.path);
        let all: PerPath<&str> = tested.chain(paths).map(String::as_str).collect();
        let lookup = Lookup::new(document.body, work);
        let is_prepared = self.picker.paths().iter().map(String::as_str).eq(all.iter().copied());
        let mut found = if is_prepared { lookup.pick(&self.picker) } else { lookup.find_all(&all) };
        let holds = |filter: &Expression| filter.matches_found(document, &lookup, &found, format::CURRENT);
        let (is_match, tested) =
            (self.filter.as_ref().is_none_or(holds), self.tested_fields().min(found.len()));
        for check in
            checks.iter_mut().filter(|check| is_open(check) && (is_match || check.member == "filter"))
        {
            let known =
                all.iter().zip(&found).find(|(path, _)| **path == check.path).map(|(_, found)| *found);
            if let Some(at_path) = known.or_else(|| lookup.find_all(&[check.path.as_str()]).pop()) {
                if is_match {
                    check.extend_search();
                }
                observe(check, &lookup, at_path, all.get(..tested).unwrap_or_default());
            }
        }
        if !is_match || work.is_exhausted() {
            return None;
        }
        found.drain(..tested);
        Some(found)
    }

    /// How well a match meets the word searches, for a sort by that.
    pub fn score(&self, document: row::Source<'_>, work: &Work) -> u64 {
        self.scored.as_ref().map_or(0, |filter| filter.score(document, work))
    }

    pub fn project(&self, mut document: wire::Document) -> wire::Document {
        if let Some(projection) = &self.projection {
            projection.apply(&mut document);
        }
        document
    }
}
