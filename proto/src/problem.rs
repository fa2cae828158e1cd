//! The extensible forms of [`ProblemType`] and [`Problem`], which are public and exhaustive and so cannot grow.

use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

use crate::ClusterMap;
use crate::document::DocumentError;
use crate::error::{Problem, ProblemType};
use crate::http_api::{FieldType, IndexDefinition, TtlError};
use crate::index::{Invalid, path};
use crate::limits::{DOCUMENT_BYTES_MAX, INDEX_VALUE_BYTES_MAX, NUMBER_DIGITS_MAX};
use crate::place::join;
use crate::wire::{self, OpStatus};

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
}

impl FullProblem {
    /// A problem with the outcome not-applied.
    pub fn new(kind: impl Into<ProblemKind>, detail: impl Into<String>) -> Self {
        let ProblemKind { urn, status, title } = kind.into();
        let rest = Problem::new(ProblemType::Internal, detail);
        Problem { kind: urn.to_owned(), status, title: title.to_owned(), ..rest }.into()
    }

    pub fn invalid(kind: impl Into<ProblemKind>, invalid: Invalid) -> Self {
        let mut problem = Self::new(kind, invalid.to_string());
        problem.field = Some(invalid.field);
        problem.limit = invalid.limit.map(|limit| limit as u64);
        problem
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

    /// Locates the problem inside one operation of a transaction.
    #[must_use]
    pub fn within_op(mut self, position: usize) -> Self {
        let place = format!("ops[{position}]");
        self.op = u32::try_from(position).ok();
        self.within(&place).and(&place)
    }

    /// Explains a refusal caused by an index, a rule, a counter or a lock. `added` has the operation's [`crate::add::fields`].
    pub fn of_reply(reply: &wire::OpReply, map: &ClusterMap, added: &[wire::AddField]) -> Option<Self> {
        let problem = Self::of_status(reply, map, added)?;
        let advice = match reply.status() {
            _ if !reply.misread.is_empty() => reply.misread_advice(),
            OpStatus::NotANumber | OpStatus::NotAnArray | OpStatus::NoSuchPlace => {
                problem.field.as_deref().and_then(path::guess)
            }
            _ => None,
        };
        Some(advice.iter().fold(problem, |problem, advice| problem.and(advice)))
    }

    fn of_status(reply: &wire::OpReply, map: &ClusterMap, added: &[wire::AddField]) -> Option<Self> {
        match reply.status() {
            OpStatus::Blocked => {
                Some(Self::new(ProblemKind::CONTENDED, "the document stayed locked until the deadline"))
            }
            OpStatus::BadValue if !reply.rule.is_empty() => {
                // Without the condition, which only administrators may read.
                let detail = format!("the document that the write would store fails the rule {}", reply.rule);
                Some(Self {
                    rule: Some(reply.rule.clone()),
                    ..Self::new(ProblemKind::RULE_VIOLATION, detail)
                })
            }
            OpStatus::Taken | OpStatus::BadValue => Some(of_index(reply, map)),
            OpStatus::OutOfBounds | OpStatus::NotANumber => {
                Some(of_counter(reply, added.get(reply.field as usize)?))
            }
            OpStatus::NotAnArray => {
                let path = &added.get(reply.field as usize)?.path;
                Some(Self::new(ProblemKind::NOT_AN_ARRAY, format!("{path:?} is not an array")).at(path))
            }
            OpStatus::NoSuchPlace if !reply.misread.is_empty() => {
                let path = &added.get(reply.field as usize)?.path;
                Some(Self::new(ProblemType::InvalidMerge, "the path lacks its leading dot").at(path))
            }
            OpStatus::NoSuchPlace => {
                let path = &added.get(reply.field as usize)?.path;
                let detail = format!(
                    "{path:?} cannot be changed: a parent has another type, or an array has no element at that position"
                );
                Some(Self::new(ProblemType::InvalidMerge, detail).at(path))
            }
            _ => None,
        }
    }
}

/// Never mentions the value or its owner, which the caller may have no right to see.
fn of_index(reply: &wire::OpReply, map: &ClusterMap) -> FullProblem {
    let taken = reply.status() == OpStatus::Taken;
    let kind = if taken { ProblemKind::UNIQUE_VIOLATION } else { ProblemKind::INDEX_VALUE };
    let known =
        map.index(reply.index).and_then(|index| Some((index, index.fields.get(reply.field as usize)?)));
    let Some((index, field)) = known else {
        return FullProblem::new(kind, "the document violates an index that is being created or was deleted");
    };
    let (size, limit) = match field.kind() {
        wire::FieldKind::Number => (format!(" of at most {NUMBER_DIGITS_MAX} digits"), NUMBER_DIGITS_MAX),
        wire::FieldKind::Timestamp => {
            (r#" such as "2026-03-01T09:00:00Z""#.to_owned(), INDEX_VALUE_BYTES_MAX)
        }
        wire::FieldKind::String | wire::FieldKind::Boolean => (String::new(), INDEX_VALUE_BYTES_MAX),
    };
    let rule = if taken {
        let paths: Vec<_> = index.fields.iter().map(|field| format!("{:?}", field.path)).collect();
        format!("{} must be unique; another document has this value", paths.join(" together with "))
    } else if field.array {
        let (path, expected, elements) = (&field.path, FieldType::from(field.kind()), index.elements_max());
        format!(
            "{path:?} must be null or an array of at most {elements} distinct {expected}s{size}, \
             and the indexed values must fit in {INDEX_VALUE_BYTES_MAX} bytes for each"
        )
    } else {
        let (path, expected) = (&field.path, FieldType::from(field.kind()));
        format!(
            "{path:?} must be null or a {expected}{size}, and the indexed values must fit in {INDEX_VALUE_BYTES_MAX} bytes"
        )
    };
    let through_array = || {
        let (parent, rest) = field.path.split_once('.').filter(|_| index.unique && index.checks_paths())?;
        let advice = format!("to reach into an array, the index needs a path such as .{parent}[].{rest}");
        (!parent.is_empty()).then_some(advice)
    };
    let doubt = index.doubt().or_else(through_array).filter(|_| !taken && index.defined_in > 0);
    let doubt = doubt.map(|doubt| format!("; {doubt}")).unwrap_or_default();
    let mut problem = FullProblem::new(kind, format!("index {}: {rule}{doubt}", index.name));
    problem.index = Some(index.name.clone());
    problem.field = Some(field.path.clone());
    problem.limit = (!taken).then_some(if field.array { index.elements_max() } else { limit } as u64);
    problem
}

fn of_counter(reply: &wire::OpReply, field: &wire::AddField) -> FullProblem {
    let wire::AddField { path, amount, at_least, at_most } = field;
    let mut problem = if reply.status() == OpStatus::OutOfBounds {
        let below = at_least.iter().map(|bound| format!("below {bound}"));
        let sides: Vec<_> = below.chain(at_most.iter().map(|bound| format!("above {bound}"))).collect();
        let detail = format!("adding {amount} would leave {path:?} {}", sides.join(" or "));
        FullProblem::new(ProblemKind::OUT_OF_BOUNDS, detail)
    } else {
        let detail = format!("{path:?} is not a number, or the sum has more than {NUMBER_DIGITS_MAX} digits");
        FullProblem::new(ProblemKind::NOT_A_NUMBER, detail)
    };
    problem.field = Some(path.clone());
    problem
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
        }
    }
}

impl From<Invalid> for FullProblem {
    fn from(invalid: Invalid) -> Self {
        Self::invalid(ProblemType::BadRequest, invalid)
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
