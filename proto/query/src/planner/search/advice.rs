//! The index that would serve a query best, and the error that names it.

use borough_proto::ClusterMap;
use borough_proto::cluster::format::{self, Feature};
use borough_proto::limits::{IN_VALUES_MAX, INDEX_FIELDS_MAX, INDEX_NAME_BYTES_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::FieldType;
use borough_proto::rest::suggestion::{Suggestion, Types};
use borough_proto::wire::{self, FieldKind, IndexField, IndexState};
use serde_json::json;

use super::fit::Fit;
use super::keys::bounds_stored_ids;
use super::scope::Scope;
use super::terms::{Key, Relation, Term, Terms};
use super::words::BY_MATCH;
use super::{Omission, Selection};
use crate::language::path;
use crate::planner::arrays;
use crate::{Case, Invalid};

/// What a query needs, as the rest of a sentence about it, and the index that this text describes.
pub(super) type Advice = (String, Option<Suggestion>);

/// The field in a ready index. One that is being built may have the wrong type.
fn indexed<'a>(scope: &Scope<'a>, path: &str) -> Option<&'a IndexField> {
    let ready = scope.usable.iter().copied().filter(|index| index.state() == IndexState::Ready);
    ready.flat_map(|index| &index.fields).find(|field| field.path == path)
}

/// The best index for `terms`. Fields with listed values come first, then those of the order, or else one with a range.
pub(super) fn ideal(scope: &Scope<'_>, terms: &Terms<'_>) -> wire::IndexInfo {
    let field = |path: &str| {
        let (known, compared) = (indexed(scope, path), terms.on(path).flat_map(|term| term.kinds()).next());
        let time = compared.or(scope.is_time(path).then_some(FieldKind::Timestamp));
        let time = time.filter(|&kind| kind == FieldKind::Timestamp);
        let kind = time.or(known.map(IndexField::kind)).or(compared).unwrap_or_default();
        let has_ilike = terms.on(path).any(Term::is_ilike);
        let wished = if has_ilike { Case::Unicode } else { Case::Exact };
        let case =
            scope.map.case_of(scope.collection.id, path).or(known.map(IndexField::case)).unwrap_or(wished);
        let ignore_case = kind == FieldKind::String && case != Case::Exact;
        // Set if a new index needs no `folding`, as it never does below data format 8.
        let folds_unicode = ignore_case && (case == Case::Unicode || !scope.map.has(Feature::UnicodeFolding));
        let array = terms.has_element_of(path);
        IndexField {
            path: path.to_owned(),
            kind: kind.into(),
            ignore_case,
            folds_unicode,
            array,
            ..Default::default()
        }
    };
    let is_listed = |path: &str| terms.on(path).any(|term| term.relation == Relation::OneOf);
    let sorting = terms.order.iter().skip_while(|key| is_listed(&key.path));
    let sorting: Vec<_> = sorting.take_while(|key| key.path != BY_MATCH).collect();
    let reverse = sorting.first().is_some_and(|key| key.descending);
    let mut last: Vec<_> = sorting
        .iter()
        .map(|key| IndexField { descending: key.descending != reverse, ..field(&key.path) })
        .collect();
    if last.is_empty() {
        let narrows = |term: &Term<'_>| term.is_range() && term.is_served_by(&field(term.path));
        let range = terms.list.iter().find(|term| narrows(term) && !is_listed(term.path));
        last.extend(range.filter(|_| terms.order.len() < INDEX_FIELDS_MAX).map(|term| field(term.path)));
    }
    let mut listed: Vec<_> = terms.list.iter().filter(|term| !term.is_range()).collect();
    // If not all fit, those that the order needs count most, then those that exclude null.
    listed.sort_by_key(|term| {
        let has_null = term.values.iter().any(|value| value.kind().is_none());
        (terms.order.iter().all(|key| key.path != term.path), has_null)
    });
    let (mut fields, mut runs) = (Vec::<IndexField>::new(), 1);
    for term in listed {
        let (array, count) = (term.relation == Relation::Has, term.values.len().max(1));
        let clashes =
            fields.iter().chain(&last).any(|field| field.path == term.path || (array && field.array));
        if !clashes && fields.len() + last.len() < INDEX_FIELDS_MAX && runs * count <= IN_VALUES_MAX {
            runs *= count;
            fields.push(IndexField { array, ..field(term.path) });
        }
    }
    fields.extend(last);
    let partition_scope = scope.partition.is_some();
    wire::IndexInfo { fields, partition_scope, keeps_nulls: partition_scope, ..Default::default() }
}

/// The problem for a query that no index serves, with the best advice for it.
pub(super) fn no_index(scope: &Scope<'_>, terms: &Terms<'_>) -> Problem {
    if let Some(fit) = scope.word_fits(terms).iter().find(|fit| fit.index.state() != IndexState::Ready) {
        return building(fit.index);
    }
    let for_branches = (0..terms.nodes.len()).find_map(|place| awaited_by_branches(scope, terms, place));
    if let Some(index) =
        for_branches.or_else(|| awaited(scope, &Terms::new(scope.search.filter.as_ref(), &[])))
    {
        return building(index);
    }
    let (is_in_url, (missing, suggestion)) = (scope.search.is_in_url, missing(scope, terms).unzip());
    let advice = || {
        let (name, partial) =
            (&scope.collection.name, partial(scope, terms).or_else(|| overruled(scope, terms)));
        let partial = partial.map(|partial| format!("{partial}; as it is, the query ")).unwrap_or_default();
        let otherwise = match (is_in_url, scope.partition) {
            (false, _) => r#"set "scan": true to read the whole collection"#.to_owned(),
            (true, None) => format!(r#"use POST /v1/{name}:query with "scan": true"#),
            (true, Some(_)) => format!("use POST /v1/{name}/{{id}}:query, which needs no index"),
        };
        match &missing {
            Some(missing) if is_in_url => format!("{partial}{missing}"),
            Some(missing) => format!("{partial}{missing}, or set \"scan\": true"),
            None => format!(
                "no index can narrow it; add a condition that one serves (=, IN, :, a range or a prefix), or {otherwise}"
            ),
        }
    };
    let parameter = if terms.list.is_empty() && !terms.has_others { "orderBy" } else { "filter" };
    let hint = hint(scope, terms);
    let can_scan = hint.is_none() && !is_in_url;
    let needs_query = hint.is_none() && is_in_url && missing.is_none();
    let suggestion = suggestion.flatten().filter(|_| hint.is_none());
    let problem =
        Problem::invalid(ProblemType::NoIndex, Invalid::new(parameter, hint.unwrap_or_else(advice)));
    let recased = |path: &str| {
        let mut indexed =
            scope.usable.iter().flat_map(|index| &index.fields).map(|field| field.path.as_str());
        let meant = indexed.find(|own| *own != path && path::mistakes::is_alike(own, path))?;
        Some(format!("names must match exactly, and an index has {meant} in place of {path}"))
    };
    let guess = scope
        .search
        .checks
        .iter()
        .find_map(|check| path::guess(&check.path).or_else(|| recased(&check.path)));
    let mut problem = guess.iter().fold(problem, |problem, guess| problem.and(guess));
    (problem.can_scan, problem.needs_query) = (can_scan, needs_query);
    problem.suggesting(suggestion)
}

/// An index that will narrow `terms`, which no ready one does.
fn awaited<'a>(scope: &Scope<'a>, terms: &Terms<'_>) -> Option<&'a wire::IndexInfo> {
    let mut indexes = scope.fits(terms).into_iter().chain(scope.word_fits(terms)).map(|fit| fit.index);
    indexes.find(|index| index.state() != IndexState::Ready)
}

/// An index that the `OR` in this place waits for, if none of its branches needs a new one.
fn awaited_by_branches<'a>(
    scope: &Scope<'a>,
    terms: &Terms<'_>,
    place: usize,
) -> Option<&'a wire::IndexInfo> {
    let unserved = terms.in_branches(place)?.into_iter().filter(|branch| scope.narrowest(branch).is_none());
    unserved.map(|branch| awaited(scope, &branch)).collect::<Option<Vec<_>>>()?.pop()
}

/// The problem for a query that `index` will serve once it is ready.
pub(super) fn building(index: &wire::IndexInfo) -> Problem {
    let wire::IndexInfo { name, operation, .. } = index;
    let detail = format!("index {name} is still being built; see /admin/v1/operations/{operation}");
    let mut problem = Problem::new(ProblemType::IndexBuilding, detail);
    problem.index = Some(name.clone());
    problem
}

/// Tells a selection that scans or sorts what it needs in order to do neither.
pub(super) fn advise(scope: &Scope<'_>, terms: &Terms<'_>, selection: &mut Selection) {
    let (advice, suggestion) = remedy(scope, terms).unzip();
    (selection.advice, selection.suggestion) = (advice, suggestion.flatten().map(Box::new));
}

fn remedy(scope: &Scope<'_>, terms: &Terms<'_>) -> Option<Advice> {
    let best = scope.search.best(scope, terms, None).map(|fit| fit.index);
    let by_words = scope.word_fits(terms).first().map(|fit| fit.index);
    let Some(index) = by_words.or(best.filter(|index| !scope.is_misordered_by(index))) else {
        return missing(scope, terms);
    };
    // No index that could be created has the order of such a search.
    if scope.misorders_ids(terms, index) && scope.search.request.scan != Some(true) {
        return None;
    }
    let lacks_documents = scope.search.filter.is_none() && Omission::of(scope.collection, index).is_some();
    if let Some(first) = index.fields.first().filter(|_| lacks_documents && !scope.search.reads_by_key()) {
        let (name, path) = (&index.name, json!(first.path));
        let text = format!(
            "cannot use index {name}, which an earlier release made without the documents that lack {path}; to leave \
             those out, add the filter {path} != null, or to include them, run `borough cluster upgrade` and create the \
             index again under another name"
        );
        return Some((text, None));
    }
    let needed = match (index.state() == IndexState::Ready, scope.search.request.scan == Some(true)) {
        (false, _) => "when that is ready",
        (true, true) => "without \"scan\"",
        (true, false) => "from its first page",
    };
    Some((format!("can use index {} {needed}", index.name), None))
}

/// The index for the whole query, or else for a branch of an `OR`, for the filter alone, or for the order.
fn missing(scope: &Scope<'_>, terms: &Terms<'_>) -> Option<Advice> {
    let for_query = creation(scope, terms).map(|index| (index.to_string(), Some(index)));
    let for_branch = |place: usize| {
        let all = terms.in_branches(place)?.into_iter();
        let unserved =
            all.filter(|branch| scope.narrowest(branch).is_none() && awaited(scope, branch).is_none());
        let needed: Vec<_> = unserved.map(|branch| creation(scope, &branch)).collect::<Option<_>>()?;
        needed.into_iter().next().map(|first| (format!("has a branch of OR that {first}"), Some(first)))
    };
    // The nodes can sort what it finds.
    let for_filter = || {
        if terms.order.iter().any(|key| terms.has_element_of(&key.path)) {
            return None;
        }
        let unordered = Terms::new(scope.search.filter.as_ref(), &[]);
        let is_unserved = scope.narrowest(&unordered).is_none() && awaited(scope, &unordered).is_none();
        creation(scope, &unordered).filter(|_| is_unserved).map(|index| (index.to_string(), Some(index)))
    };
    let for_order = || {
        let (path, index) = (json!(terms.order.first()?.path), ideal(scope, terms));
        Fit::new(&index, terms)?;
        let condition =
            format!("add the condition {path} != null, which leaves out the documents without that field");
        if let Some(fit) = scope.fits(terms).first() {
            return Some((format!("can use index {} if you {condition}", fit.index.name), None));
        }
        let index = Suggestion { serves_query: false, ..suggest(scope, terms, index) };
        Some((format!("{index}, and {condition}"), Some(index)))
    };
    for_query.or_else(|| (0..terms.nodes.len()).find_map(for_branch)).or_else(for_filter).or_else(for_order)
}

/// Names a partial index that would narrow the query, but may lack some of its matches.
fn partial(scope: &Scope<'_>, terms: &Terms<'_>) -> Option<String> {
    let index = scope.map.indexes_of(scope.collection.id).find(|index| {
        index.partition_scope == scope.partition.is_some()
            && scope.usable.iter().chain(&scope.word_indexes).all(|usable| usable.id != index.id)
            && (Fit::new(index, terms).is_some() || Fit::of_words(index, terms).is_some())
    })?;
    let (name, condition) = (&index.name, &index.condition);
    Some(if bounds_stored_ids(index) {
        format!(
            "index {name} compares ids as they are stored; create it again after `borough cluster upgrade`"
        )
    } else if terms.is_within(index, &|_| Case::Exact) {
        format!("index {name} is partial, and its condition heeds case in a field where queries ignore it")
    } else {
        format!("index {name} is partial, and serves only a filter that implies {condition}")
    })
}

/// Names an index that would serve the query, if an older one did not decide on the case of its field.
fn overruled(scope: &Scope<'_>, terms: &Terms<'_>) -> Option<String> {
    let indexes = scope.usable.iter().filter(|index| index.partition_scope == scope.partition.is_some());
    indexes.filter(|index| Fit::new(index, terms).is_some()).find_map(|index| {
        let path = &index.fields.iter().find(|field| scope.case_in(field) != field.case())?.path;
        let oldest = scope.map.indexes_of(index.collection).find(|one| one.has_field(path, FieldKind::String))?;
        Some(format!(
            "index {} would serve it once you delete the older index {}, which decides on the case of {path:?}",
            index.name, oldest.name
        ))
    })
}

/// A hint for a query that probably means something else, so that an index for it would find nothing.
fn hint(scope: &Scope<'_>, terms: &Terms<'_>) -> Option<String> {
    let of_term = |term: &Term<'_>| {
        let (path, field) = (term.path, indexed(scope, term.path)?);
        let has_text = term.kinds().contains(&FieldKind::String);
        match (term.relation == Relation::Has, field.array) {
            (false, true) => Some(arrays::explain(path)),
            (true, false) => Some(arrays::explain_single(path)),
            _ if term.respells_key(field) => {
                let kind = FieldType::from(field.kind());
                Some(format!("{path:?} is indexed as a {kind}; to use that index, compare it with a {kind}"))
            }
            _ => (has_text && field.kind() == FieldKind::Timestamp).then(|| {
                format!(r#"{path:?} is indexed as a timestamp; compare it with a whole time, as in TIMESTAMP "2026-03-01""#)
            }),
        }
    };
    let of_key = |key: &&Key| indexed(scope, &key.path)?.array.then(|| arrays::explain(&key.path));
    let of_order = || order_hint(scope, terms).or_else(|| terms.order.iter().find_map(of_key));
    terms.list.iter().find_map(of_term).or_else(of_order).or_else(|| {
        let path = &terms.order.iter().find(|key| terms.has_element_of(&key.path))?.path;
        Some(format!("looks for an element of {path:?}, and an array has no order; remove it from orderBy"))
    })
}

/// A hint for a misspelled order, which would leave the documents unsorted.
pub(super) fn order_hint(scope: &Scope<'_>, terms: &Terms<'_>) -> Option<String> {
    let is_in_index =
        |path: &str| scope.usable.iter().flat_map(|index| &index.fields).any(|field| field.path == path);
    let paths = terms.order.iter().map(|key| key.path.as_str());
    paths.filter(|path| !is_in_index(path)).find_map(|path| {
        let meant = order_meant_by(path)?;
        Some(format!(
            "no index has a field named {path:?}; for a direction, write {meant:?}. \
             If the field really has that name, create an index on it"
        ))
    })
}

/// How `orderBy` spells what other APIs write as `-created`, `created:desc` or `created.desc`.
fn order_meant_by(path: &str) -> Option<String> {
    let signed = [('-', "desc"), ('+', "asc")]
        .into_iter()
        .find_map(|(sign, way)| Some((path.strip_prefix(sign)?, way)));
    let (field, direction) = signed.or_else(|| {
        let (field, suffix) = path.rsplit_once([':', '.', '|'])?;
        match suffix.to_ascii_lowercase().as_str() {
            "desc" | "descending" | "-1" => Some((field, "desc")),
            "asc" | "ascending" => Some((field, "asc")),
            _ => None,
        }
    })?;
    (!field.is_empty()).then(|| format!("{} {direction}", path::parsable(field)))
}

/// The ideal index, if that would serve the query.
fn creation(scope: &Scope<'_>, terms: &Terms<'_>) -> Option<Suggestion> {
    needed(scope, terms).map(|index| suggest(scope, terms, index))
}

fn needed(scope: &Scope<'_>, terms: &Terms<'_>) -> Option<wire::IndexInfo> {
    if let Some(for_words) = scope.ideal_for_words(terms) {
        return Some(for_words);
    }
    let ideal = ideal(scope, terms);
    let has_all = |fit: &Fit<'_>| fit.narrows || ideal.keeps_nulls || terms.allows_order_alone();
    Fit::new(&ideal, terms).filter(has_all)?;
    Some(ideal)
}

fn suggest(scope: &Scope<'_>, terms: &Terms<'_>, index: wire::IndexInfo) -> Suggestion {
    let paths: Vec<_> = index.fields.iter().map(|field| field.path.as_str()).collect();
    let is_compared =
        |path: &&&str| scope.is_time(path) || terms.on(path).any(|term| !term.kinds().is_empty());
    let has_types = index.has_words() || paths.iter().all(|path| indexed(scope, path).is_some());
    let collection = scope.collection.id;
    Suggestion {
        collection: scope.collection.name.clone(),
        partition: scope.partition.map(str::to_owned),
        compared: paths.iter().filter(is_compared).map(|&path| path.to_owned()).collect(),
        types: if has_types { Types::Known } else { Types::Guessed },
        serves_query: true,
        index: wire::IndexInfo {
            collection,
            name: suggested_name(scope.map, collection, &paths),
            defined_in: format::of(scope.map),
            ..index
        },
    }
}

/// `byAddressCity` for `address.city`, or `byAddressCity2` if that is taken.
fn suggested_name(map: &ClusterMap, collection: u32, paths: &[&str]) -> String {
    let mut name = "by".to_owned();
    for word in paths.iter().flat_map(|path| path.split(|letter: char| !letter.is_ascii_alphanumeric())) {
        let mut letters = word.chars();
        name.extend(letters.next().map(|first| first.to_ascii_uppercase()));
        name.extend(letters);
    }
    name.truncate(INDEX_NAME_BYTES_MAX);
    let (mut free, mut number) = (name.clone(), 1_u32);
    while map.indexes_of(collection).any(|index| index.name == free) {
        number += 1;
        let suffix = number.to_string();
        name.truncate(INDEX_NAME_BYTES_MAX - suffix.len());
        free = format!("{name}{suffix}");
    }
    free
}
