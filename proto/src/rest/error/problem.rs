//! Problem documents (RFC 9457), and the list of their types.

use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

use super::Outcome;
use crate::data::document::DocumentError;
use crate::limits::DOCUMENT_BYTES_MAX;
use crate::rest::http_api::{IndexDefinition, StoppedAt, TtlError};
use crate::rest::place::join;
use crate::rest::suggestion::{Suggestion, Types};

macro_rules! problems {
    ($($variant:ident $(| $constant:ident)? = $name:literal, $status:literal, $title:literal;)*) => {
        /// Every kind of problem the REST API answers.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ProblemType {
            $($variant,)*
        }

        impl ProblemType {
            /// All of them, for documentation and tests.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            $($(
                /// Another spelling of the variant, which programs for release 0.7 use.
                pub const $constant: Self = Self::$variant;
            )?)*

            /// The value of `type`.
            pub fn urn(self) -> &'static str {
                match self { $(Self::$variant => concat!("urn:borough:problem:", $name),)* }
            }

            /// The HTTP status code it goes with.
            pub fn status(self) -> u16 {
                match self { $(Self::$variant => $status,)* }
            }

            pub fn title(self) -> &'static str {
                match self { $(Self::$variant => $title,)* }
            }
        }
    };
}

problems! {
    BadRequest = "bad-request", 400, "Bad request";
    MalformedJson = "malformed-json", 400, "Malformed JSON";
    BadId = "bad-id", 400, "Bad id";
    BadParameter = "bad-parameter", 400, "Bad parameter";
    BadHeader = "bad-header", 400, "Bad header";
    BadPageToken = "bad-page-token", 400, "Bad page token";
    Unauthorized = "unauthorized", 401, "No valid token";
    Forbidden = "forbidden", 403, "The token does not allow this";
    DocumentNotFound = "document-not-found", 404, "No such document";
    CollectionNotFound = "collection-not-found", 404, "No such collection";
    NotFound = "not-found", 404, "No such resource";
    MethodNotAllowed = "method-not-allowed", 405, "Method not allowed";
    AlreadyExists = "already-exists", 409, "The id exists";
    Conflict = "conflict", 409, "Conflict";
    PreconditionFailed = "precondition-failed", 412, "Precondition failed";
    TooLarge = "too-large", 413, "Too large";
    TargetTooLong = "target-too-long", 414, "Request target too long";
    UnsupportedMediaType = "unsupported-media-type", 415, "Unsupported content type";
    IdempotencyKeyReused = "idempotency-key-reused", 422, "Idempotency key reused with another request";
    InvalidMerge = "invalid-merge", 422, "The patch cannot be applied";
    PreconditionRequired = "precondition-required", 428, "The collection requires a precondition";
    HeadTooLarge = "head-too-large", 431, "Request head too large";
    TooManyRequests = "too-many-requests", 429, "Rate limit exceeded";
    Internal = "internal", 500, "Internal error";
    Unavailable = "unavailable", 503, "No leader within the deadline";
    Overloaded = "overloaded", 503, "Refused for load";
    DeadlineExceeded = "deadline-exceeded", 504, "Deadline exceeded";
    NoIndex | NO_INDEX = "no-index", 400, "No index serves the query";
    QueryTooCostly | QUERY_TOO_COSTLY = "query-too-costly", 400, "The query reads too much";
    WriteTooCostly | WRITE_TOO_COSTLY = "write-too-costly", 400, "The write needs too much work";
    TooManyShards | TOO_MANY_SHARDS = "too-many-shards", 400, "The watch covers too many shards";
    ChangesNotRecorded | CHANGES_NOT_RECORDED = "changes-not-recorded", 409, "Changes are not recorded";
    UniqueViolation | UNIQUE_VIOLATION = "unique-violation", 409, "The value is taken";
    MissingReference | MISSING_REFERENCE = "missing-reference", 409, "The target of a reference is missing";
    StillReferenced | STILL_REFERENCED = "still-referenced", 409, "Other documents refer to the document";
    CascadeTooLarge | CASCADE_TOO_LARGE = "cascade-too-large", 409, "The deletion would change too many documents";
    OutOfBounds | OUT_OF_BOUNDS = "out-of-bounds", 409, "The result is out of bounds";
    OutdatedNode | OUTDATED_NODE = "outdated-node", 409, "A node must be upgraded first";
    PositionExpired | POSITION_EXPIRED = "position-expired", 410, "The position has expired";
    LeaseExpired | LEASE_EXPIRED = "lease-expired", 410, "The lease has ended";
    IndexValue | INDEX_VALUE = "index-value", 422, "The value cannot be indexed";
    NotANumber | NOT_A_NUMBER = "not-a-number", 422, "The field is not a number";
    NotAnArray | NOT_AN_ARRAY = "not-an-array", 422, "The field is not an array";
    RuleViolation | RULE_VIOLATION = "rule-violation", 422, "The document fails a rule";
    ChangesFull | CHANGES_FULL = "changes-full", 503, "A subscription is full";
    IndexBuilding | INDEX_BUILDING = "index-building", 503, "The index is not ready";
    Restoring | RESTORING = "restoring", 503, "The collection is being restored";
    Contended | CONTENDED = "contended", 503, "A document is busy";
    CollectionQuotaExceeded | COLLECTION_QUOTA_EXCEEDED = "collection-quota-exceeded", 507, "The collection is full";
    PartitionQuotaExceeded | PARTITION_QUOTA_EXCEEDED = "partition-quota-exceeded", 507, "The partition is full";
}

impl ProblemType {
    /// The type of `problem`, if this build knows it.
    pub fn of(problem: &Problem) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.urn() == problem.kind)
    }
}

/// A problem document. Its [members](ProblemMembers) are boxed, so that a `Result` with this error stays small.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Problem(Box<ProblemMembers>);

/// `application/problem+json` (RFC 9457) with Borough's `outcome`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Problem))]
#[serde(rename_all = "camelCase")]
pub struct ProblemMembers {
    /// A URN that identifies the kind of problem.
    #[cfg_attr(feature = "openapi", schema(schema_with = crate::rest::openapi::problem_types))]
    #[serde(rename = "type")]
    pub kind: String,
    pub title: String,
    /// The HTTP status code.
    pub status: u16,
    pub detail: String,
    #[cfg_attr(feature = "openapi", schema(inline))]
    pub outcome: Outcome,
    /// The field, header or parameter that caused the error, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub field: Option<String>,
    /// The limit that was exceeded, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = u64, required = false))]
    pub limit: Option<u64>,
    /// `:transact`: position of the operation that failed, from 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = u32, required = false))]
    pub op: Option<u32>,
    /// The name of the index involved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub index: Option<String>,
    /// The name of the rule that the document fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub rule: Option<String>,
    /// For an expired position: the time from which changes are available, in RFC 3339.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub oldest: Option<String>,
    /// When a router got no answer from the cluster: whether a node's expired certificate is the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = bool, required = false))]
    pub certificate_expired: Option<bool>,
    /// For `no-index`: the query does not look mistaken, and `:query` or `:aggregate` would serve it with `scan`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_scan: bool,
    /// The index that would serve the request, if one would.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = IndexDefinition, required = false))]
    pub suggested_index: Option<IndexDefinition>,
    /// A free name for that index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub suggested_name: Option<String>,
    /// The collection of that index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub collection: Option<String>,
    /// What to know before creating that index, or why none is possible.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = String, required = false))]
    pub caveat: Option<String>,
    /// No index can serve the filter of a URL, but `:query` can scan for it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_query: bool,
    /// `:updateMany` and `:deleteMany`: the document that was refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = StoppedAt, required = false))]
    pub stopped_at: Option<StoppedAt>,
    #[serde(skip)]
    mention: Option<Mention>,
    #[serde(skip)]
    suggestion: Option<Box<Suggestion>>,
}

/// The start of a detail that names collections which the request did not name. The caller may not know of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Mention {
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

impl Problem {
    /// A problem with the outcome not-applied.
    pub fn new(kind: ProblemType, detail: impl Into<String>) -> Self {
        Self(Box::new(ProblemMembers {
            kind: kind.urn().to_owned(),
            title: kind.title().to_owned(),
            status: kind.status(),
            detail: detail.into(),
            outcome: Outcome::NotApplied,
            field: None,
            limit: None,
            op: None,
            index: None,
            rule: None,
            oldest: None,
            certificate_expired: None,
            can_scan: false,
            suggested_index: None,
            suggested_name: None,
            collection: None,
            caveat: None,
            needs_query: false,
            stopped_at: None,
            mention: None,
            suggestion: None,
        }))
    }

    /// The type, if this build knows it.
    pub fn problem_type(&self) -> Option<ProblemType> {
        ProblemType::of(self)
    }

    #[must_use]
    pub fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.outcome = outcome;
        self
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

    /// Notes the index that the detail describes.
    #[doc(hidden)]
    #[must_use]
    pub fn suggesting(mut self, suggestion: Option<Suggestion>) -> Self {
        let Some(suggestion) = suggestion else { return self };
        (self.suggested_index, self.suggested_name) = suggestion.definition();
        self.collection = self.suggested_name.as_ref().map(|_| suggestion.collection.clone());
        self.caveat = suggestion.caveat();
        self.can_scan &= !matches!(suggestion.types, Types::Mistaken(_));
        self.suggestion = Some(Box::new(suggestion));
        self
    }

    #[doc(hidden)]
    pub fn suggestion(&self) -> Option<&Suggestion> {
        self.suggestion.as_deref()
    }

    /// Adds a clause to the detail.
    #[must_use]
    pub fn and(mut self, more: &str) -> Self {
        self.detail = format!("{}; {more}", self.detail);
        self
    }

    /// Notes that the detail names these collections, which the caller may not know of. `instead` names none.
    #[must_use]
    pub fn naming(mut self, collections: &[&str], instead: impl Into<String>) -> Self {
        let collections = collections.iter().map(|&name| name.to_owned()).collect();
        let citation = self.mention.take().and_then(|mention| mention.citation);
        self.mention =
            Some(Mention { collections, text: self.detail.clone(), instead: instead.into(), citation });
        self
    }

    /// Adds a clause for callers who may read `id` in these collections.
    pub fn citing(mut self, collections: &[&str], id: &str, clause: &str) -> Self {
        let (collections, text) =
            (collections.iter().map(|&name| name.to_owned()).collect(), format!("; {clause}"));
        self.detail.push_str(&text);
        self.mention.get_or_insert_default().citation =
            Some(Citation { collections, id: id.to_owned(), text });
        self
    }

    /// Rewords a detail that is [naming](Self::naming) a collection which the caller does not know.
    /// Removes the key of a document unless the caller `reads` its collection and id.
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

impl From<DocumentError> for Problem {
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

impl From<TtlError> for Problem {
    fn from(error: TtlError) -> Self {
        let mut problem = Self::new(ProblemType::BadParameter, error.to_string());
        problem.limit = error.limit;
        problem
    }
}

impl Deref for Problem {
    type Target = ProblemMembers;

    fn deref(&self) -> &ProblemMembers {
        &self.0
    }
}

impl DerefMut for Problem {
    fn deref_mut(&mut self) -> &mut ProblemMembers {
        &mut self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_types_have_distinct_names() {
        for kind in ProblemType::ALL {
            assert_eq!(Problem::new(*kind, "").problem_type(), Some(*kind));
            assert!((400..600).contains(&kind.status()));
        }
    }
}
