//! Stops a write by filter that would change more documents than its author meant.
//!
//! A write cannot be undone. So unless `strict` is false, it is **guarded**: it is refused for every likely mistake.
//! This file adds two that concern only writes:
//!
//! - **A field that no document has.** `stauts != "open"` matches every document. `exipred = true` silently matches
//!   none. A field that an index or a reference names is no misspelling. Nor is one that the update changes, as in a backfill.
//! - **An old key in a copied item.** A read adds `id` and `sort` to an item's body. If a program stores that body under
//!   the sort key `2a`, it still says `"sort": "1a"`. Filters test the stored field, so deleting `sort = "1a"` to remove
//!   the original would remove the copy too.

use borough_proto::data::decimal::Decimal;
use borough_proto::data::document::{DOCUMENT_ADD_ID, DOCUMENT_ADD_SORT};
use borough_proto::rest::http_api::QueryRequest;
use borough_proto::wire;

use super::joins::names;
use super::scope::Scope;
use super::{Search, Selection};
use crate::index::row::Source;
use crate::index::value::Value;
use crate::language::expression::number_of;
use crate::language::path::{self, Found};
use crate::{Expression, Invalid, Projection};

/// With these flags, a condition sees an item's key in `id` and `sort`, and not what the item stores there.
const ADDS_KEY: u32 = DOCUMENT_ADD_ID | DOCUMENT_ADD_SORT;

/// Belongs to a write that is refused for every likely mistake.
#[derive(Debug, Clone, Default)]
pub struct Guard {
    /// The paths that some document must have.
    pub tested: Vec<String>,
    /// Those of them that documents match for lacking, so that a search which cannot tell refuses the write too.
    pub required: Vec<String>,
    /// The paths of the filter that the write changes.
    pub changed: Vec<String>,
    /// Before a later page, the write may have changed the documents that suited its filter.
    pub is_later_page: bool,
    key_tests: Vec<KeyTest>,
}

/// One test of `id` or `sort`, as a condition of its own.
#[derive(Debug, Clone)]
struct KeyTest {
    field: KeyField,
    condition: Expression,
}

/// A field in which a read shows a part of the item's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyField {
    Id,
    Sort,
}

/// Whether it finds the documents of a write. Only a deletion says so, but every such write asks for keys in any order.
pub(super) fn is_write(request: &QueryRequest) -> bool {
    request.deletes || (request.any_order && asks_only_for_keys(request))
}

fn asks_only_for_keys(request: &QueryRequest) -> bool {
    request.fields.as_ref().is_some_and(Vec::is_empty) && request.total_size != Some(true)
}

/// Whether the write changes the field at `path`, a field inside it, or one around it.
pub(super) fn changes(request: &QueryRequest, path: &str) -> bool {
    let tested = names(path);
    let mut changed = request.changes.iter().map(|own| names(own));
    changed.any(|own| !own.is_empty() && (own.starts_with(&tested) || tested.starts_with(&own)))
}

/// The paths that the collection's indexes and references name.
fn declared(scope: &Scope<'_>) -> Vec<String> {
    let (map, collection) = (scope.map, scope.collection.id);
    let mut paths = Vec::new();
    for index in map.indexes_of(collection).chain(map.references_of(collection)) {
        paths.extend(index.fields.iter().map(|field| field.path.clone()));
        let condition = Expression::parse(&index.condition).into_iter().flat_map(|parsed| parsed.fields);
        paths.extend(condition.map(|field| field.path));
    }
    paths
}

impl Selection {
    pub(super) fn guard_write(&mut self, search: &Search, scope: &Scope<'_>) {
        let request = &search.request;
        let Some(filter) = &search.filter else { return };
        if !is_write(request) || search.is_lenient() {
            return;
        }
        let tested = filter.fields.iter().map(|field| &field.path);
        let changed = tested.filter(|path| changes(request, path)).cloned().collect();
        let mut guard = Guard { changed, is_later_page: request.page_token.is_some(), ..Guard::default() };
        if !guard.is_later_page {
            let known = [declared(scope), guard.changed.clone(), vec!["id".to_owned()]].concat();
            guard.required = filter.paths_passed_by_null();
            guard.required.retain(|path| !known.contains(path));
            guard.tested = filter.fields.iter().map(|field| field.path.clone()).collect();
            guard.tested.retain(|path| !known.contains(path));
            let branches = self.branches.iter_mut().map(|branch| &mut branch.select);
            for check in branches.chain([&mut self.select]).flat_map(|select| &mut select.checks) {
                check.finds_typos = !known.contains(&check.path);
            }
        }
        if scope.collection.sort_key && asks_only_for_keys(request) {
            // Within one partition, a test of `id` can only be meant for the items' own. If the filter has named the
            // partition, no match stores another string there.
            if scope.partition.is_none() {
                guard.add_key_tests(filter, KeyField::Id);
            }
            guard.add_key_tests(filter, KeyField::Sort);
        }
        // The request asks for no fields, but `check_keys` needs these.
        if !guard.key_tests.is_empty() {
            let branches = self.branches.iter_mut().map(|branch| &mut branch.select);
            for select in branches.chain([&mut self.select]) {
                select.fields = vec![KeyField::Id.name().to_owned(), KeyField::Sort.name().to_owned()];
            }
        }
        self.guard = Some(guard);
    }
}

impl Guard {
    fn add_key_tests(&mut self, filter: &Expression, field: KeyField) {
        for condition in filter.tests_of(field.name()) {
            self.key_tests.push(KeyTest { field, condition });
        }
    }

    /// Refuses a page in which a copy matches by its old key. Otherwise removes the fields that were read to tell.
    pub fn check_keys(&self, page: &mut [wire::Document]) -> Result<(), Invalid> {
        for test in &self.key_tests {
            if let Some(copy) = test.copy_in(page) {
                let id = &copy.id;
                let sort = copy.sort.as_deref().unwrap_or_default();
                let field = test.field.name();
                let detail = format!(
                    "the item {id:?}/{sort:?} matches by its stored field {field:?} but not by its key, as if it had \
                     been read and then stored under another key; remove that field from such copies"
                );
                return Err(Invalid::new("filter", detail));
            }
        }
        if !self.key_tests.is_empty() {
            page.iter_mut().for_each(|item| Projection::default().apply(item));
        }
        Ok(())
    }
}

impl KeyTest {
    /// The first copied item that passes the test by its old key, and would not by its real one.
    fn copy_in<'a>(&self, page: &'a [wire::Document]) -> Option<&'a wire::Document> {
        page.iter().find(|&item| {
            let source = Source::from(item);
            self.condition.matches_stored(source)
                && !self.condition.matches_stored(Source { flags: ADDS_KEY, ..source })
                && self.has_old_key(item, page)
        })
    }

    /// Items may have fields of their own with these names. One is taken for an old key only in an item that stores
    /// both as a read adds them, or if the original is among the matches.
    fn has_old_key(&self, item: &wire::Document, page: &[wire::Document]) -> bool {
        let field = self.field;
        let Some(old_key) = field.stored(item) else { return false };
        if field.agrees_with_key(item) {
            return false;
        }
        let stores_id = |key: Option<&str>| KeyField::Id.stored(item).is_some_and(|id| is_key(&id, key));
        // An item's own id often is its sort key. So is that of a copy with swapped keys, but its `sort` shows it.
        if stores_id(item.sort.as_deref()) && KeyField::Sort.agrees_with_key(item) {
            return false;
        }
        // A read adds both fields, as strings.
        let other = field.other();
        let stores_other_key = other
            .stored(item)
            .is_some_and(|value| matches!(value, Value::Text(_)) || other.agrees_with_key(item));
        if matches!(old_key, Value::Text(_)) && stores_other_key {
            return true;
        }
        let is_original = |found: &wire::Document| {
            is_key(&old_key, field.key_of(found))
                && field.agrees_with_key(found)
                && (found.id == item.id || stores_id(Some(found.id.as_str())))
        };
        page.iter().any(is_original)
    }
}

impl KeyField {
    fn name(self) -> &'static str {
        match self {
            Self::Id => "id",
            Self::Sort => "sort",
        }
    }

    fn other(self) -> Self {
        match self {
            Self::Id => Self::Sort,
            Self::Sort => Self::Id,
        }
    }

    /// This part of the item's real key.
    fn key_of(self, item: &wire::Document) -> Option<&str> {
        match self {
            Self::Id => Some(item.id.as_str()),
            Self::Sort => item.sort.as_deref(),
        }
    }

    /// What the item stores in this field, if that could be a key.
    fn stored(self, item: &wire::Document) -> Option<Value<'_>> {
        let Found::Value(json) = path::find(&item.body, self.name()) else { return None };
        Value::from_json(json).filter(|value| matches!(value, Value::Text(_) | Value::Number(_)))
    }

    /// Whether the item stores its real key in this field, or no key at all.
    fn agrees_with_key(self, item: &wire::Document) -> bool {
        self.stored(item).is_none_or(|value| is_key(&value, self.key_of(item)))
    }
}

/// Whether `value` is `key`, as a string or as a number.
fn is_key(value: &Value<'_>, key: Option<&str>) -> bool {
    key.is_some_and(|key| match value {
        Value::Text(text) => &**text == key,
        Value::Number(number) => {
            number_of(key).and_then(|own| Decimal::parse(&own.to_string())).is_some_and(|own| own == *number)
        }
        Value::Null | Value::Boolean(_) => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_told_from_an_item_with_fields_of_its_own() {
        // The bodies of a page's items, each after its key, unless that is `acme/2a`.
        for (filter, bodies, is_refused) in [
            (r#"sort LIKE "1%""#, r#"{"id":"acme","sort":"1a"}"#, true),
            (r#"sort NOT LIKE "2%""#, r#"{"id":"acme","sort":"1a"}"#, true),
            (r#"id = "other""#, r#"{"id":"other","sort":"2a"}"#, true),
            (r#"sort IN ("1a") OR n = 1"#, r#"{"sort":"1a"} acme/1a{}"#, true),
            (r#"sort > "1""#, r#"{"id":"acme","sort":"1a"}"#, false),
            (r#"sort = "3a" OR n = 1"#, r#"{"id":"acme","sort":"1a"}"#, false),
            (r#"sort = "1a""#, r#"{"sort":"1a"}"#, false),
            (r#"id = "other""#, r#"{"id":"other"}"#, false),
            (r#"id = "other""#, r#"{"id":"other","sort":3}"#, false),
            (r#"id = "other""#, r#"{"id":"other"} other/2a{}"#, true),
            ("id = 1", r#"1/7{"id":1,"sort":7}"#, false),
            ("id = 1", r#"1/7{"id":1,"sort":7} 2/7{"id":1,"sort":7}"#, true),
            ("sort = 7", r#"5/007{"sort":7} 5/008{"sort":7}"#, true),
            ("sort > 0", r#"5/1{"sort":2} 5/2{"sort":1}"#, false),
            (r#"id = "2a""#, r#"{"id":"2a","sort":"acme"}"#, true),
            (r#"id = "2a""#, r#"{"id":"2a"}"#, false),
            (r#"id = "2a""#, r#"{"id":"2a","sort":"2a"}"#, false),
            ("sort = 1", r#"{"id":"acme","sort":1}"#, false),
        ] {
            let item = |text: &'static str| {
                let (key, body) = text.split_at(text.find('{').unwrap());
                let (id, sort) = key.split_once('/').unwrap_or(("acme", "2a"));
                let added = |name: &str, flag: u32| if body.contains(name) { 0 } else { flag };
                wire::Document {
                    id: id.to_owned(),
                    sort: Some(sort.to_owned()),
                    flags: added("id", DOCUMENT_ADD_ID) | added("sort", DOCUMENT_ADD_SORT),
                    body: body.into(),
                    ..Default::default()
                }
            };
            let mut page: Vec<_> = bodies.split(' ').map(item).collect();
            let (parsed, mut guard) = (Expression::parse(filter).unwrap(), Guard::default());
            guard.add_key_tests(&parsed, KeyField::Id);
            guard.add_key_tests(&parsed, KeyField::Sort);
            assert_eq!(guard.check_keys(&mut page).is_err(), is_refused, "{filter} on {bodies}");
            assert!(is_refused || page.iter().all(|item| item.body == "{}" && item.flags == 0), "{page:?}");
        }
    }
}
