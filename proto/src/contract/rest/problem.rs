//! The extensible forms of [`ProblemType`] and [`Problem`], which are public and exhaustive and so cannot grow.

use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

use crate::document::DocumentError;
use crate::error::{Problem, ProblemType};
use crate::http_api::{IndexDefinition, TtlError};
use crate::limits::DOCUMENT_BYTES_MAX;
use crate::place::join;

/// Any problem type of the REST API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ProblemKind {
    urn: &'static str,
    status: u16,
    title: &'static str,
}

macro_rules! added {
    ($($constant:ident = $name:literal, $status:literal, $title:literal;)*) => {
        impl ProblemKind {
            $(pub const $constant: Self = Self { urn: concat!("urn:borough:problem:", $name), status: $status, title: $title };)*

            /// Every kind, including those of [`ProblemType`].
            pub fn all() -> impl Iterator<Item = Self> {
                ProblemType::ALL.iter().copied().map(Self::from).chain([$(Self::$constant),*])
            }
        }
    };
}

added! {
    NO_INDEX = "no-index", 400, "No index serves the query";
    QUERY_TOO_COSTLY = "query-too-costly", 400, "The query reads too much";
    WRITE_TOO_COSTLY = "write-too-costly", 400, "The write needs too much work";
    TOO_MANY_SHARDS = "too-many-shards", 400, "The watch covers too many shards";
    CHANGES_NOT_RECORDED = "changes-not-recorded", 409, "Changes are not recorded";
    UNIQUE_VIOLATION = "unique-violation", 409, "The value is taken";
    MISSING_REFERENCE = "missing-reference", 409, "The target of a reference is missing";
    STILL_REFERENCED = "still-referenced", 409, "Other documents refer to the document";
    CASCADE_TOO_LARGE = "cascade-too-large", 409, "The deletion would change too many documents";
    OUT_OF_BOUNDS = "out-of-bounds", 409, "The result is out of bounds";
    OUTDATED_NODE = "outdated-node", 409, "A node must be upgraded first";
    POSITION_EXPIRED = "position-expired", 410, "The position has expired";
    LEASE_EXPIRED = "lease-expired", 410, "The lease has ended";
    INDEX_VALUE = "index-value", 422, "The value cannot be indexed";
    NOT_A_NUMBER = "not-a-number", 422, "The field is not a number";
    NOT_AN_ARRAY = "not-an-array", 422, "The field is not an array";
    RULE_VIOLATION = "rule-violation", 422, "The document fails a rule";
    CHANGES_FULL = "changes-full", 503, "A subscription is full";
    INDEX_BUILDING = "index-building", 503, "The index is not ready";
    RESTORING = "restoring", 503, "The collection is being restored";
    CONTENDED = "contended", 503, "A document is busy";
    COLLECTION_QUOTA_EXCEEDED = "collection-quota-exceeded", 507, "The collection is full";
    PARTITION_QUOTA_EXCEEDED = "partition-quota-exceeded", 507, "The partition is full";
}

impl ProblemKind {
    /// The kind of `problem`, if this version knows it.
    pub fn of(problem: &Problem) -> Option<Self> {
        Self::all().find(|kind| kind.urn == problem.kind)
    }

    /// The value of `type`.
    pub fn urn(self) -> &'static str {
        self.urn
    }

    pub fn status(self) -> u16 {
        self.status
    }
}

impl From<ProblemType> for ProblemKind {
    fn from(kind: ProblemType) -> Self {
        Self { urn: kind.urn(), status: kind.status(), title: kind.title() }
    }
}

/// A problem document with all of its members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FullProblem {
    #[serde(flatten)]
    pub base: Box<Problem>,
    /// The name of the index involved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<String>,
    /// The name of the rule that the document fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// For an expired position: the time from which changes are available, in RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest: Option<String>,
    /// When a router got no answer from the cluster: whether a node's expired certificate is the cause.
    #[serde(rename = "certificateExpired", default, skip_serializing_if = "Option::is_none")]
    pub certificate_expired: Option<bool>,
    /// For `no-index`: the query does not look mistaken, and `:query` or `:aggregate` would serve it with `scan`.
    #[serde(rename = "canScan", default, skip_serializing_if = "std::ops::Not::not")]
    pub can_scan: bool,
    /// Beside `can_scan`: the index that would serve the request, if one would.
    #[serde(rename = "suggestedIndex", default, skip_serializing_if = "Option::is_none")]
    pub suggested_index: Option<Box<IndexDefinition>>,
    /// No index can serve the filter of a URL, but `:query` can scan for it.
    #[doc(hidden)]
    #[serde(rename = "needsQuery", default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_query: bool,
    #[serde(skip)]
    pub(crate) mention: Option<Box<Mention>>,
}

/// The start of a detail that names collections which the request did not name. The caller may not know of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Mention {
    collections: Vec<String>,
    text: String,
    /// Replaces `text` for a caller who has no access to one of the collections.
    instead: String,
    citation: Option<Citation>,
}

/// A later clause that names a document. It is only for a caller who may read `id` in all the `collections`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Citation {
    collections: Vec<String>,
    id: String,
    text: String,
}

impl FullProblem {
    /// A problem with the outcome not-applied.
    pub fn new(kind: impl Into<ProblemKind>, detail: impl Into<String>) -> Self {
        let ProblemKind { urn, status, title } = kind.into();
        let rest = Problem::new(ProblemType::Internal, detail);
        Problem { kind: urn.to_owned(), status, title: title.to_owned(), ..rest }.into()
    }

    /// Names the member of the request that is at fault.
    #[must_use]
    pub fn at(mut self, field: &str) -> Self {
        self.field = Some(field.to_owned());
        self
    }

    /// Names the limit that was passed.
    #[must_use]
    pub fn over(mut self, limit: usize) -> Self {
        self.limit = u64::try_from(limit).ok();
        self
    }

    /// Makes the field relative to `outer`. Without a field, `outer` is at fault as a whole.
    #[must_use]
    pub fn within(mut self, outer: &str) -> Self {
        self.field = Some(join(outer, &self.field.take().unwrap_or_default()));
        self
    }

    /// Adds a clause to the detail.
    #[must_use]
    pub fn and(mut self, more: &str) -> Self {
        self.detail = format!("{}; {more}", self.detail);
        self
    }

    /// Notes that the detail names these collections, which the caller may not know of. `instead` names none.
    #[doc(hidden)]
    #[must_use]
    pub fn naming(mut self, collections: &[&str], instead: impl Into<String>) -> Self {
        let collections = collections.iter().map(|&name| name.to_owned()).collect();
        let citation = self.mention.take().and_then(|mention| mention.citation);
        self.mention = Some(Box::new(Mention {
            collections,
            text: self.detail.clone(),
            instead: instead.into(),
            citation,
        }));
        self
    }

    /// Adds a clause for callers who may read `id` in these collections.
    pub(crate) fn citing(mut self, collections: &[&str], id: &str, clause: &str) -> Self {
        let (collections, text) =
            (collections.iter().map(|&name| name.to_owned()).collect(), format!("; {clause}"));
        self.detail.push_str(&text);
        self.mention.get_or_insert_default().citation =
            Some(Citation { collections, id: id.to_owned(), text });
        self
    }

    /// Rewords a detail that is [naming](Self::naming) a collection which the caller does not know.
    /// Removes the key of a document unless the caller `reads` its collection and id.
    #[doc(hidden)]
    pub fn conceal(&mut self, knows: impl Fn(&str) -> bool, reads: impl Fn(&str, &str) -> bool) {
        let Some(mention) = self.mention.take() else { return };
        if let Some(Citation { collections, id, text }) = &mention.citation
            && !collections.iter().all(|name| reads(name, id))
            && let Some((before, after)) = self.detail.rsplit_once(text)
        {
            self.detail = format!("{before}{after}");
        }
        if !mention.collections.iter().all(|name| knows(name)) {
            let added = self.detail.strip_prefix(&mention.text).unwrap_or_default();
            self.detail = format!("{}{added}", mention.instead);
        }
    }

    /// Locates the problem inside one operation of a transaction.
    #[must_use]
    pub fn within_op(mut self, position: usize) -> Self {
        let place = format!("ops[{position}]");
        self.op = u32::try_from(position).ok();
        self.within(&place).and(&place)
    }
}

impl From<Problem> for FullProblem {
    fn from(base: Problem) -> Self {
        Self {
            base: Box::new(base),
            index: None,
            rule: None,
            oldest: None,
            certificate_expired: None,
            can_scan: false,
            suggested_index: None,
            needs_query: false,
            mention: None,
        }
    }
}

impl From<DocumentError> for FullProblem {
    fn from(error: DocumentError) -> Self {
        let detail = error.to_string();
        match error {
            DocumentError::TooLarge { .. } => {
                Self::new(ProblemType::TooLarge, detail).over(DOCUMENT_BYTES_MAX)
            }
            DocumentError::Malformed { field, limit, .. } => {
                let mut problem = Self::new(ProblemType::MalformedJson, detail);
                problem.field = field;
                problem.limit = limit.and_then(|limit| u64::try_from(limit).ok());
                problem
            }
            DocumentError::NotAnObject { .. } => Self::new(ProblemType::MalformedJson, detail),
            DocumentError::BadKeyField { field, .. } | DocumentError::KeyMismatch { field, .. } => {
                Self::new(ProblemType::BadId, detail).at(field)
            }
        }
    }
}

impl From<TtlError> for FullProblem {
    fn from(error: TtlError) -> Self {
        let mut problem = Self::new(ProblemType::BadParameter, error.to_string());
        problem.limit = error.limit;
        problem
    }
}

impl Deref for FullProblem {
    type Target = Problem;

    fn deref(&self) -> &Problem {
        &self.base
    }
}

impl DerefMut for FullProblem {
    fn deref_mut(&mut self) -> &mut Problem {
        &mut self.base
    }
}
