//! What the nodes have found out about a field path of a query. The query planner explains these checks.

use crate::data::field_path;
use crate::rest::invalid::Invalid;
use crate::wire::{PathCheck, PathUse};

impl PathCheck {
    /// For a path as the request has it in `member`. `None` if it cannot be a mistake.
    pub fn of(path: &str, member: &str, used: PathUse) -> Option<Self> {
        // A key need not be among the stored members.
        let is_key = matches!(path, "id" | "sort") && used != PathUse::Elements;
        if is_key || field_path::is_extended(path) {
            return None;
        }
        Some(Self { path: path.to_owned(), member: member.to_owned(), used: used.into(), ..Self::default() })
    }

    /// Whether the path is in `filter` or `orderBy`, and not in the `select` or `groupBy` of an aggregate.
    pub fn is_in_query(&self) -> bool {
        matches!(self.member.as_str(), "filter" | "orderBy")
    }

    /// Lets it search one more document if it belongs to a write, which must not change a match that shows the mistake.
    pub fn extend_search(&mut self) {
        self.searched = self.searched.saturating_sub(u32::from(self.excludes_value));
    }

    /// Whether the documents so far show a mistake. One that is not certain can still be cleared by another document.
    pub fn is_suspect(&self) -> bool {
        self.is_certain || (!self.is_present && !self.advice.is_empty())
    }

    /// Whether a document has shown that the path is right. A null shows that only for its name.
    pub fn is_known(&self) -> bool {
        self.is_present || (self.has_null && !self.is_misshapen)
    }

    /// The filter for documents that have the path in the way that it is used.
    pub fn presence(&self) -> String {
        let path = serde_json::Value::from(self.path.as_str());
        match self.used() {
            // No filter asks whether any element has a field. This one matches nothing, so the check sees every document.
            _ if field_path::has_each(&self.path) => format!("{path} IS NUMBER"),
            PathUse::AnyValue | PathUse::Sum => format!("{path} != null"),
            PathUse::OneValue => format!("{path} != null AND {path} IS NOT ARRAY AND {path} IS NOT OBJECT"),
            PathUse::Elements => format!("{path} IS ARRAY"),
        }
    }

    pub fn invalid(&self) -> Invalid {
        Invalid::new(&self.member, &self.advice)
    }

    /// Adds the checks of one reply to those of the others.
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
