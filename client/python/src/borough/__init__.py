"""The client for Borough, a replicated JSON document store. Start with `Client` or `AsyncClient`."""

from ._aggregates import Aggregation, Group
from ._async.client import AsyncClient
from ._async.collection import AsyncCollection
from ._async.pages import AsyncPages, AsyncQuery
from ._async.partition import AsyncPartition
from ._async.subscription import AsyncSubscription
from ._async.transaction import AsyncTransaction
from ._async.watch import AsyncWatch
from ._errors import (
    AlreadyExists,
    BatchError,
    BodyDropped,
    BoroughError,
    CascadeTooLarge,
    CollectionNotFound,
    Conflict,
    ConnectionFailed,
    DeadlineExceeded,
    DecodeError,
    DocumentNotFound,
    Forbidden,
    IdempotencyKeyReused,
    InvalidRequest,
    MissingReference,
    NoIndex,
    NotBorough,
    NotFound,
    Outcome,
    OutcomeUnknown,
    OutOfBounds,
    PositionExpired,
    PreconditionFailed,
    QuotaExceeded,
    RateLimited,
    RetryAfter,
    RuleViolation,
    StillReferenced,
    TooLarge,
    Unauthorized,
    Unavailable,
    UniqueViolation,
)
from ._filters import BEST_MATCH, Condition, Field, Order, matches, path
from ._json import Json
from ._ops import Op, Ops, Ref
from ._results import Change, Deletion, Document, Item, Job, Page, Size, Written
from ._sync.client import Client
from ._sync.collection import Collection
from ._sync.pages import Pages, Query
from ._sync.partition import Partition
from ._sync.subscription import Subscription
from ._sync.transaction import Transaction
from ._sync.watch import Watch
from ._wire import Duration, Expand, Key, Ttl

__all__ = [
    "BEST_MATCH",
    "Aggregation",
    "AlreadyExists",
    "AsyncClient",
    "AsyncCollection",
    "AsyncPages",
    "AsyncPartition",
    "AsyncQuery",
    "AsyncSubscription",
    "AsyncTransaction",
    "AsyncWatch",
    "BatchError",
    "BodyDropped",
    "BoroughError",
    "CascadeTooLarge",
    "Change",
    "Client",
    "Collection",
    "CollectionNotFound",
    "Condition",
    "Conflict",
    "ConnectionFailed",
    "DeadlineExceeded",
    "DecodeError",
    "Deletion",
    "Document",
    "DocumentNotFound",
    "Duration",
    "Expand",
    "Field",
    "Forbidden",
    "Group",
    "IdempotencyKeyReused",
    "InvalidRequest",
    "Item",
    "Job",
    "Json",
    "Key",
    "MissingReference",
    "NoIndex",
    "NotBorough",
    "NotFound",
    "Op",
    "Ops",
    "Order",
    "OutOfBounds",
    "Outcome",
    "OutcomeUnknown",
    "Page",
    "Pages",
    "Partition",
    "PositionExpired",
    "PreconditionFailed",
    "Query",
    "QuotaExceeded",
    "RateLimited",
    "Ref",
    "RetryAfter",
    "RuleViolation",
    "Size",
    "StillReferenced",
    "Subscription",
    "TooLarge",
    "Transaction",
    "Ttl",
    "Unauthorized",
    "Unavailable",
    "UniqueViolation",
    "Watch",
    "Written",
    "matches",
    "path",
]
