//! Finds the field paths of a query that are probably mistakes, from the documents that the query reads anyway.
//!
//! Documents have no schema, so a wrong path is no error: the field counts as null, and the query silently finds
//! nothing. For the document `{"createdAt": 1, "tags": ["a"], "items": [{"qty": 2}]}`:
//!
//! | The query has | The mistake | It is |
//! |---|---|---|
//! | `created_at > 0` | The name is spelled differently | suspected |
//! | `tags = "a"` | An array is compared with a single value | suspected |
//! | `items[0].qty = 2` | A path with a subscript needs a leading dot | certain |
//!
//! A suspicion ends as soon as any document has a value that suits the path's use, because documents may differ. A
//! certain mistake stays one, but a read gets only a warning for it if other documents have the literal name.
//!
//! The planner makes a [`PathCheck`] for each path. Each node updates its copy with [`PathCheck::observe`], and sends it
//! back. `exchange/reader/select/paths.rs` decides on the merged copies. A path with a leading dot is taken as it is meant.

use crate::query::path::mistakes::{self, Meant};
use crate::query::path::{self, Found, Lookup};
use crate::query::{Invalid, arrays};
use crate::time::Time;
use crate::wire::{FieldKind, PathCheck, PathUse};

/// A request searches this many documents for a name like one that they lack, so a sparse field costs little.
const SEARCHED_MAX: u32 = 16;
/// A longer string is not tried as a time.
const TIME_BYTES_MAX: usize = 64;

impl PathCheck {
    /// For a path as the request has it in `member`. `None` if it cannot be a mistake.
    pub(crate) fn of(path: &str, member: &str, used: PathUse) -> Option<Self> {
        // A key need not be among the stored members.
        let is_key = matches!(path, "id" | "sort") && used != PathUse::Elements;
        if is_key || path::is_extended(path) {
            return None;
        }
        Some(Self { path: path.to_owned(), member: member.to_owned(), used: used.into(), ..Self::default() })
    }

    /// Whether the path is in `filter` or `orderBy`, and not in the `select` or `groupBy` of an aggregate.
    pub(crate) fn is_in_query(&self) -> bool {
        matches!(self.member.as_str(), "filter" | "orderBy")
    }

    /// Whether further documents can change the verdict.
    pub(crate) fn is_open(&self) -> bool {
        !self.is_certain && (!self.is_present || path::has_subscript(&self.path))
    }

    /// Lets it search one more document if it belongs to a write, which must not change a match that shows the mistake.
    pub(crate) fn extend_search(&mut self) {
        self.searched = self.searched.saturating_sub(u32::from(self.excludes_value));
    }

    /// Notes what a document has `found` at the path. `tested` has all paths of the filter.
    pub(crate) fn observe<'a>(&mut self, document: &Lookup<'a, '_>, found: Found<'a>, tested: &[&str]) {
        debug_assert!(self.is_open(), "the check of {:?} has its verdict already", self.path);
        if self.excludes_value && !self.has_null && found == Found::Nothing {
            self.has_null = is_null(document, &self.path);
        }
        if path::has_each(&self.path) {
            // What was found is the array, and not what the rest of the path names in its elements.
            let mut has_value = false;
            document.elements(&self.path, found, |json| {
                has_value |= json != "null";
                !has_value
            });
            self.is_present |= has_value;
        } else if let Found::Value(json) = found {
            self.observe_type(json);
            self.observe_shape(document, json, tested);
        } else if let Some(advice) = path::misread(document, &self.path).and_then(|hint| hint.words()) {
            self.advice = advice;
            self.is_certain = true;
        } else if !self.is_present && self.advice.is_empty() {
            self.observe_absence(document, found, tested);
        }
    }

    /// Records the first type that is found and how a time is written, for the checks of the filter's comparisons.
    fn observe_type(&mut self, json: &str) {
        let kind = match json.chars().next() {
            Some('"') => FieldKind::String,
            Some('t' | 'f') => FieldKind::Boolean,
            Some('-' | '0'..='9') => FieldKind::Number,
            _ => return,
        };
        if self.kind.is_none() {
            self.kind = Some(kind.into());
        }
        if self.used() == PathUse::OneValue && kind == FieldKind::String && json.len() <= TIME_BYTES_MAX {
            let text = json.trim_matches('"');
            self.time = Time::parse(text).map(|_| text.to_owned()).unwrap_or_default();
        }
    }

    /// Records whether the value suits the path's use, or else what to write for an array, an object or a single value.
    fn observe_shape(&mut self, document: &Lookup<'_, '_>, json: &str, tested: &[&str]) {
        let path = self.path.as_str();
        // `addr = "Rome" OR addr.city = "Rome"` allows for both shapes.
        let tests_member =
            || tested.iter().any(|own| own.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')));
        let elements = json.strip_prefix('[');
        match (self.used(), elements) {
            // An empty array is no evidence either way.
            (PathUse::OneValue, Some(rest)) if rest.trim_start().starts_with(']') => {}
            (PathUse::OneValue, Some(_)) => (self.advice, self.is_misshapen) = (arrays::explain(path), true),
            (PathUse::OneValue, None) if json.starts_with('{') && !tests_member() => {
                if !self.is_misshapen
                    && let Some(advice) = mistakes::explain_object(document, path)
                {
                    (self.advice, self.is_misshapen) = (advice, true);
                }
            }
            (PathUse::Elements, None) => {
                (self.advice, self.is_misshapen) = (arrays::explain_single(path), true)
            }
            _ => self.is_present = true,
        }
    }

    /// Records what to write instead, if a document that has no value at the path suggests something.
    fn observe_absence(&mut self, document: &Lookup<'_, '_>, found: Found<'_>, tested: &[&str]) {
        let Some(meant) = self.guess_meaning(document, found) else { return };
        // `author.name = "a" OR .author[].name:"a"` allows for both shapes.
        let is_also_tested = matches!(&meant, Meant::Path(other) if tested.contains(&other.as_str()));
        if is_also_tested && self.member == "filter" {
            self.is_present = true;
            return;
        }
        self.is_expression =
            meant == Meant::Expression && !self.is_in_query() && mistakes::has_marks(&self.path);
        self.is_misshapen =
            found == Found::NoObject && mistakes::through_array(document, &self.path).is_some();
        self.advice = meant.explain(&self.path);
    }

    /// What the path was probably meant as. The document counts towards [`SEARCHED_MAX`].
    fn guess_meaning(&mut self, document: &Lookup<'_, '_>, found: Found<'_>) -> Option<Meant> {
        let may_search = self.searched < SEARCHED_MAX;
        self.searched += u32::from(may_search);
        let path = self.path.as_str();
        let meant = mistakes::suspect(document, path, found);
        if !matches!(meant, None | Some(Meant::Expression)) {
            return meant;
        }
        // A similar name comes before an expression: `addr/city` is no division if the document has that field.
        if may_search && let Some(similar) = mistakes::similar(document, path, self.is_qualified) {
            return Some(similar);
        }
        if may_search && self.finds_typos && meant.is_none() {
            return mistakes::mistyped(document, path);
        }
        if meant.is_none() && self.used() == PathUse::Sum {
            return mistakes::in_sum(document, path);
        }
        meant
    }

    /// Whether the documents so far show a mistake. One that is not certain can still be cleared by another document.
    pub(crate) fn is_suspect(&self) -> bool {
        self.is_certain || (!self.is_present && !self.advice.is_empty())
    }

    /// Whether a document has shown that the path is right. A null shows that only for its name.
    pub(crate) fn is_known(&self) -> bool {
        self.is_present || (self.has_null && !self.is_misshapen)
    }

    /// The filter for documents that have the path in the way that it is used.
    pub(crate) fn presence(&self) -> String {
        let path = serde_json::Value::from(self.path.as_str());
        match self.used() {
            // No filter asks whether any element has a field. This one matches nothing, so the check sees every document.
            _ if path::has_each(&self.path) => format!("{path} IS NUMBER"),
            PathUse::AnyValue | PathUse::Sum => format!("{path} != null"),
            PathUse::OneValue => format!("{path} != null AND {path} IS NOT ARRAY AND {path} IS NOT OBJECT"),
            PathUse::Elements => format!("{path} IS ARRAY"),
        }
    }

    pub(crate) fn invalid(&self) -> Invalid {
        Invalid::new(&self.member, &self.advice)
    }

    /// Adds the checks of one reply to those of the others.
    #[doc(hidden)]
    pub fn merge(all: &mut Vec<Self>, reply: Vec<Self>) {
        if all.is_empty() {
            *all = reply;
            return;
        }
        for (own, other) in all.iter_mut().zip(reply) {
            own.is_present |= other.is_present;
            own.has_null |= other.has_null;
            if own.kind.is_none() {
                own.kind = other.kind;
                own.time = other.time;
            }
            // The first advice stays, unless later advice has better evidence.
            let is_better = other.is_certain || (other.is_misshapen && !own.is_misshapen);
            if !own.is_certain && (is_better || own.advice.is_empty()) {
                own.is_misshapen = other.is_misshapen;
                own.advice = other.advice;
                own.is_certain = other.is_certain;
                own.is_expression = other.is_expression;
            }
        }
    }
}

/// Whether the document has the member at `path`, with the value null.
fn is_null(document: &Lookup<'_, '_>, path: &str) -> bool {
    // Most documents need no second pass then.
    if memchr::memmem::find(document.body(), b"null").is_none() {
        return false;
    }
    let steps = path::steps(path);
    document.reach(path, &steps).is_some_and(|reached| reached.taken == steps.len() && reached.json == "null")
}
