"""The calls on one collection."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Iterable, Mapping
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar

from .. import _errors as errors
from .. import _requests as requests
from .. import _wire as wire
from .._aggregates import Aggregation, Group
from .._call import Reply, Request, backoff, in_time
from .._codec import PLAIN, Codec, warn_of_mistakes
from .._filters import OrderBy, Where, condition_text, filter_text, order_text
from .._json import ExactFloat, Json, encoded, expect, join, lossless, parser
from .._ops import Changes, Edits, Numbers, Op, Ops, Ref
from .._results import Deletion, Document, Item, Size, Written, typed
from .._wire import OMITTED, Duration, Expand, Key, Ttl
from .pages import AsyncListing, AsyncPages, AsyncQuery, Paging
from .partition import AsyncPartition
from .reads import get_by_key
from .runtime import Deferred, resolve, sleep
from .sender import Sender
from .watch import AsyncWatch, Images

if TYPE_CHECKING:
    import builtins

    from typing_extensions import Unpack

T = TypeVar("T")


class AsyncCollection(Generic[T]):
    """The documents of one collection. A key is an id, or `(id, sort)` in a sorted collection.

    Common arguments:
        timeout: The deadline of the call, including its retries.
        max_stale: Lets any replica that is at most this stale serve the read, and for `get` the client's cache.
        expand: Also loads the targets of these references, into each document's `expanded`.
        idempotency_key: Repeating the write with this key returns the first result and changes nothing.
        if_match: Writes only at this ETag, or with `"*"`, only if the document exists. `None` needs `if_absent`.
        returning: With `False`, the cluster neither sends the document nor keeps it for retries, and the result's
            `data` raises `BodyDropped`.
        partition: Only the items of this id. Omit it for every id; `None` is refused.
        start, end: Only a partition's sort keys from `start` up to but excluding `end`.
        ttl: The time to live. Without it, `put` and `create` use the collection's default, and others keep the expiry.
            `"none"` removes the expiry time.
    """

    def __init__(self, sender: Sender, name: str, codec: Codec[T]) -> None:
        self.name = name
        self.ops = Ops(name, codec)
        """Makes writes for the client's `transact` and `batch_write`."""
        self._sender, self._codec = sender.reading([codec]), codec

    def partition(self, id: str) -> AsyncPartition[T]:
        """The items of one id in a sorted collection. A missing id raises `InvalidRequest`."""
        return AsyncPartition(self, id)

    def ref(
        self, key: Key, *, fields: Iterable[str] | None = None, expand: Expand | None = None, where: Where | None = None
    ) -> Ref:
        """Names a document for the client's `batch_get`, with `fields` and `expand`, or `snapshot`, with `where`."""
        codec = self._codec if fields is None else PLAIN
        condition = condition_text(where)
        return Ref(self.name, *wire.split(key), wire.names(fields), condition, codec, wire.expansions(expand))

    async def get(
        self,
        key: Key,
        *,
        expand: Expand | None = None,
        max_stale: Duration | None = None,
        refresh_ahead: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Document[T] | None:
        """Reads a document. `None` means that Borough itself says there is none.

        Once the document expires within `refresh_ahead`, one reader gets it with `refresh` set.
        With `expand`, it neither uses nor fills the client's cache.
        """
        if wire.expansions(expand):
            if refresh_ahead is not None:
                raise errors.InvalidRequest("`refresh_ahead` cannot be combined with `expand`")
            # Unlike a URL, the body of a batch can name any field.
            return (await self.batch_get([key], expand=expand, max_stale=max_stale, timeout=timeout))[0]
        sender, cache = self._sender, self._sender.settings.cache
        # The cache does not know what a session has seen, and only the cluster can choose the reader that refreshes.
        if cache and max_stale is not None and sender.session is None and refresh_ahead is None:
            cached = await sender.get_cached(cache, (self.name, *wire.split(key)), wire.seconds(max_stale), timeout)
            return None if cached is None else typed(cached, self._codec)
        query = "" if refresh_ahead is None else wire.query_string(refreshAhead=wire.duration_text(refresh_ahead))
        request = requests.get(self.name, key, query, wire.freshness(max_stale))
        name, deadline = (self.name, *wire.split(key)), sender.settings.deadline(timeout)
        try:
            document = await (sender.send(request, timeout) if query else get_by_key(sender, request, name, deadline))
        except errors.DocumentNotFound:
            return None
        return None if document is None else typed(document, self._codec)

    async def get_stored(self, key: Key, *, timeout: Duration | None = None) -> Document[Json] | None:
        """Reads the latest version as it is stored, to write it under another key.

        It is a dictionary, whatever the model, without the `id` and `sort` that `get` adds. A fraction whose digits a
        float would change is a `Decimal`.
        """
        try:
            return await self._read_stored(key, self._sender.settings.deadline(timeout), lossless)
        except errors.DocumentNotFound:
            return None

    async def batch_get(
        self,
        keys: Iterable[Key],
        *,
        expand: Expand | None = None,
        max_stale: Duration | None = None,
        timeout: Duration | None = None,
    ) -> builtins.list[Document[T] | None]:
        """Reads any number of documents, in the order given."""
        if isinstance(keys, str):
            raise errors.InvalidRequest("batch_get takes a list of keys, not one string")
        return await self._sender.batch_get([self.ref(key, expand=expand) for key in keys], max_stale, timeout)

    async def create(
        self,
        value: T,
        *,
        ttl: Ttl | None = None,
        returning: bool = True,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Written[T]:
        """Stores a new document under its `id` field, or under a generated id. Raises `AlreadyExists`."""
        request = requests.create(self.name, self._codec, value, ttl, returning)
        return await self._sender.create(request, self._sender.settings.deadline(timeout), idempotency_key)

    async def put(
        self,
        key: Key,
        value: T,
        *,
        ttl: Ttl | None = None,
        if_match: str | None = OMITTED,
        if_absent: bool = False,
        returning: bool = True,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Written[T]:
        """Creates or replaces a document. With `if_absent`, an existing one raises `AlreadyExists`."""
        op = self.ops.put(key, value, ttl=ttl, if_match=if_match, if_absent=if_absent)
        return await self._write(op, idempotency_key, timeout, returning)

    async def patch(
        self,
        key: Key,
        merge: Mapping[str, Any],
        *,
        ttl: Ttl | None = None,
        if_match: str | None = OMITTED,
        returning: bool = True,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Written[T]:
        """Applies a merge patch, in which `None` removes a field. Raises `DocumentNotFound`."""
        op = self.ops.patch(key, merge, ttl=ttl, if_match=if_match)
        return await self._write(op, idempotency_key, timeout, returning)

    async def add(
        self,
        key: Key,
        amounts: Numbers,
        *,
        at_least: Numbers | None = None,
        at_most: Numbers | None = None,
        ttl: Ttl | None = None,
        if_match: str | None = OMITTED,
        returning: bool = True,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Written[T]:
        """Adds to counters exactly, within inclusive bounds. Raises `OutOfBounds` or `DocumentNotFound`."""
        op = self.ops.add(key, amounts, at_least=at_least, at_most=at_most, ttl=ttl, if_match=if_match)
        return await self._write(op, idempotency_key, timeout, returning)

    async def edit(
        self,
        key: Key,
        *,
        ttl: Ttl | None = None,
        if_match: str | None = OMITTED,
        returning: bool = True,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
        **changes: Unpack[Changes],
    ) -> Written[T]:
        """Changes a document in one atomic write, without reading it first.

        The changes are `merge`, `set`, `add` (with `at_least` and `at_most`), `append`, `add_to_set` and `remove`. A
        stored document must match `where`. If there is none, they apply to `or_create`, which lives for `create_ttl`.
        """
        op = self.ops.edit(key, ttl=ttl, if_match=if_match, **changes)
        return await self._write(op, idempotency_key, timeout, returning)

    async def delete(
        self,
        key: Key,
        *,
        if_match: str | None = OMITTED,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        """Deletes a document, and returns whether there was one."""
        try:
            await self._write(self.ops.delete(key, if_match=if_match), idempotency_key, timeout)
        except errors.DocumentNotFound:
            return False
        return True

    async def delete_in_steps(
        self,
        key: Key,
        *,
        if_match: str | None = OMITTED,
        idempotency_key: str | None = None,
        timeout: Duration | None = None,
    ) -> Deletion:
        """Deletes a document after a cascade of any size. It is not atomic, and `timeout` covers all its steps.

        If it stops halfway, it raises `OutcomeUnknown` with `deleted` and `unset`. Another call continues it.
        """
        return await self._sender.delete_in_steps(self.ops.delete(key, if_match=if_match), timeout, idempotency_key)

    async def _write(self, op: Op, key: str | None, timeout: Duration | None, returning: bool = True) -> Written[T]:
        return await self._sender.write(requests.write(op, returning), self._sender.settings.deadline(timeout), key)

    async def update(
        self,
        key: Key,
        change: Callable[[T], Deferred[T]],
        *,
        default: T | None = None,
        ttl: Ttl | None = None,
        timeout: Duration | None = None,
    ) -> Written[T]:
        """Replaces a document with `change(document)`, and starts over if another writer came first.

        The fields that it does not change stay as they are stored, also those that the model ignores or excludes.
        `change` can run several times, but at most one of its results is stored. A missing document counts as
        `default`, or raises `DocumentNotFound`. After `OutcomeUnknown`, another call could apply the change twice.
        """
        deadline, conflicts = self._sender.settings.deadline(timeout), 0
        while True:
            try:
                current = await self._read_stored(key, deadline, ExactFloat)
                value, encode = self._codec.open(_key_fields(current), current.data)
            except errors.DocumentNotFound:
                if default is None:
                    raise
                current, value, encode = None, copy.deepcopy(default), self._codec.encode
            body = encode(await resolve(change(value)))
            try:
                return await self._replace(key, current, body, ttl, deadline)
            except errors.PreconditionFailed:
                conflicts += 1
                pause = backoff(conflicts, first=0.005, most=0.2)
                if not in_time(pause, deadline):
                    raise
            except errors.OutcomeUnknown as error:
                # The caller cannot send the same bytes again.
                error.idempotency_key, error.retryable = None, False
                raise
            await sleep(pause)

    async def _read_stored(self, key: Key, deadline: float, fraction: Callable[[str], Any]) -> Document[Json]:
        """Reads the latest version. `fraction` replaces `float`, so that numbers keep their digits if written back."""
        request = requests.get(self.name, key, "?view=stored", {"cache-control": "no-cache"})
        if self._sender.settings.parse is not parser(Decimal):
            read = request.read
            request.read = lambda reply: read(dataclasses.replace(reply, parse=parser(fraction)))
        return await self._sender.run(self._sender.call(request, deadline))

    async def _replace(
        self, key: Key, current: Document[Json] | None, body: bytes, ttl: Ttl | None, deadline: float
    ) -> Written[T]:
        etag = current.etag if current else None
        if current is None or ttl is not None:
            op = self.ops._op(key, "put", {"document": body}, ttl, etag, current is None)
            return await self._sender.write(requests.write(op), deadline, None)
        # A put would replace the expiry time, or its absence, with the collection's default. A restore keeps it.
        keys = _key_fields(current)
        record = encoded(**keys, expires=current.expires and current.expires.isoformat()) | {"document": body}
        op = self.ops._op(key, "restore", {"record": join(record)}, None, etag)
        try:
            [written] = await self._sender.batch_write([op], deadline, None)
        except errors.BatchError as error:
            failure = expect(errors.BoroughError, error.results[0])
            raise failure from failure.__cause__
        document = keys | self._sender.settings.parse(body.decode())
        return dataclasses.replace(written, expires=current.expires, _document=document)

    async def delete_all(
        self, id: str, *, erase: bool = False, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> int:
        """Deletes all items of an id, in atomic steps of up to 1,000, and returns their number.

        `erase` also removes their copies from stored responses, change records and backlogs.
        """
        return await self._sender.delete_all(self.name, id, erase, timeout, idempotency_key)

    async def update_many(
        self,
        where: Where,
        *,
        partition: str = OMITTED,
        scan: bool = False,
        strict: bool = True,
        ttl: Ttl | None = None,
        timeout: Duration | None = None,
        **changes: Unpack[Edits],
    ) -> int:
        """Applies the changes of `edit` to the documents that `query` finds, and returns their number.

        It is not atomic. A document that no longer matches is skipped, and none is changed twice. `timeout` covers each
        request. An error has the `count` so far, and is `OutcomeUnknown` if any document was or may have been changed.
        """
        if unexpected := changes.keys() - Edits.__annotations__.keys():
            raise TypeError(f"update_many() got an unexpected keyword argument {min(unexpected)!r}")
        change = {"update": join(self.ops.edit("_", **changes)._members)} | encoded(ttl=wire.ttl_text(ttl))
        return await self._write_many(change, where, partition, scan, strict, timeout)

    async def delete_many(
        self,
        where: Where,
        *,
        partition: str = OMITTED,
        scan: bool = False,
        strict: bool = True,
        timeout: Duration | None = None,
    ) -> int:
        """Deletes the documents that `query` finds, in the way of `update_many`, and returns their number.

        Unless `strict=False`, both refuse a likely mistake, such as the misspelled `stauts != "paid"`. An update may
        test a field that it changes, although no document has it.
        """
        return await self._write_many({}, where, partition, scan, strict, timeout)

    async def _write_many(
        self, change: dict[str, bytes], where: Where, partition: str, scan: bool, strict: bool, timeout: Duration | None
    ) -> int:
        condition, id = filter_text(where), wire.partition(partition)
        if where is None or (condition is None and id is None and not scan):
            message = "without a condition, every document would change; pass `{}` and `scan=True` to allow that"
            raise errors.InvalidRequest(message, count=0)
        members = encoded(filter=condition, scan=scan) | _strictness(strict) | change
        return await self._sender.write_many(self._path(partition), members, timeout)

    def query(
        self,
        where: Where | None = None,
        *,
        order_by: OrderBy | None = None,
        expand: Expand | None = None,
        partition: str = OMITTED,
        start: str | None = None,
        end: str | None = None,
        limit: int | None = None,
        skip: int | None = None,
        page_size: int | None = None,
        scan: bool = False,
        strict: bool | None = None,
        max_stale: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncQuery[T]:
        """The documents that match. An index must narrow `where`, unless you name a `partition` or allow a `scan`.

        Nodes sort if no index has the order. Nothing is sent until you read the result. `timeout` covers each page.
        A clear mistake raises `InvalidRequest`, and a likely one is logged. `strict` makes both raise, or neither.
        """
        # `target` can read an expanded document with any model.
        sender = self._sender.exact() if expand else self._sender
        paging = Paging(sender, self._path(partition), limit, page_size, wire.freshness(max_stale), timeout)
        members = encoded(filter=filter_text(where), orderBy=order_text(order_by), skip=skip, scan=scan)
        members |= encoded(start=start, end=end, expand=wire.expansions(expand)) | _strictness(strict)
        return AsyncQuery(paging, members, self._codec)

    def list(
        self,
        partition: str = OMITTED,
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        page_size: int | None = None,
        max_stale: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncPages[Item[T]]:
        """All documents, or the items of one id with sort keys from `start` up to but excluding `end`."""
        path = self._path(partition) + ("" if partition is OMITTED else ":list")
        paging = Paging(self._sender, path, limit, page_size, wire.freshness(max_stale), timeout)
        return AsyncListing(paging, {"start": start, "end": end, "reverse": "true" if reverse else None}, self._codec)

    async def count(
        self,
        where: Where | None = None,
        *,
        partition: str = OMITTED,
        start: str | None = None,
        end: str | None = None,
        max_stale: Duration | None = None,
        timeout: Duration | None = None,
    ) -> int:
        """Counts exactly. Without a `partition`, `where` needs an index, as in `query`."""
        if partition is not OMITTED:
            select: dict[str, Aggregation] = {"n": {"count": True}}
            [group] = await self.aggregate(
                where, select=select, partition=partition, start=start, end=end, max_stale=max_stale, timeout=timeout
            )
            return expect(int, group.values["n"])
        if start is not None or end is not None:
            raise errors.InvalidRequest("`start` and `end` need a `partition`")
        target = f"/v1/{self.name}:count" + wire.query_string(filter=filter_text(where))

        def read(reply: Reply) -> int:
            body = reply.json()
            count = expect(int, body["count"])
            warn_of_mistakes(body)
            return count

        request = Request(f"count {self.name}", "GET", target, read, headers=wire.freshness(max_stale))
        return await self._sender.send(request, timeout)

    async def aggregate(
        self,
        where: Where | None = None,
        *,
        group_by: Iterable[str] = (),
        select: Mapping[str, Aggregation] | None = None,
        order_by: OrderBy | None = None,
        limit: int | None = None,
        partition: str = OMITTED,
        start: str | None = None,
        end: str | None = None,
        scan: bool = False,
        strict: bool | None = None,
        max_stale: Duration | None = None,
        timeout: Duration | None = None,
    ) -> builtins.list[Group]:
        """Computes the values of `select` for each group of matches. Without `group_by`, there is one.

        The groups ascend, unless `order_by` has names of `select` or fields of `group_by`. `limit` keeps the first.
        A path such as `.lines[].sku` in `group_by` counts a document once for each distinct element, and one such as
        `.lines[].qty` in `select` then adds each line to its own group.
        It needs an index as `query` does. Fractions are floats, except for a model's `Decimal` fields, or if the
        client has `decimals=True`.
        """
        fields = [group_by] if isinstance(group_by, str) else list(group_by)
        members = encoded(filter=filter_text(where), groupBy=fields or None, select=select, scan=scan)
        members |= encoded(start=start, end=end, orderBy=order_text(order_by), limit=limit) | _strictness(strict)
        request = requests.aggregate(self._path(partition), members, wire.freshness(max_stale))
        groups = await self._sender.send(request, timeout)
        return [self._codec.with_decimals(group, select or {}) for group in groups]

    async def size(self, partition: str = OMITTED, *, timeout: Duration | None = None) -> Size:
        """The stored bytes of the collection or of one id."""

        def read(reply: Reply) -> Size:
            size = reply.json()
            return Size(expect(int, size["bytes"]), size.get("maxBytes"))

        request = Request(f"size of {self.name}", "GET", f"{self._path(partition)}:size", read)
        return await self._sender.send(request, timeout)

    async def watch(
        self,
        *,
        start: Literal["now", "oldest", "documents"] = "now",
        token: str | None = None,
        images: Images | None = None,
        slice: tuple[int, int] | None = None,
        page_size: int | None = None,
    ) -> AsyncWatch[T]:
        """Starts following the changes. No write after this call returns is missed.

        Args:
            start: With `documents`, all documents come first, followed by a `complete` event.
            token: An earlier watch's `token`. It overrides `start`.
            images: Asks for fewer documents than are recorded.
            slice: `(k, n)` follows part k of n equal parts of the ids, counting from 1.
        """
        part = None if slice is None else f"{slice[0]}/{slice[1]}"
        parameters = {"from": start, "images": images, "slice": part, "pageSize": page_size}
        return await AsyncWatch(self._sender, self._path(), parameters, token, self._codec)._start()

    def _path(self, partition: str = OMITTED) -> str:
        id = wire.partition(partition)
        return f"/v1/{self.name}" if id is None else wire.partition_path(self.name, id)


def _key_fields(document: Document[Json]) -> Json:
    return {"id": document.id} if document.sort is None else {"id": document.id, "sort": document.sort}


def _strictness(strict: bool | None) -> dict[str, bytes]:
    """`encoded` would leave out `False`, which is not the default here."""
    return {} if strict is None else {"strict": b"true" if strict else b"false"}
