"""Errors. A write that may have been applied always raises `OutcomeUnknown`, so no other class hides one."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:
    from ._results import Written

Outcome = Literal["not-applied", "applied", "unknown"]


class BoroughError(Exception):
    """The base of all errors of the client. Attributes that do not apply are `None`."""

    outcome: Outcome = "not-applied"
    """Whether the call changed anything, over all of its attempts."""
    retryable: bool = False
    """Whether the same call may succeed later. After an unknown outcome, repeat it only with `idempotency_key`."""
    idempotency_key: str | None = None
    status: int | None = None
    type: str | None = None
    """The problem type without its prefix, such as `unique-violation`. New releases can add types."""
    field: str | None = None
    index: str | None = None
    rule: str | None = None
    limit: int | None = None
    count: int | None = None
    """The documents that `update_many` or `delete_many` has certainly changed."""
    stopped_at: str | tuple[str, str] | None = None
    """The key of the document whose write has stopped one of those."""
    deleted: int | None = None
    """The documents that a `delete_in_steps` which stopped halfway has certainly deleted."""
    unset: int | None = None
    """The links that it has certainly unset or cut."""
    op: int | None = None
    """The position of the operation that failed a transaction."""
    etag: str | None = None
    """The document's current version."""
    retry_after: float | None = None
    request_id: str | None = None
    problem: dict[str, Any] | None = None
    """The whole problem document."""

    def __init__(self, message: str, **details: Any) -> None:
        super().__init__(message)
        self.__dict__.update(details)


class OutcomeUnknown(BoroughError):
    """The write may have been applied, or may still be. Repeat it with `idempotency_key` to find out.

    `__cause__` is the error of the last attempt.
    """

    outcome = "unknown"
    retryable = True


class InvalidRequest(BoroughError):
    """The client or the cluster refused the request as it is."""


class TooLarge(InvalidRequest):
    """A document or a request exceeds a size limit."""


class NoIndex(InvalidRequest):
    """No index serves the query. The message names one that would."""


class RuleViolation(InvalidRequest):
    """The document would break the collection's `rule`."""


class IdempotencyKeyReused(InvalidRequest):
    """The key was used for a different request."""


class Unauthorized(BoroughError):
    """The token is missing, unknown or expired, or its provider failed."""


class Forbidden(BoroughError):
    """The token lacks a right."""


class NotFound(BoroughError):
    """Borough has no such resource."""


class DocumentNotFound(NotFound):
    """There is no document to change."""


class CollectionNotFound(NotFound):
    """The collection does not exist."""


class PreconditionFailed(BoroughError):
    """`if_match` or `where` does not hold, or a transaction's document is missing."""


class AlreadyExists(PreconditionFailed):
    """`create` or `if_absent` found a document."""


class Conflict(BoroughError):
    """The present state does not allow the request."""


class UniqueViolation(Conflict):
    """Another document has this value of `field` in the unique `index`."""


class OutOfBounds(Conflict):
    """The counter `field` would pass its bound."""


class MissingReference(Conflict):
    """The document names a target that does not exist."""


class StillReferenced(Conflict):
    """A document refers to the one to delete, by a reference whose `onDelete` is `restrict`."""


class CascadeTooLarge(Conflict):
    """The deletion would change too much at once. Use `delete_in_steps`."""


class QuotaExceeded(BoroughError):
    """The collection or the partition is full."""


class PositionExpired(BoroughError):
    """The changes after this position are gone."""


class Unavailable(BoroughError):
    """The cluster could not serve the call before its deadline."""

    retryable = True


class RateLimited(Unavailable):
    """The caller is over its rate limit."""


class DeadlineExceeded(Unavailable):
    """No complete response arrived in time."""


class ConnectionFailed(Unavailable):
    """Connecting failed, the connection broke, or the response was damaged."""


class NotBorough(Unavailable):
    """Another server responded, such as a proxy. Its status says nothing about the data."""


class DecodeError(BoroughError):
    """A stored document does not fit the collection's model."""


class BodyDropped(BoroughError):
    """The write was applied, but its response has no document."""

    outcome = "applied"


class BatchError(BoroughError):
    """Some writes of a batch failed. `outcome` is `unknown` if that of any is, or else `applied` if any was."""

    results: Sequence[Written[Any] | BoroughError] = ()
    """The result of each write, in order."""


class RetryAfter(Exception):
    """Raise this in a job's handler to fail the attempt and delay the next one."""

    def __init__(self, delay: float | timedelta) -> None:
        super().__init__(delay)
        self.delay = delay


_PREFIX = "urn:borough:problem:"
_BY_TYPE: dict[str, type[BoroughError]] = {
    "already-exists": AlreadyExists,
    "cascade-too-large": CascadeTooLarge,
    "collection-not-found": CollectionNotFound,
    "deadline-exceeded": DeadlineExceeded,
    "document-not-found": DocumentNotFound,
    "idempotency-key-reused": IdempotencyKeyReused,
    "missing-reference": MissingReference,
    "no-index": NoIndex,
    "out-of-bounds": OutOfBounds,
    "position-expired": PositionExpired,
    "rule-violation": RuleViolation,
    "still-referenced": StillReferenced,
    "unique-violation": UniqueViolation,
}
_BY_STATUS: dict[int, type[BoroughError]] = {
    401: Unauthorized,
    403: Forbidden,
    404: NotFound,
    409: Conflict,
    410: Conflict,
    412: PreconditionFailed,
    413: TooLarge,
    429: RateLimited,
    507: QuotaExceeded,
}
# The cluster stores these with the idempotency key, so they are also the result of every other attempt.
REMEMBERED = frozenset(
    {
        "already-exists",
        "cascade-too-large",
        "document-not-found",
        "invalid-merge",
        "missing-reference",
        "not-a-number",
        "not-an-array",
        "out-of-bounds",
        "precondition-failed",
        "rule-violation",
        "still-referenced",
        "unique-violation",
    }
)


def class_of(status: int) -> type[BoroughError]:
    return _BY_STATUS.get(status, InvalidRequest if status < 500 else Unavailable)


def from_problem(operation: str, problem: Any, *, if_absent: bool = False) -> BoroughError:
    """Returns the error of one attempt. Raises one of `MALFORMED` unless `problem` is a problem of Borough's."""
    if not problem["type"].startswith(_PREFIX):
        raise ValueError("the problem type is not Borough's")
    name, status = problem["type"].removeprefix(_PREFIX), int(problem["status"])
    kind = _BY_TYPE.get(name) or class_of(status)
    if kind is PreconditionFailed and if_absent:
        kind = AlreadyExists
    key = problem.get("stoppedAt")
    return kind(
        f"{operation}: {problem['detail']} ({status} {name})",
        outcome="not-applied" if problem["outcome"] == "not-applied" else "unknown",
        status=status,
        type=name,
        problem=problem,
        stopped_at=key and ((key["id"], key["sort"]) if "sort" in key else key["id"]),
        **{member: problem.get(member) for member in ("field", "index", "rule", "limit", "op")},
    )


def unknown(last: BoroughError, key: str | None) -> OutcomeUnknown:
    """Wraps the last error of a write that may have been applied."""
    details = {**vars(last), "outcome": "unknown", "idempotency_key": key}
    error = OutcomeUnknown(f"{last}; the write may have been applied", **details)
    last.outcome = "unknown"
    error.__cause__ = last
    return error


# What reading a response of the wrong shape raises.
MALFORMED = (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError)
