"""Writes as values, for transactions and batches. Each is checked and encoded when it is made."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Generic, TypedDict, TypeVar

from . import _wire as wire
from ._codec import PLAIN, Codec
from ._errors import InvalidRequest
from ._filters import Where, condition_text, filter_text
from ._json import Json, encoded, join
from ._wire import OMITTED, Expand, Key, Ttl

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")
Numbers = Mapping[str, int | float | Decimal]
Elements = Mapping[str, Sequence[Any]]


class Edits(TypedDict, total=False):
    """The arguments of `update_many`. Keys are field paths, except in `merge`."""

    merge: Mapping[str, Any]
    set: Mapping[str, Any]
    """Replaces fields whole. `None` is stored as null."""
    add: Numbers
    at_least: Numbers
    at_most: Numbers
    append: Elements
    add_to_set: Elements
    remove: Elements


class Changes(Edits, total=False):
    """The arguments of `edit`."""

    where: Where
    or_create: Mapping[str, Any]
    """The document that the changes apply to if there is none."""
    create_ttl: Ttl
    """The TTL of a document that `or_create` makes."""


@dataclass(frozen=True)
class Op:
    """One write, made with `collection.ops`. Pass it to `transact` or `batch_write`."""

    collection: str
    id: str
    sort: str | None
    action: str
    _members: dict[str, bytes] = field(repr=False)
    _options: Json = field(repr=False)
    _codec: Codec[Any] = field(repr=False)

    def _in_transaction(self, *, with_id: bool) -> bytes:
        members = encoded(collection=self.collection, id=self.id if with_id else None, sort=self.sort, **self._options)
        if self.action == "add":
            return join(members | self._members)
        if self.action == "update":
            return join(members | {"update": join(self._members)})
        return join(members | {self.action: next(iter(self._members.values()), b"true")})

    def _in_batch(self) -> bytes:
        if self.action == "check" or any(self._options.get(name) for name in ("if", "ifExists", "return")):
            raise InvalidRequest("`check`, `if_exists`, `returning` and `where` (except in `edit`) need a transaction")
        key = {} if self.action == "restore" else {"id": self.id, "sort": self.sort}
        return join({self.action: join(encoded(**key, **self._options) | self._members)})


@dataclass(frozen=True)
class Ref:
    """Names a document for `Client.batch_get` or `Client.snapshot`; made with `collection.ref`."""

    collection: str
    id: str
    sort: str | None
    _fields: list[str] | None = field(repr=False, compare=False)
    _where: str | None = field(repr=False, compare=False)
    _codec: Codec[Any] = field(repr=False, compare=False)
    _expand: Expand | None = field(default=None, repr=False, compare=False)


class Ops(Generic[T]):
    """Makes the writes of one collection. They take the arguments of the collection's methods, and in a transaction:

    - `where`: the document must exist and match.
    - `if_exists`: skip the operation if the document is missing.
    - `returning`: put the new document, or the deleted one, into the result's `data`.
    """

    def __init__(self, collection: str, codec: Codec[T]) -> None:
        self._collection, self._codec = collection, codec

    def put(
        self,
        key: Key,
        value: T,
        *,
        ttl: Ttl | None = None,
        if_match: str | None = OMITTED,
        if_absent: bool = False,
        where: Where | None = None,
        if_exists: bool = False,
        returning: bool = False,
    ) -> Op:
        """Creates or replaces the document."""
        members = {"document": self._codec.encode(value)}
        return self._op(key, "put", members, ttl, if_match, if_absent, where, if_exists, returning)

    def patch(
        self,
        key: Key,
        merge: Mapping[str, Any],
        *,
        ttl: Ttl | None = None,
        if_match: str | None = OMITTED,
        where: Where | None = None,
        if_exists: bool = False,
        returning: bool = False,
    ) -> Op:
        """Applies a merge patch."""
        members = {"merge": PLAIN.encode(self._codec.members(dict(merge), merges=True))}
        return self._op(key, "patch", members, ttl, if_match, False, where, if_exists, returning)

    def add(
        self,
        key: Key,
        amounts: Numbers,
        *,
        at_least: Numbers | None = None,
        at_most: Numbers | None = None,
        ttl: Ttl | None = None,
        if_match: str | None = OMITTED,
        where: Where | None = None,
        if_exists: bool = False,
        returning: bool = False,
    ) -> Op:
        """Adds to counters."""
        members = encoded(add=amounts, atLeast=at_least, atMost=at_most)
        return self._op(key, "add", members, ttl, if_match, False, where, if_exists, returning)

    def edit(
        self,
        key: Key,
        *,
        ttl: Ttl | None = None,
        if_match: str | None = OMITTED,
        if_exists: bool = False,
        returning: bool = False,
        **changes: Unpack[Changes],
    ) -> Op:
        """Changes fields, counters and arrays."""
        if unexpected := changes.keys() - Changes.__annotations__.keys():
            raise TypeError(f"edit() got an unexpected keyword argument {min(unexpected)!r}")
        members = encoded(
            merge=self._codec.members(changes.get("merge"), merges=True),
            set=self._codec.at_paths(changes.get("set")),
            add=changes.get("add"),
            atLeast=changes.get("at_least"),
            atMost=changes.get("at_most"),
            append=self._codec.at_paths(changes.get("append")),
            addToSet=self._codec.to_add_to_set(changes.get("add_to_set")),
            remove=self._codec.to_remove(changes.get("remove")),
            **{"if": filter_text(changes.get("where"))},
        )
        create_ttl = wire.ttl_text(changes.get("create_ttl"))
        if changes.get("or_create") is not None:
            document = self._codec.members(dict(changes["or_create"]))
            members["orCreate"] = join(encoded(document=document, ttl=create_ttl))
        elif create_ttl:
            raise InvalidRequest("`create_ttl` needs `or_create`")
        return self._op(key, "update", members, ttl, if_match, False, None, if_exists, returning)

    def delete(
        self,
        key: Key,
        *,
        if_match: str | None = OMITTED,
        where: Where | None = None,
        if_exists: bool = False,
        returning: bool = False,
    ) -> Op:
        """Deletes the document. A missing one is skipped in a batch, and fails a transaction without `if_exists`."""
        return self._op(key, "delete", {}, None, if_match, False, where, if_exists, returning)

    def check(
        self,
        key: Key,
        *,
        if_match: str | None = OMITTED,
        if_absent: bool = False,
        where: Where | None = None,
        if_exists: bool = False,
        returning: bool = False,
    ) -> Op:
        """Changes nothing, but fails its transaction unless the conditions hold."""
        return self._op(key, "check", {}, None, if_match, if_absent, where, if_exists, returning)

    def _op(
        self,
        key: Key,
        action: str,
        members: dict[str, bytes],
        ttl: Ttl | None = None,
        if_match: str | None = OMITTED,
        if_absent: bool = False,
        where: Where | None = None,
        if_exists: bool = False,
        returning: bool = False,
    ) -> Op:
        options = {
            "ttl": wire.ttl_text(ttl),
            "ifMatch": wire.precondition(if_match, if_absent),
            "ifAbsent": bool(if_absent),
            "if": condition_text(where),
            "ifExists": bool(if_exists),
            "return": bool(returning),
        }
        return Op(self._collection, *wire.split(key), action, members, options, self._codec)
