//! Finds the paths of a query that do not mean what they appear to, in the documents that the query reads anyway.
//!
//! Nodes fill in a [`PathCheck`] for each doubtful path, and the reader merges them and decides. A path with a leading
//! dot is never questioned.

use super::path::mistakes::{self, Meant};
use super::path::{self, Found, Lookup};
use super::{Invalid, arrays};
use crate::wire::{FieldKind, PathCheck, PathUse};

impl PathCheck {
    /// For a path as the request has it in `member`. `None` if it cannot be a mistake.
    pub(crate) fn of(path: &str, member: &str, used: PathUse) -> Option<Self> {
        let is_doubtful = matches!(used, PathUse::OneValue | PathUse::Elements)
            || path.contains('.')
            || mistakes::is_unusual(path);
        (is_doubtful && !path::is_extended(path)).then(|| Self {
            path: path.to_owned(),
            member: member.to_owned(),
            used: used.into(),
            ..Self::default()
        })
    }

    /// Whether further documents can change the verdict.
    pub(super) fn is_open(&self) -> bool {
        !self.is_certain && (!self.is_present || path::has_subscript(&self.path))
    }

    /// Notes what a document has `found` at the path. `tested` has all paths of the filter.
    pub(super) fn observe(&mut self, document: &Lookup<'_, '_>, found: Found<'_>, tested: &[&str]) {
        let path = self.path.as_str();
        if let Found::Value(json) = found {
            let kind = match json.chars().next() {
                Some('"') => Some(FieldKind::String),
                Some('t' | 'f') => Some(FieldKind::Boolean),
                Some('-' | '0'..='9') => Some(FieldKind::Number),
                _ => None,
            };
            self.kind = self.kind.or(kind.map(Into::into));
            let elements = json.strip_prefix('[');
            match (self.used(), elements) {
                (PathUse::OneValue, Some(rest)) if rest.trim_start().starts_with(']') => {}
                (PathUse::OneValue, Some(_)) => self.advice = arrays::explain(path),
                (PathUse::Elements, None) => self.advice = arrays::explain_single(path),
                _ => self.is_present = true,
            }
        } else if let Some(advice) = path::misread(document, path) {
            (self.advice, self.is_certain) = (advice, true);
        } else if !self.is_present && self.advice.is_empty() {
            let in_sum = || (self.used() == PathUse::Sum).then(|| mistakes::in_sum(document, path)).flatten();
            match mistakes::suspect(document, path, found).or_else(in_sum) {
                Some(Meant::Expression)
                    if matches!(self.member.as_str(), "filter" | "orderBy")
                        && mistakes::is_hyphenated(path) => {}
                // `author.name = "a" OR .author[].name:"a"` allows for both shapes.
                Some(Meant::Path(meant)) if self.member == "filter" && tested.contains(&meant.as_str()) => {
                    self.is_present = true;
                }
                Some(meant) => self.advice = meant.explain(path),
                None => {}
            }
        }
    }

    /// Whether the query must be refused, unless it is uncertain and another document has the path.
    pub(crate) fn is_suspect(&self) -> bool {
        self.is_certain || (!self.is_present && !self.advice.is_empty())
    }

    /// The filter for documents that have the path in the way that it is used.
    pub(crate) fn presence(&self) -> String {
        let path = serde_json::Value::from(self.path.as_str());
        match self.used() {
            PathUse::AnyValue | PathUse::Sum => format!("{path} != null"),
            PathUse::OneValue => format!("{path} != null AND {path} IS NOT ARRAY"),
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
            own.kind = own.kind.or(other.kind);
            if !own.is_certain && (other.is_certain || own.advice.is_empty()) {
                (own.advice, own.is_certain) = (other.advice, other.is_certain);
            }
        }
    }
}
