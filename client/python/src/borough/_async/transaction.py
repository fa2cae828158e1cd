"""Transactions as functions: reads note their versions, writes wait, and one request commits both or starts over."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from .. import _errors as errors
from .. import _requests as requests
from .. import _wire as wire
from .._cache import Name
from .._call import backoff, in_time
from .._codec import PLAIN, Codec
from .._json import Json
from .._ops import Changes, Op, Ops
from .._results import Document, typed
from .._wire import Key, Ttl
from .collection import AsyncCollection
from .runtime import Deferred, resolve, sleep
from .sender import Sender

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")
R = TypeVar("R")


class AsyncTransaction:
    """One run of the function of `transaction`. Read a document before you write it, and write it only once.

    The writes take the arguments of the collection's methods, and are sent when the function returns.
    """

    def __init__(self, sender: Sender, deadline: float) -> None:
        self._sender, self._deadline = sender, deadline
        self._reads: dict[Name, Document[Json] | None] = {}
        self._writes: dict[Name, Op] = {}
        self._is_over = False

    async def get(self, collection: AsyncCollection[T], key: Key) -> Document[T] | None:
        """Reads a document, which must be unchanged at the commit. A second read gives the same result."""
        name = (collection.name, *wire.split(key))
        self._check_unwritten(name)
        if name not in self._reads:
            self._reads.setdefault(name, await self._read(name, collection._codec))
        document = copy.deepcopy(self._reads[name])
        return None if document is None else typed(document, collection._codec)

    def put(self, collection: AsyncCollection[T], key: Key, value: T, *, ttl: Ttl | None = None) -> None:
        """Creates or replaces a document."""
        self._write(collection.ops.put(key, value, ttl=ttl))

    def patch(
        self, collection: AsyncCollection[Any], key: Key, merge: Mapping[str, Any], *, ttl: Ttl | None = None
    ) -> None:
        """Applies a merge patch to a document that must exist."""
        self._write(collection.ops.patch(key, merge, ttl=ttl))

    def edit(
        self, collection: AsyncCollection[Any], key: Key, *, ttl: Ttl | None = None, **changes: Unpack[Changes]
    ) -> None:
        """Changes fields, counters and arrays."""
        self._write(
            collection.ops.edit(key, ttl=ttl, if_match=wire.OMITTED, if_exists=False, returning=False, **changes)
        )

    def delete(self, collection: AsyncCollection[Any], key: Key) -> None:
        """Deletes a document, if there is one."""
        self._write(collection.ops.delete(key, if_exists=True))

    async def _read(self, name: Name, codec: Codec[Any] = PLAIN) -> Document[Json] | None:
        collection, id, sort = name
        request = requests.get(collection, id if sort is None else (id, sort), "", {"cache-control": "no-cache"})
        sender = self._sender.reading([codec])
        try:
            return await sender.run(sender.call(request, self._deadline))
        except errors.DocumentNotFound:
            return None

    async def _conflict(self, ops: list[Op], error: errors.BoroughError) -> errors.BoroughError | None:
        """The conflict behind a refusal, if any. The cluster names one failure, which can hide an outdated read."""
        if isinstance(error, errors.PreconditionFailed) and error.op is not None and _is_outdated(ops, error.op, error):
            return error
        for name, before in list(self._reads.items()):
            now = await self._read(name)
            if (now and now.etag) != (before and before.etag):
                message = f"transaction: {'/'.join(filter(None, name))} has changed since it was read"
                return errors.PreconditionFailed(message, status=412, type="precondition-failed")
        return None

    def _write(self, op: Op) -> None:
        self._check_unwritten(name := (op.collection, op.id, op.sort))
        self._writes[name] = op

    def _check_unwritten(self, name: Name) -> None:
        if self._is_over:
            raise errors.InvalidRequest("the transaction's function has returned")
        if name in self._writes:
            document = "/".join(filter(None, name))
            raise errors.InvalidRequest(f"the transaction has written {document}; read it first, and write it once")

    def _ops(self) -> list[Op]:
        # Writes keep their order, because a deletion cascades at once.
        only_read = [name for name in self._reads if name not in self._writes]
        return [self._op(name) for name in (*only_read, *self._writes)]

    def _op(self, name: Name) -> Op:
        op = self._writes.get(name)
        if op and name not in self._reads:
            return op
        found, (collection, id, sort) = self._reads[name], name
        if op is None or (op.action == "delete" and found is None):
            op = Ops(collection, PLAIN).check(id if sort is None else (id, sort))
        version = {"ifMatch": found and found.etag, "ifAbsent": found is None, "ifExists": False}
        return replace(op, _options=op._options | version)


def _is_outdated(ops: list[Op], position: int, error: errors.PreconditionFailed) -> bool:
    """Whether the failure shows that the document has changed since it was read."""
    op = ops[position]
    # A write also fails if the transaction's own cascade has deleted its document.
    if op._options["ifMatch"] and any(other.action == "delete" and other.id == op.id for other in ops[:position]):
        return False
    needs_document = op.action in ("patch", "update") and "orCreate" not in op._members
    return error.field != "if" and bool(op._options["ifMatch"] or (op._options["ifAbsent"] and not needs_document))


async def run(sender: Sender, function: Callable[[AsyncTransaction], Deferred[R]], deadline: float) -> R:
    conflicts = 0
    while True:
        transaction = AsyncTransaction(sender, deadline)
        try:
            result: R = await resolve(function(transaction))
        finally:
            transaction._is_over = True
        if not (ops := transaction._ops()):
            return result
        request = requests.transact(ops)
        # `AlreadyExists` would be wrong for a change of a document that was read as missing.
        request.if_absent = lambda _: False
        try:
            await sender.write(request, deadline, None)
            return result
        except errors.OutcomeUnknown as error:
            # The caller cannot send the same bytes again.
            error.idempotency_key, error.retryable = None, False
            raise
        except errors.BoroughError as error:
            is_refusal = error.outcome == "not-applied" and not error.retryable
            if not is_refusal or (conflict := await transaction._conflict(ops, error)) is None:
                raise
        conflicts += 1
        if not in_time(pause := backoff(conflicts, first=0.005, most=0.2), deadline):
            raise conflict
        await sleep(pause)
