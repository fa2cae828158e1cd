//! Errors of the client: what happened, whether a write took effect (I9), and what may be done next.
//!
//! Both transports end up in [`Error::from_refusal`], so an error means the same whichever way a call
//! went. A few problem types have their own variants, and the status decides for all others.

use std::fmt;
use std::time::Duration;

use borough_proto::rest::error::{Outcome, Problem, ProblemMembers, ProblemType};
use borough_proto::text::escape;

use crate::admin::Violations;
use crate::batch::ItemKey;
use crate::document::Etag;

/// `Result` with the client's [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The cause below a [`Error::Transport`].
pub type Cause = Box<dyn std::error::Error + Send + Sync>;

/// An error response.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Refusal {
    /// What was called, for example `put users/1`.
    pub operation: String,
    /// The problem details (RFC 9457).
    pub problem: Problem,
    /// `X-Request-Id` of the answer.
    pub request_id: Option<String>,
    /// The write's idempotency key. Repeat the write with this key to learn its outcome.
    pub idempotency_key: Option<String>,
    /// How long the cluster asked to wait.
    pub retry_after: Option<Duration>,
    /// The document's current version, if the response included it.
    pub current: Option<Etag>,
    /// See [`Error::stopped_at`].
    pub(crate) stopped_at: Option<ItemKey>,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProblemMembers { title, status, detail, .. } = &*self.problem;
        // The operation and the detail are escaped, because both can quote a user's key.
        write!(f, "{}: {title} ({status}): {}", escape::line(&self.operation), escape::line(detail))?;
        if let Some(key) = &self.stopped_at {
            write!(f, "; stopped at {} after changing 0 documents", escape::line(&key.to_string()))?;
        }
        match &self.request_id {
            Some(id) => write!(f, " [request {id}]"),
            None => Ok(()),
        }
    }
}

/// Why a call did not succeed.
///
/// A missing document is not an error for `get`, which returns `None`, or `delete`, which returns `false`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// There is no document to patch (or no such resource, on admin calls).
    #[error("{0}")]
    NotFound(Box<Refusal>),
    /// The collection does not exist.
    #[error("{0}")]
    CollectionNotFound(Box<Refusal>),
    /// The document is not at the version that was asked for.
    #[error("{refusal}")]
    PreconditionFailed {
        /// The document's current version, if the response included it.
        current: Option<Etag>,
        /// `transact`: position of the operation that failed, from 0.
        op: Option<u32>,
        refusal: Box<Refusal>,
    },
    /// A `create` or a write with `if_absent` found an existing document.
    #[error("{refusal}")]
    AlreadyExists {
        /// The document's current version, if the response included it.
        current: Option<Etag>,
        refusal: Box<Refusal>,
    },
    /// The request cannot be done in the present state, for example while the collection is in use.
    #[error("{0}")]
    Conflict(Box<Refusal>),
    /// The request is invalid, or its path does not exist. Retrying will not help.
    #[error("{0}")]
    Invalid(Box<Refusal>),
    /// The idempotency key was used before for another request.
    #[error("{0}")]
    IdempotencyKeyReused(Box<Refusal>),
    /// The bearer token is missing or unknown.
    #[error("{0}")]
    Unauthorized(Box<Refusal>),
    /// The token lacks the right, or is confined to other collections.
    #[error("{0}")]
    Forbidden(Box<Refusal>),
    /// The client exceeded its rate limit.
    #[error("{refusal}")]
    RateLimited { retry_after: Option<Duration>, refusal: Box<Refusal> },
    /// The shard has no leader, or the cluster is overloaded.
    #[error("{refusal}")]
    Unavailable { retry_after: Option<Duration>, refusal: Box<Refusal> },
    /// A server error or timeout. A write may have been applied: repeat it with [`Error::idempotency_key`] to
    /// find out.
    #[error("{0}")]
    Unknown(Box<Refusal>),
    /// The call's own deadline passed without an answer.
    #[error("{operation}: no response within {deadline:?} ({attempts} attempts)")]
    DeadlineExceeded {
        operation: String,
        deadline: Duration,
        attempts: u32,
        /// Whether a write took effect.
        outcome: Outcome,
        idempotency_key: Option<String>,
        /// The error of the last attempt.
        #[source]
        last: Option<Box<Error>>,
    },
    /// No response was received: connecting or the TLS handshake failed, or the connection broke.
    #[error("{operation}: no response from {peer}")]
    Transport {
        operation: String,
        /// The router or node that was asked.
        peer: String,
        /// Whether a write took effect.
        outcome: Outcome,
        idempotency_key: Option<String>,
        #[source]
        source: Cause,
    },
    /// The response does not match the API or the caller's type.
    #[error("{operation}: cannot decode the response as {expected}")]
    Decode {
        operation: String,
        expected: &'static str,
        /// Whether a write took effect.
        outcome: Outcome,
        #[source]
        source: serde_json::Error,
    },
    /// The caller's value cannot be written as JSON. Nothing was sent.
    #[error("{operation}: cannot encode the value as JSON")]
    Encode {
        operation: String,
        #[source]
        source: serde_json::Error,
    },
    /// The call needs a router and the client was built for direct access only. Nothing was sent.
    #[error("{operation}: needs a router, and none is configured")]
    NeedsRouter { operation: String },
    /// Something other than a router responded: the address is wrong, or a proxy is misconfigured.
    /// The status says nothing about the data, and the message names the address.
    #[error("{0}")]
    NotBorough(Box<Refusal>),
    /// Another document has this value in a unique index.
    #[error("{refusal}")]
    #[non_exhaustive]
    Taken { index: String, field: String, refusal: Box<Refusal> },
    /// An `add` would take the field past its bound.
    #[error("{refusal}")]
    #[non_exhaustive]
    OutOfBounds { field: String, refusal: Box<Refusal> },
    /// The changes after this position are no longer available. Start again from a snapshot.
    #[error("{0}")]
    PositionExpired(Box<Refusal>),
    /// The write would take a collection or a partition past its quota. The problem's type says which.
    #[error("{0}")]
    QuotaExceeded(Box<Refusal>),
    /// An earlier patch or add with this idempotency key **was applied**, and left the document at `etag`. The
    /// cluster no longer has that document to return; read the current one if you need it.
    #[error(
        "{operation}: already applied under its idempotency key, but the resulting document is no longer stored"
    )]
    #[non_exhaustive]
    BodyDropped { operation: String, etag: Etag },
    /// The document would break this rule of its collection.
    #[error("{refusal}")]
    #[non_exhaustive]
    RuleViolation { rule: String, refusal: Box<Refusal> },
    /// Stored documents do not fit an index or a reference. **It exists**, and its build or check ends by itself once they
    /// are repaired.
    #[error("{subject} does not hold for these documents:\n{violations}")]
    #[non_exhaustive]
    Violated {
        /// Such as `index users/byEmail`.
        subject: String,
        violations: Violations,
    },
    /// A [`WriteMany`](crate::WriteMany) failed after it had changed `count` documents, and perhaps more. Its outcome is
    /// unknown, and [`Error::problem`] is that of `source`. Another update could change a document twice.
    #[error(
        "stopped{} after changing {count} documents",
        .stopped_at.as_ref().map(|key| format!(" at {key}")).unwrap_or_default()
    )]
    #[non_exhaustive]
    Incomplete {
        count: u64,
        /// See [`Error::stopped_at`].
        stopped_at: Option<ItemKey>,
        #[source]
        source: Box<Error>,
    },
    /// A [`DeleteInSteps`](crate::DeleteInSteps) failed after its first step. Its outcome is unknown, and
    /// [`Error::problem`] is that of `source`. Another call continues the deletion.
    #[error("stopped after deleting {deleted} documents and unsetting {unset} references")]
    #[non_exhaustive]
    PartlyDeleted {
        deleted: u64,
        unset: u64,
        #[source]
        source: Box<Error>,
    },
}

/// Whether the problem has one of Borough's types, including those of newer versions.
pub(crate) fn is_from_borough(problem: &Problem) -> bool {
    problem.kind.starts_with("urn:borough:problem:")
}

impl Error {
    /// The error that a refusal is.
    pub(crate) fn from_refusal(refusal: Refusal) -> Self {
        let refusal = Box::new(refusal);
        let field = refusal.problem.field.clone().unwrap_or_default();
        use ProblemType as Kind;
        match refusal.problem.problem_type() {
            Some(Kind::CollectionNotFound) => Self::CollectionNotFound(refusal),
            Some(Kind::AlreadyExists) => Self::AlreadyExists { current: refusal.current.clone(), refusal },
            Some(Kind::IdempotencyKeyReused) => Self::IdempotencyKeyReused(refusal),
            Some(Kind::UniqueViolation) => {
                Self::Taken { index: refusal.problem.index.clone().unwrap_or_default(), field, refusal }
            }
            Some(Kind::OutOfBounds) => Self::OutOfBounds { field, refusal },
            Some(Kind::RuleViolation) => {
                Self::RuleViolation { rule: refusal.problem.rule.clone().unwrap_or_default(), refusal }
            }
            Some(Kind::PositionExpired) => Self::PositionExpired(refusal),
            Some(Kind::CollectionQuotaExceeded | Kind::PartitionQuotaExceeded) => {
                Self::QuotaExceeded(refusal)
            }
            _ => Self::from_status(refusal),
        }
    }

    /// For the other types, those of a newer build, and answers of whatever stands in front of the routers.
    fn from_status(refusal: Box<Refusal>) -> Self {
        match refusal.problem.status {
            401 => Self::Unauthorized(refusal),
            403 => Self::Forbidden(refusal),
            404 => Self::NotFound(refusal),
            409 => Self::Conflict(refusal),
            412 => {
                Self::PreconditionFailed { current: refusal.current.clone(), op: refusal.problem.op, refusal }
            }
            429 => Self::RateLimited { retry_after: refusal.retry_after, refusal },
            503 => Self::Unavailable { retry_after: refusal.retry_after, refusal },
            400..=499 => Self::Invalid(refusal),
            _ => Self::Unknown(refusal),
        }
    }

    /// A refusal by the client itself: nothing was sent.
    pub(crate) fn refused(operation: &str, kind: ProblemType, detail: impl Into<String>) -> Self {
        Self::from_refusal(Refusal::new(operation, Problem::new(kind, detail)))
    }

    /// The answer cannot be read.
    pub(crate) fn decode<T>(operation: &str, outcome: Outcome, source: serde_json::Error) -> Self {
        Self::Decode {
            operation: operation.to_owned(),
            expected: std::any::type_name::<T>(),
            outcome,
            source,
        }
    }

    /// Whether a write took effect. Reads change nothing: their errors say not-applied.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::DeadlineExceeded { outcome, .. }
            | Self::Transport { outcome, .. }
            | Self::Decode { outcome, .. } => *outcome,
            Self::Encode { .. } | Self::NeedsRouter { .. } => Outcome::NotApplied,
            Self::BodyDropped { .. } | Self::Violated { .. } => Outcome::Applied,
            Self::PartlyDeleted { .. } | Self::Incomplete { .. } => Outcome::Unknown,
            other => other.refusal().map_or(Outcome::NotApplied, |refusal| refusal.problem.outcome),
        }
    }

    /// Whether the same call may succeed later. When [`Error::outcome`] is unknown, send a write
    /// again only under [`Error::idempotency_key`].
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::RateLimited { .. }
            | Self::Unavailable { .. }
            | Self::Unknown(_)
            | Self::DeadlineExceeded { .. }
            | Self::NotBorough(_)
            | Self::Transport { .. } => true,
            Self::NotFound(_)
            | Self::CollectionNotFound(_)
            | Self::PreconditionFailed { .. }
            | Self::AlreadyExists { .. }
            | Self::Conflict(_)
            | Self::PositionExpired(_)
            | Self::QuotaExceeded(_)
            | Self::Taken { .. }
            | Self::OutOfBounds { .. }
            | Self::Invalid(_)
            | Self::IdempotencyKeyReused(_)
            | Self::Unauthorized(_)
            | Self::Forbidden(_)
            | Self::Decode { .. }
            | Self::Encode { .. }
            | Self::BodyDropped { .. }
            | Self::RuleViolation { .. }
            | Self::Violated { .. }
            | Self::Incomplete { .. }
            | Self::PartlyDeleted { .. }
            | Self::NeedsRouter { .. } => false,
        }
    }

    /// The HTTP status, or its equivalent in direct mode. `None` if there was no response.
    pub fn status(&self) -> Option<u16> {
        self.problem().map(|problem| problem.status)
    }

    /// The problem details (RFC 9457). [`Problem::problem_type`] identifies the problem.
    pub fn problem(&self) -> Option<&Problem> {
        self.refusal().map(|refusal| &refusal.problem)
    }

    /// The error response, if there was one.
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::NotFound(refusal)
            | Self::CollectionNotFound(refusal)
            | Self::PreconditionFailed { refusal, .. }
            | Self::AlreadyExists { refusal, .. }
            | Self::Conflict(refusal)
            | Self::PositionExpired(refusal)
            | Self::QuotaExceeded(refusal)
            | Self::Taken { refusal, .. }
            | Self::OutOfBounds { refusal, .. }
            | Self::Invalid(refusal)
            | Self::IdempotencyKeyReused(refusal)
            | Self::Unauthorized(refusal)
            | Self::Forbidden(refusal)
            | Self::RateLimited { refusal, .. }
            | Self::Unavailable { refusal, .. }
            | Self::NotBorough(refusal)
            | Self::RuleViolation { refusal, .. }
            | Self::Unknown(refusal) => Some(refusal),
            Self::Incomplete { source, .. } | Self::PartlyDeleted { source, .. } => source.refusal(),
            Self::DeadlineExceeded { .. }
            | Self::Transport { .. }
            | Self::Decode { .. }
            | Self::Encode { .. }
            | Self::BodyDropped { .. }
            | Self::Violated { .. }
            | Self::NeedsRouter { .. } => None,
        }
    }

    /// The key under which the write was sent.
    pub fn idempotency_key(&self) -> Option<&str> {
        match self {
            Self::DeadlineExceeded { idempotency_key, .. } | Self::Transport { idempotency_key, .. } => {
                idempotency_key.as_deref()
            }
            // No key covers the whole call.
            Self::Incomplete { .. } | Self::PartlyDeleted { .. } => None,
            other => other.refusal().and_then(|refusal| refusal.idempotency_key.as_deref()),
        }
    }

    /// The document whose write has stopped a [`WriteMany`](crate::WriteMany).
    pub fn stopped_at(&self) -> Option<&ItemKey> {
        match self {
            Self::Incomplete { stopped_at, .. } => stopped_at.as_ref(),
            other => other.refusal()?.stopped_at.as_ref(),
        }
    }

    /// The error of a [`WriteMany`](crate::WriteMany) that this has stopped after `count` documents, or more if
    /// that is in doubt.
    pub(crate) fn stopping(self, count: u64, is_in_doubt: bool) -> Self {
        let named = self.problem().and_then(|problem| problem.stopped_at.as_ref());
        let stopped_at = named.map(|key| ItemKey { id: key.id.clone(), sort: key.sort.clone() });
        if count > 0 || is_in_doubt || self.outcome() != Outcome::NotApplied {
            return Self::Incomplete { count, stopped_at, source: Box::new(self) };
        }
        match self.refusal().filter(|_| stopped_at.is_some()) {
            Some(refusal) => Self::from_refusal(Refusal { stopped_at, ..refusal.clone() }),
            None => self,
        }
    }

    /// How long the cluster asked to wait before the next attempt.
    pub fn retry_after(&self) -> Option<Duration> {
        self.refusal().and_then(|refusal| refusal.retry_after)
    }

    /// The same error after an earlier attempt of the same call whose outcome is unknown.
    ///
    /// A refusal that did not get as far as the log says nothing about that attempt, so the call
    /// as a whole is unknown (I9). An answer from the log is final: the key makes it the outcome of both.
    #[must_use]
    pub(crate) fn after_unknown(mut self) -> Self {
        match &mut self {
            Self::RateLimited { refusal, .. }
            | Self::Unavailable { refusal, .. }
            | Self::Unauthorized(refusal)
            | Self::NotBorough(refusal)
            | Self::CollectionNotFound(refusal)
            | Self::IdempotencyKeyReused(refusal)
            | Self::Forbidden(refusal) => {
                refusal.problem.outcome = Outcome::Unknown;
            }
            // Rejected by a proxy, sent to an unknown path, or refused by an option that may have been set meanwhile.
            Self::Invalid(refusal)
                if !is_from_borough(&refusal.problem) || matches!(refusal.problem.status, 404 | 428) =>
            {
                refusal.problem.outcome = Outcome::Unknown;
            }
            Self::Transport { outcome, .. } | Self::DeadlineExceeded { outcome, .. } => {
                *outcome = Outcome::Unknown
            }
            Self::NotFound(_)
            | Self::PreconditionFailed { .. }
            | Self::AlreadyExists { .. }
            | Self::Conflict(_)
            | Self::PositionExpired(_)
            | Self::QuotaExceeded(_)
            | Self::Taken { .. }
            | Self::OutOfBounds { .. }
            | Self::Invalid(_)
            | Self::Unknown(_)
            | Self::Decode { .. }
            | Self::Encode { .. }
            | Self::BodyDropped { .. }
            | Self::RuleViolation { .. }
            | Self::Violated { .. }
            | Self::Incomplete { .. }
            | Self::PartlyDeleted { .. }
            | Self::NeedsRouter { .. } => {}
        }
        self
    }

    /// A failed `if_absent` is told as "already exists", whichever status it was answered with.
    #[must_use]
    pub(crate) fn of_if_absent(self) -> Self {
        match self {
            Self::PreconditionFailed { current, refusal, .. } => Self::AlreadyExists { current, refusal },
            other => other,
        }
    }
}

/// When to try again after a refusal that names no time.
const RETRY_AFTER_DEFAULT: Duration = Duration::from_secs(1);

impl Refusal {
    /// A refusal without an answer's headers; one that a retry helps says when to try again.
    pub(crate) fn new(operation: &str, problem: Problem) -> Self {
        let retry_after = matches!(problem.status, 429 | 503).then_some(RETRY_AFTER_DEFAULT);
        Self {
            operation: operation.to_owned(),
            problem,
            request_id: None,
            idempotency_key: None,
            retry_after,
            current: None,
            stopped_at: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The error that a problem of that kind becomes, and whether it may be retried.
    fn mapped(kind: ProblemType) -> (&'static str, bool) {
        let error = Error::from_refusal(Refusal::new("put users/1", Problem::new(kind, "why")));
        assert_eq!(error.status(), Some(kind.status()));
        assert!(error.to_string().contains("put users/1"), "{error}");
        let name = match &error {
            Error::NotFound(_) => "NotFound",
            Error::CollectionNotFound(_) => "CollectionNotFound",
            Error::PreconditionFailed { .. } => "PreconditionFailed",
            Error::AlreadyExists { .. } => "AlreadyExists",
            Error::Conflict(_) => "Conflict",
            Error::Invalid(_) => "Invalid",
            Error::IdempotencyKeyReused(_) => "IdempotencyKeyReused",
            Error::Unauthorized(_) => "Unauthorized",
            Error::Forbidden(_) => "Forbidden",
            Error::RateLimited { .. } => "RateLimited",
            Error::Unavailable { .. } => "Unavailable",
            Error::Unknown(_) => "Unknown",
            Error::Taken { .. } => "Taken",
            Error::OutOfBounds { .. } => "OutOfBounds",
            Error::RuleViolation { .. } => "RuleViolation",
            Error::PositionExpired(_) => "PositionExpired",
            Error::QuotaExceeded(_) => "QuotaExceeded",
            other => panic!("not a refusal: {other:?}"),
        };
        (name, error.is_retryable())
    }

    #[test]
    fn every_problem_type_becomes_its_error() {
        let table = [
            (ProblemType::BadRequest, "Invalid", false),
            (ProblemType::MalformedJson, "Invalid", false),
            (ProblemType::BadId, "Invalid", false),
            (ProblemType::BadParameter, "Invalid", false),
            (ProblemType::BadHeader, "Invalid", false),
            (ProblemType::BadPageToken, "Invalid", false),
            (ProblemType::Unauthorized, "Unauthorized", false),
            (ProblemType::Forbidden, "Forbidden", false),
            (ProblemType::DocumentNotFound, "NotFound", false),
            (ProblemType::CollectionNotFound, "CollectionNotFound", false),
            (ProblemType::NotFound, "NotFound", false),
            (ProblemType::MethodNotAllowed, "Invalid", false),
            (ProblemType::AlreadyExists, "AlreadyExists", false),
            (ProblemType::Conflict, "Conflict", false),
            (ProblemType::PreconditionFailed, "PreconditionFailed", false),
            (ProblemType::TooLarge, "Invalid", false),
            (ProblemType::TargetTooLong, "Invalid", false),
            (ProblemType::HeadTooLarge, "Invalid", false),
            (ProblemType::UnsupportedMediaType, "Invalid", false),
            (ProblemType::IdempotencyKeyReused, "IdempotencyKeyReused", false),
            (ProblemType::InvalidMerge, "Invalid", false),
            (ProblemType::PreconditionRequired, "Invalid", false),
            (ProblemType::TooManyRequests, "RateLimited", true),
            (ProblemType::Internal, "Unknown", true),
            (ProblemType::Unavailable, "Unavailable", true),
            (ProblemType::Overloaded, "Unavailable", true),
            (ProblemType::DeadlineExceeded, "Unknown", true),
            (ProblemType::NoIndex, "Invalid", false),
            (ProblemType::QueryTooCostly, "Invalid", false),
            (ProblemType::WriteTooCostly, "Invalid", false),
            (ProblemType::TooManyShards, "Invalid", false),
            (ProblemType::LeaseExpired, "Invalid", false),
            (ProblemType::IndexValue, "Invalid", false),
            (ProblemType::NotANumber, "Invalid", false),
            (ProblemType::NotAnArray, "Invalid", false),
            (ProblemType::ChangesNotRecorded, "Conflict", false),
            (ProblemType::MissingReference, "Conflict", false),
            (ProblemType::StillReferenced, "Conflict", false),
            (ProblemType::CascadeTooLarge, "Conflict", false),
            (ProblemType::OutdatedNode, "Conflict", false),
            (ProblemType::UniqueViolation, "Taken", false),
            (ProblemType::OutOfBounds, "OutOfBounds", false),
            (ProblemType::RuleViolation, "RuleViolation", false),
            (ProblemType::PositionExpired, "PositionExpired", false),
            (ProblemType::ChangesFull, "Unavailable", true),
            (ProblemType::IndexBuilding, "Unavailable", true),
            (ProblemType::Restoring, "Unavailable", true),
            (ProblemType::Contended, "Unavailable", true),
            (ProblemType::CollectionQuotaExceeded, "QuotaExceeded", false),
            (ProblemType::PartitionQuotaExceeded, "QuotaExceeded", false),
        ];
        for kind in ProblemType::ALL {
            let row = table.iter().find(|row| row.0 == *kind);
            let (_, name, retryable) = row.unwrap_or_else(|| panic!("{kind:?} has no row"));
            assert_eq!(mapped(*kind), (*name, *retryable), "{kind:?}");
        }
    }

    #[test]
    fn unknown_problem_types_are_told_apart_by_status() {
        let of = |status: u16| {
            let mut problem = Problem::new(ProblemType::Internal, "");
            (problem.kind, problem.status) = ("urn:other".into(), status);
            Error::from_refusal(Refusal::new("get users/1", problem))
        };
        assert!(matches!(of(401), Error::Unauthorized(_)));
        assert!(matches!(of(403), Error::Forbidden(_)));
        assert!(matches!(of(404), Error::NotFound(_)));
        assert!(matches!(of(412), Error::PreconditionFailed { .. }));
        assert!(matches!(of(418), Error::Invalid(_)));
        assert!(matches!(of(429), Error::RateLimited { .. }));
        assert!(matches!(of(502), Error::Unknown(_)));
        assert!(matches!(of(503), Error::Unavailable { .. }));
    }

    #[test]
    fn what_a_retry_helps_says_when() {
        for kind in ProblemType::ALL {
            let error = Error::refused("get users/1", *kind, "");
            assert_eq!(error.retry_after().is_some(), matches!(kind.status(), 429 | 503), "{kind:?}");
        }
    }

    #[test]
    fn a_refusal_after_an_unknown_attempt_is_unknown() {
        let error = Error::refused("put users/1", ProblemType::Unavailable, "").after_unknown();
        assert_eq!(error.outcome(), Outcome::Unknown);
        let error = Error::refused("put users/1", ProblemType::PreconditionFailed, "").after_unknown();
        assert_eq!(error.outcome(), Outcome::NotApplied);
    }
}
