//! The index that would serve a query best, and the error that names it.

use serde_json::json;

use super::fit::Fit;
use super::terms::{Relation, Terms};
use crate::ClusterMap;
use crate::http_api::FieldType;
use crate::index::shape::{GUESSED_TYPES, suggested_name};
use crate::index::{Invalid, arrays};
use crate::limits::{IN_VALUES_MAX, INDEX_FIELDS_MAX};
use crate::problem::{FullProblem, ProblemKind};
use crate::wire::{self, IndexField};

fn indexed<'a>(map: &'a ClusterMap, collection: &wire::CollectionInfo, path: &str) -> Option<&'a IndexField> {
    map.indexes_of(collection.id).flat_map(|index| &index.fields).find(|field| field.path == path)
}

/// Fields with listed values come first, then those of the order, or else one with a range.
pub(super) fn ideal(
    map: &ClusterMap,
    collection: &wire::CollectionInfo,
    partition_scope: bool,
    terms: &Terms<'_>,
) -> wire::IndexInfo {
    let field = |path: &str| {
        let compared = || terms.on(path).flat_map(|term| &term.values).find_map(|value| value.kind());
        let kind = indexed(map, collection, path).map(IndexField::kind).or_else(compared);
        IndexField { path: path.to_owned(), kind: kind.unwrap_or_default().into(), ..Default::default() }
    };
    let is_listed = |path: &str| terms.on(path).any(|term| term.relation == Relation::OneOf);
    let sorting: Vec<_> = terms.order.iter().skip_while(|key| is_listed(&key.path)).collect();
    let reverse = sorting.first().is_some_and(|key| key.descending);
    let mut last: Vec<_> = sorting
        .iter()
        .map(|key| IndexField { descending: key.descending != reverse, ..field(&key.path) })
        .collect();
    if last.is_empty() {
        let range = terms.list.iter().find(|term| term.is_range() && !is_listed(term.path));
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
    wire::IndexInfo { fields, partition_scope, ..Default::default() }
}

/// The problem for a query that no index serves, with the best advice for it.
pub(super) fn no_index(
    map: &ClusterMap,
    collection: &wire::CollectionInfo,
    ideal: &wire::IndexInfo,
    terms: &Terms<'_>,
    exact: bool,
) -> FullProblem {
    let detail = if let Some(hint) = hint(map, collection, terms) {
        hint
    } else if let Some(creation) = creation(map, collection, ideal, terms, exact) {
        let scan = if exact || !terms.order.is_empty() { "" } else { ", or set \"scan\": true" };
        format!("{creation}{scan}")
    } else if exact {
        format!("no single index can serve all of it; use POST /v1/{}:query", collection.name)
    } else if let Some(key) = terms.order.first().filter(|_| Fit::new(ideal, terms).is_some()) {
        format!(
            "no index can narrow it, and one for orderBy may lack documents without {0:?}; to leave those out, \
             add the condition {0:?} != null",
            key.path
        )
    } else {
        "no index can narrow it; add a condition that one serves (=, IN, : or a range), \
         or set \"scan\": true without orderBy to read the whole collection"
            .to_owned()
    };
    let parameter = if terms.list.is_empty() && !terms.has_others { "orderBy" } else { "filter" };
    FullProblem::invalid(ProblemKind::NO_INDEX, Invalid::new(parameter, detail))
}

/// For a query that probably means something else, so that an index for it would find nothing.
pub(super) fn hint(map: &ClusterMap, collection: &wire::CollectionInfo, terms: &Terms<'_>) -> Option<String> {
    let is_array = |path: &str| indexed(map, collection, path).map(|field| field.array);
    let (elements, values): (Vec<_>, Vec<_>) =
        terms.list.iter().partition(|term| term.relation == Relation::Has);
    let mut order = terms.order.iter().map(|key| key.path.as_str());
    let mut compared = values.iter().map(|term| term.path).chain(order.clone());
    if let Some(path) = compared.find(|&path| is_array(path) == Some(true)) {
        return Some(arrays::explain(path));
    }
    if let Some(path) = elements.iter().map(|term| term.path).find(|&path| is_array(path) == Some(false)) {
        return Some(format!(
            "{path:?} is no array, so it has no elements; to compare it, write {path} = VALUE"
        ));
    }
    order.find_map(|path| {
        let meant = order_meant_by(path).filter(|_| is_array(path).is_none())?;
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
    (!field.is_empty()).then(|| format!("{field} {direction}"))
}

/// The request that creates `ideal`, if that would serve the query.
pub(super) fn creation(
    map: &ClusterMap,
    collection: &wire::CollectionInfo,
    ideal: &wire::IndexInfo,
    terms: &Terms<'_>,
    exact: bool,
) -> Option<String> {
    Fit::new(ideal, terms)
        .filter(|fit| (fit.is_whole || !exact) && (fit.narrows || terms.allows_order_alone()))?;
    let paths: Vec<_> = ideal.fields.iter().map(|field| field.path.as_str()).collect();
    let fields = ideal.fields.iter().map(|field| {
        let array = if field.array { r#","array":true"# } else { "" };
        let descending = if field.descending { r#","descending":true"# } else { "" };
        format!(
            r#"{{"field":{},"type":"{}"{array}{descending}}}"#,
            json!(field.path),
            FieldType::from(field.kind())
        )
    });
    let fields = fields.collect::<Vec<_>>().join(",");
    let scope = if ideal.partition_scope { r#","scope":"partition""# } else { "" };
    let caution =
        if paths.iter().all(|path| indexed(map, collection, path).is_some()) { "" } else { GUESSED_TYPES };
    Some(format!(
        r#"needs an index on ({}); {caution}create it with PUT /admin/v1/collections/{}/indexes/{} {{"fields":[{fields}]{scope}}}"#,
        paths.join(", "),
        collection.name,
        suggested_name(&paths)
    ))
}
