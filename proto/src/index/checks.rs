//! Finds the paths of a query that do not mean what they appear to, in the documents that the query reads anyway.
//!
//! Nodes fill in a [`PathCheck`] for each plain path, and the reader merges them and decides. A path with a leading
//! dot is never questioned.

use super::path::mistakes::{self, Meant};
use super::path::{self, Found, Lookup};
use super::{Invalid, arrays};
use crate::time::Time;
use crate::wire::{FieldKind, PathCheck, PathUse};

/// A request searches this many documents for a name like one that they lack, so a sparse field costs little.
const SEARCHED_MAX: u32 = 16;
const TIME_BYTES_MAX: usize = 64;

impl PathCheck {
    /// For a path as the request has it in `member`. `None` if it cannot be a mistake.
    pub(crate) fn of(path: &str, member: &str, used: PathUse) -> Option<Self> {
        // A key need not be among the stored members.
        let is_key = matches!(path, "id" | "sort") && used != PathUse::Elements;
        (!is_key && !path::is_extended(path)).then(|| Self {
            path: path.to_owned(),
            member: member.to_owned(),
            used: used.into(),
            ..Self::default()
        })
    }

    /// False in `select` and `groupBy`.
    pub(crate) fn is_in_query(&self) -> bool {
        matches!(self.member.as_str(), "filter" | "orderBy")
    }

    /// Whether further documents can change the verdict.
    pub(super) fn is_open(&self) -> bool {
        !self.is_certain && (!self.is_present || path::has_subscript(&self.path))
    }

    /// Lets it search one more document if it belongs to a write, which must not change a match that shows the mistake.
    pub(super) fn extend_search(&mut self) {
        self.searched = self.searched.saturating_sub(u32::from(self.excludes_value));
    }

    /// Notes what a document has `found` at the path. `tested` has all paths of the filter.
    pub(super) fn observe(&mut self, document: &Lookup<'_, '_>, found: Found<'_>, tested: &[&str]) {
        let path = self.path.as_str();
        if self.excludes_value && !self.has_null && found == Found::Nothing {
            self.has_null = is_null(document, path);
        }
        if let Found::Value(json) = found {
            let kind = match json.chars().next() {
                Some('"') => Some(FieldKind::String),
                Some('t' | 'f') => Some(FieldKind::Boolean),
                Some('-' | '0'..='9') => Some(FieldKind::Number),
                _ => None,
            };
            self.kind = self.kind.or(kind.map(Into::into));
            if self.used() == PathUse::OneValue
                && kind == Some(FieldKind::String)
                && json.len() <= TIME_BYTES_MAX
            {
                let text = json.trim_matches('"');
                self.time = Time::parse(text).map(|_| text.to_owned()).unwrap_or_default();
            }
            // `addr = "Rome" OR addr.city = "Rome"` allows for both shapes.
            let is_entered =
                || tested.iter().any(|own| own.strip_prefix(path).is_some_and(|rest| rest.starts_with('.')));
            let elements = json.strip_prefix('[');
            match (self.used(), elements) {
                (PathUse::OneValue, Some(rest)) if rest.trim_start().starts_with(']') => {}
                (PathUse::OneValue, Some(_)) => self.advice = arrays::explain(path),
                (PathUse::OneValue, None) if json.starts_with('{') && !is_entered() => {
                    if self.advice.is_empty() {
                        self.advice = mistakes::explain_object(document, path).unwrap_or_default();
                    }
                }
                (PathUse::Elements, None) => self.advice = arrays::explain_single(path),
                _ => self.is_present = true,
            }
        } else if let Some(advice) = path::misread(document, path).and_then(|hint| hint.words()) {
            (self.advice, self.is_certain) = (advice, true);
        } else if !self.is_present && self.advice.is_empty() {
            let in_sum = || (self.used() == PathUse::Sum).then(|| mistakes::in_sum(document, path)).flatten();
            let may_search = self.searched < SEARCHED_MAX;
            let similar =
                || may_search.then(|| mistakes::similar(document, path, self.is_qualified)).flatten();
            let meant = mistakes::suspect(document, path, found);
            let meant = match meant {
                // `addr/city` is no division if the document has that field.
                None | Some(Meant::Expression) => similar().or(meant).or_else(in_sum),
                Some(_) => meant,
            };
            self.searched += u32::from(may_search);
            match meant {
                // `author.name = "a" OR .author[].name:"a"` allows for both shapes.
                Some(Meant::Path(meant)) if self.member == "filter" && tested.contains(&meant.as_str()) => {
                    self.is_present = true;
                }
                Some(meant) => {
                    self.is_expression =
                        meant == Meant::Expression && !self.is_in_query() && mistakes::has_marks(path);
                    self.advice = meant.explain(path);
                }
                None => {}
            }
        }
    }

    /// Whether it is a mistake, unless it is uncertain and another document has the path.
    pub(crate) fn is_suspect(&self) -> bool {
        self.is_certain || (!self.is_present && !self.advice.is_empty())
    }

    /// The filter for documents that have the path in the way that it is used.
    pub(crate) fn presence(&self) -> String {
        let path = serde_json::Value::from(self.path.as_str());
        match self.used() {
            PathUse::AnyValue | PathUse::Sum => format!("{path} != null"),
            PathUse::OneValue => format!("{path} != null AND {path} IS NOT ARRAY AND {path} IS NOT OBJECT"),
            PathUse::Elements => format!("{path} IS ARRAY"),
        }
    }

    pub(crate) fn invalid(&self) -> Invalid {
        Invalid::new(&self.member, &self.advice)
    }

    /// Adds the checks of one reply to those of the others. An older node sends none.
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
                (own.kind, own.time) = (other.kind, other.time);
            }
            if !own.is_certain && (other.is_certain || own.advice.is_empty()) {
                (own.advice, own.is_certain) = (other.advice, other.is_certain);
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
