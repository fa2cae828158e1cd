# Generated from _async/partition.py by scripts/generate.py. Do not edit.
"""The calls on one id of a sorted collection."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Generic, TypedDict, TypeVar

from .. import _wire as wire
from .._aggregates import Aggregation, Group
from .._filters import OrderBy, Where
from .._ops import Changes, Edits, Numbers
from .._results import Deletion, Document, Item, Size, Written
from .._wire import Duration, Expand, Ttl
from .pages import Pages, Query
from .runtime import Deferred

if TYPE_CHECKING:
    import builtins

    from typing_extensions import Unpack

    from .collection import Collection

T = TypeVar("T")


class _Call(TypedDict, total=False):
    timeout: Duration | None


class _Read(_Call, total=False):
    max_stale: Duration | None


class _Range(_Read, total=False):
    start: str | None
    end: str | None


class _Paged(_Range, total=False):
    limit: int | None
    page_size: int | None


class _List(_Paged, total=False):
    reverse: bool


class _Query(_Paged, total=False):
    order_by: OrderBy | None
    expand: Expand | None
    skip: int | None
    scan: bool
    strict: bool | None


class _Aggregate(_Range, total=False):
    group_by: Iterable[str]
    select: Mapping[str, Aggregation] | None
    order_by: OrderBy | None
    limit: int | None
    scan: bool
    strict: bool | None


class _Keyed(_Call, total=False):
    idempotency_key: str | None


class _Guarded(_Keyed, total=False):
    if_match: str | None


class _Write(_Guarded, total=False):
    ttl: Ttl | None
    returning: bool


class _Edit(_Write, Changes, total=False):
    pass


class _UpdateMany(_Call, Edits, total=False):
    ttl: Ttl | None
    strict: bool


class Partition(Generic[T]):
    """The items of one id, such as a tenant's. Each method is the collection's, with a sort key in place of a key."""

    def __init__(self, collection: Collection[T], id: str) -> None:
        # It refuses what is no id.
        wire.partition_path(collection.name, id)
        self._collection, self._id = collection, id

    @property
    def id(self) -> str:
        return self._id

    def get(
        self,
        sort: str,
        *,
        expand: Expand | None = None,
        refresh_ahead: Duration | None = None,
        **options: Unpack[_Read],
    ) -> Document[T] | None:
        return self._collection.get((self._id, sort), expand=expand, refresh_ahead=refresh_ahead, **options)

    def put(self, sort: str, value: T, *, if_absent: bool = False, **options: Unpack[_Write]) -> Written[T]:
        return self._collection.put((self._id, sort), value, if_absent=if_absent, **options)

    def patch(self, sort: str, merge: Mapping[str, Any], **options: Unpack[_Write]) -> Written[T]:
        return self._collection.patch((self._id, sort), merge, **options)

    def add(
        self,
        sort: str,
        amounts: Numbers,
        *,
        at_least: Numbers | None = None,
        at_most: Numbers | None = None,
        **options: Unpack[_Write],
    ) -> Written[T]:
        return self._collection.add((self._id, sort), amounts, at_least=at_least, at_most=at_most, **options)

    def edit(self, sort: str, **options: Unpack[_Edit]) -> Written[T]:
        return self._collection.edit((self._id, sort), **options)

    def update(
        self,
        sort: str,
        change: Callable[[T], Deferred[T]],
        *,
        default: T | None = None,
        ttl: Ttl | None = None,
        **options: Unpack[_Call],
    ) -> Written[T]:
        return self._collection.update((self._id, sort), change, default=default, ttl=ttl, **options)

    def delete(self, sort: str, **options: Unpack[_Guarded]) -> bool:
        return self._collection.delete((self._id, sort), **options)

    def delete_in_steps(self, sort: str, **options: Unpack[_Guarded]) -> Deletion:
        return self._collection.delete_in_steps((self._id, sort), **options)

    def delete_all(self, *, erase: bool = False, **options: Unpack[_Keyed]) -> int:
        return self._collection.delete_all(self._id, erase=erase, **options)

    def update_many(self, where: Where, **options: Unpack[_UpdateMany]) -> int:
        return self._collection.update_many(where, partition=self._id, **options)

    def delete_many(self, where: Where, *, strict: bool = True, **options: Unpack[_Call]) -> int:
        return self._collection.delete_many(where, partition=self._id, strict=strict, **options)

    def query(self, where: Where | None = None, **options: Unpack[_Query]) -> Query[T]:
        return self._collection.query(where, partition=self._id, **options)

    def list(self, **options: Unpack[_List]) -> Pages[Item[T]]:
        return self._collection.list(partition=self._id, **options)

    def count(self, where: Where | None = None, **options: Unpack[_Range]) -> int:
        return self._collection.count(where, partition=self._id, **options)

    def aggregate(self, where: Where | None = None, **options: Unpack[_Aggregate]) -> builtins.list[Group]:
        return self._collection.aggregate(where, partition=self._id, **options)

    def size(self, **options: Unpack[_Call]) -> Size:
        return self._collection.size(partition=self._id, **options)
