//! What stops a write by filter, beyond the guesses about any query: a field that no document has, and the old key
//! that a copied item still stores.

use super::{Search, Selection, is_lenient};
use crate::document::{DOCUMENT_ADD_ID, DOCUMENT_ADD_SORT};
use crate::http_api::QueryRequest;
use crate::index::path::{self, Found};
use crate::index::row::Source;
use crate::index::value::Value;
use crate::index::{Expression, Invalid, Projection};
use crate::wire;

const KEY_FIELDS: [&str; 2] = ["id", "sort"];
const ADDS_KEY: u32 = DOCUMENT_ADD_ID | DOCUMENT_ADD_SORT;

/// Belongs to a write that is refused for every likely mistake which makes it match more.
#[derive(Debug, Clone, Default)]
#[cfg_attr(not(feature = "exchange"), allow(dead_code))]
pub(crate) struct Guard {
    /// The paths that some document must have, because documents match for lacking them.
    pub required: Vec<String>,
    key_tests: Vec<KeyTest>,
}

/// One test of `id` or `sort`, as a condition of its own.
#[derive(Debug, Clone)]
#[cfg_attr(not(feature = "exchange"), allow(dead_code))]
struct KeyTest {
    field: &'static str,
    condition: Expression,
}

/// Whether it finds the documents of a write. Only a deletion says so, but every such write asks for keys in any order.
pub(super) fn is_write(request: &QueryRequest) -> bool {
    request.deletes || (request.any_order && is_lenient(request))
}

impl Selection {
    /// Guards a deletion unless `strict` is false, and an update if it is true.
    pub(super) fn guard_write(&mut self, search: &Search, is_sorted: bool, partition: Option<&str>) {
        let request = &search.request;
        let is_guarded = is_write(request) && request.strict.unwrap_or(request.deletes);
        let Some(filter) = search.filter.as_ref().filter(|_| is_guarded) else { return };
        let mut guard = Guard::default();
        // Earlier pages may have deleted the documents that had a field.
        if request.strict == Some(true) && request.page_token.is_none() {
            guard.required = filter.paths_passed_by_null();
        }
        for field in KEY_FIELDS {
            // Within one partition, a test of `id` can only be meant for the items' own. If the filter has named the
            // partition, no match stores another string there.
            if is_sorted && is_lenient(request) && (field == "sort" || partition.is_none()) {
                let tests = filter.tests_of(field).into_iter();
                guard.key_tests.extend(tests.map(|condition| KeyTest { field, condition }));
            }
        }
        if !guard.key_tests.is_empty() {
            let branches = self.branches.iter_mut().map(|branch| &mut branch.select);
            for select in branches.chain([&mut self.select]) {
                select.fields = KEY_FIELDS.map(str::to_owned).into();
            }
        }
        self.guard = Some(guard);
    }
}

#[cfg_attr(not(feature = "exchange"), allow(dead_code))]
impl Guard {
    /// Refuses a page in which a copy matches by its old key. Otherwise removes the fields that were read to tell.
    pub fn check_keys(&self, page: &mut [wire::Document]) -> Result<(), Invalid> {
        for test in &self.key_tests {
            if let Some(copy) = test.copy_in(page) {
                let (id, sort, field) = (&copy.id, copy.sort.as_deref().unwrap_or_default(), test.field);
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

#[cfg_attr(not(feature = "exchange"), allow(dead_code))]
impl KeyTest {
    /// An old key cannot be told from a field of the item's own, and a wrong refusal does less harm than a wrong deletion.
    fn copy_in<'a>(&self, page: &'a [wire::Document]) -> Option<&'a wire::Document> {
        page.iter().find(|&item| {
            let source = Source::from(item);
            // An item's own id often is its sort key. So is that of a copy with swapped keys, but its `sort` shows it.
            let is_own = stored(item, "id") == item.sort
                && (stored(item, "sort").is_none() || stored(item, "sort") == item.sort);
            stored(item, self.field).is_some()
                && !is_own
                && self.condition.matches_stored(source)
                && !self.condition.matches_stored(Source { flags: ADDS_KEY, ..source })
        })
    }
}

/// A read adds only strings.
#[cfg_attr(not(feature = "exchange"), allow(dead_code))]
fn stored(item: &wire::Document, field: &str) -> Option<String> {
    let Found::Value(json) = path::find(&item.body, field) else { return None };
    let Value::Text(text) = Value::from_json(json)? else { return None };
    Some(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_told_from_an_item_with_fields_of_its_own() {
        // The bodies of a page's items, which all have the key `acme/2a`.
        for (filter, bodies, is_refused) in [
            (r#"sort LIKE "1%""#, r#"{"id":"acme","sort":"1a"}"#, true),
            (r#"sort NOT LIKE "2%""#, r#"{"id":"acme","sort":"1a"}"#, true),
            (r#"id = "other""#, r#"{"id":"other","sort":"2a"}"#, true),
            (r#"sort IN ("1a") OR n = 1"#, r#"{"sort":"1a"} {}"#, true),
            (r#"sort > "1""#, r#"{"id":"acme","sort":"1a"}"#, false),
            (r#"sort = "3a" OR n = 1"#, r#"{"id":"acme","sort":"1a"}"#, false),
            (r#"sort = "1a""#, r#"{"sort":"1a"}"#, true),
            (r#"id = "other""#, r#"{"id":"other"}"#, true),
            (r#"id = "2a""#, r#"{"id":"2a","sort":"acme"}"#, true),
            (r#"id = "2a""#, r#"{"id":"2a"}"#, false),
            (r#"id = "2a""#, r#"{"id":"2a","sort":"2a"}"#, false),
            ("sort = 1", r#"{"id":"acme","sort":1}"#, false),
        ] {
            let item = |body: &'static str| {
                let added = |name: &str, flag: u32| if body.contains(name) { 0 } else { flag };
                wire::Document {
                    id: "acme".to_owned(),
                    sort: Some("2a".to_owned()),
                    flags: added("id", DOCUMENT_ADD_ID) | added("sort", DOCUMENT_ADD_SORT),
                    body: body.into(),
                    ..Default::default()
                }
            };
            let mut page: Vec<_> = bodies.split(' ').map(item).collect();
            let (parsed, mut guard) = (Expression::parse(filter).unwrap(), Guard::default());
            for field in KEY_FIELDS {
                let tests = parsed.tests_of(field).into_iter();
                guard.key_tests.extend(tests.map(|condition| KeyTest { field, condition }));
            }
            assert_eq!(guard.check_keys(&mut page).is_err(), is_refused, "{filter} on {bodies}");
            assert!(is_refused || page.iter().all(|item| item.body == "{}" && item.flags == 0), "{page:?}");
        }
    }
}
