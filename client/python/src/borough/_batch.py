"""Batches of any length: how they are split, and what is known about each item after several attempts."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

from . import _errors as errors
from ._call import IdempotencyKey, Reply, Request
from ._errors import BoroughError
from ._json import Json, encoded, join
from ._ops import Op, Ref
from ._requests import bounded, changed_by, envelope, items, written_item
from ._results import Document, Written, read_document
from ._wire import BATCH_BYTES_MAX, BATCH_ITEMS_MAX

Result = Written[Any] | BoroughError

_PARTS_BYTES_MAX = BATCH_BYTES_MAX - 1024
# The same item gets these in every attempt.
_FINAL = errors.REMEMBERED | {"bad-id", "bad-parameter", "bad-request", "malformed-json", "too-large"}


class Writes:
    """One request of a batch.

    A retry resends all of it under the same key. The cluster records the key for each position, so it applies only the
    items that it has not applied yet. A shorter request would need another key, and could apply an item twice.
    """

    def __init__(self, collection: str) -> None:
        self.operation = f"batch write {collection}"
        self.ops: dict[int, Op] = {}
        self.is_for_order = False
        """An earlier request of its collection would have overtaken a write to the same id."""
        self._target = f"/v1/{collection}:batchWrite"
        self._parts: list[bytes] = []
        self._bytes = 0
        self._keys: set[tuple[str, str | None]] = set()
        self._results: dict[int, Result] = {}
        self._settled: set[int] = set()
        self._in_doubt: set[int] = set()

    def take(self, position: int, op: Op, part: bytes) -> bool:
        """Takes a document only once, because a retry could apply its first write after its second."""
        key = (op.id, op.sort)
        if len(self.ops) == BATCH_ITEMS_MAX or self._bytes + len(part) > _PARTS_BYTES_MAX or key in self._keys:
            return False
        self.ops[position] = op
        self._parts.append(part)
        self._keys.add(key)
        self._bytes += len(part)
        return True

    def request(self) -> Request[None]:
        body = envelope(self.operation, "writes", self._parts)
        changes = changed_by(self.ops.values())
        return Request(self.operation, "POST", self._target, self._read, body, write=True, changes=changes)

    def _read(self, reply: Reply) -> None:
        ops = list(self.ops.values())
        results = list(map(self._result, ops, items(reply, ops)))
        again = None
        for position, result in zip(self.ops, results, strict=True):
            if position in self._settled:
                continue
            self._results[position] = result
            if isinstance(result, Written) or result.type in _FINAL:
                self._settled.add(position)
                continue
            if result.outcome == "unknown":
                self._in_doubt.add(position)
            if result.retryable and result.type != "internal":
                again = result
        if again:
            raise errors.Unavailable(str(again), type=again.type)

    def _result(self, op: Op, item: Json) -> Result:
        if item["status"] < 300:
            return written_item(op, item)
        error = errors.from_problem(self.operation, item["problem"], if_absent=op._options["ifAbsent"])
        return written_item(op, item) if op.action == "delete" and isinstance(error, errors.DocumentNotFound) else error

    def too_costly(self) -> dict[int, Writes]:
        """A request for each write that the shared budget of work has refused.

        The cluster stores that refusal with the key, so no attempt of this request can still apply the write.
        """
        alone = {}
        for (position, op), part in zip(self.ops.items(), self._parts, strict=True):
            if len(self.ops) > 1 and _is_too_costly(self._results.get(position)):
                alone[position] = Writes(op.collection)
                alone[position].take(position, op, part)
        return alone

    def may_resend(self, position: int, results: Mapping[int, Result]) -> bool:
        """A deletion can cascade, so it keeps its order with the other kinds of write to its id."""
        own = self.ops[position]
        return all(
            not blocks(results[at], last=False) if at < position else _is_too_costly(results[at])
            for at, other in self.ops.items()
            if other.id == own.id and (other.action == "delete") != (own.action == "delete")
        )

    def results(self, key: IdempotencyKey, failure: BoroughError | None, in_doubt: bool) -> dict[int, Result]:
        """`failure` ended the attempts, and `in_doubt` says that the response to one of them was lost."""
        if isinstance(failure, errors.OutcomeUnknown) and isinstance(failure.__cause__, BoroughError):
            failure = failure.__cause__
        results: dict[int, Result] = {}
        for position in self.ops:
            result = self._results.get(position) or copy.copy(failure)
            assert result is not None, "a request without a response has failed"
            if isinstance(result, BoroughError):
                result.idempotency_key = key.text
                if position not in self._settled and (in_doubt or position in self._in_doubt):
                    result = errors.unknown(result, key.text)
            results[position] = result
        return results


def _is_too_costly(result: Result | None) -> bool:
    return isinstance(result, BoroughError) and result.type == "write-too-costly"


def split(ops: Sequence[Op]) -> list[Writes]:
    """The same writes always give the same requests, so that a caller can repeat a batch under its key.

    The writes to one id keep their order across collections, because references can make them depend on each other.
    """
    requests: list[Writes] = []
    # The number of the latest request with each.
    of_collection: dict[str, int] = {}
    of_id: dict[str, int] = {}
    for position, op in enumerate(ops):
        part = bounded(f"batch write {op.collection}", op._in_batch(), _PARTS_BYTES_MAX)
        number = of_collection.get(op.collection)
        overtakes = number is not None and number < of_id.get(op.id, 0)
        if number is None or overtakes or not requests[number].take(position, op, part):
            number = of_collection[op.collection] = len(requests)
            requests.append(Writes(op.collection))
            requests[number].take(position, op, part)
            requests[number].is_for_order = overtakes
        of_id[op.id] = number
    return requests


def last_writes(ops: Sequence[Op]) -> set[int]:
    """The positions of the writes that no later one depends on, by its document or through a cascade."""
    of_document = {(op.collection, op.id, op.sort): position for position, op in enumerate(ops)}
    of_kind = {(op.id, op.action == "delete"): position for position, op in enumerate(ops)}
    return {at for at in of_document.values() if of_kind.get((ops[at].id, ops[at].action != "delete"), 0) <= at}


def blocks(result: Result, *, last: bool) -> bool:
    """Whether the requests after this write must wait for a repeat. `last` says that none depends on it."""
    if last and isinstance(result, errors.OutcomeUnknown) and isinstance(result.__cause__, BoroughError):
        # Every repeat would get the same lasting refusal, and so never reach the other writes.
        return result.__cause__.retryable
    return isinstance(result, BoroughError) and result.retryable


def conclude(results: Sequence[Result]) -> list[Written[Any]]:
    written = [result for result in results if isinstance(result, Written)]
    failed = [result for result in results if isinstance(result, BoroughError)]
    if not failed:
        return written
    unknown = sum(error.outcome == "unknown" for error in failed)
    raise errors.BatchError(
        f"of {len(results)} writes, {len(failed) - unknown} failed and {unknown} have an unknown outcome; "
        f"the first error is: {failed[0]}",
        results=results,
        outcome="unknown" if unknown else "applied" if written else "not-applied",
        retryable=any(error.retryable for error in failed),
    )


class Reads:
    """One request of a batch read. A retry asks only for the documents that it still lacks."""

    def __init__(self, refs: Sequence[Ref], headers: Mapping[str, str]) -> None:
        if any(ref._where for ref in refs):
            raise errors.InvalidRequest("a batch read has no conditions; `where` needs a snapshot")
        self._missing = dict(enumerate(refs))
        self._found: list[Document[Json] | None] = [None] * len(refs)
        self.request = Request("batch get", "POST", "/v1:batchGet", self._read, self._body(), headers)

    def _body(self) -> bytes:
        keys = [
            encoded(collection=ref.collection, id=ref.id, sort=ref.sort, fields=ref._fields, expand=ref._expand)
            for ref in self._missing.values()
        ]
        return envelope("batch get", "keys", list(map(join, keys)))

    def _read(self, reply: Reply) -> list[Document[Json] | None]:
        failed = {}
        for position, item in zip(self._missing, items(reply, list(self._missing.values())), strict=True):
            if item["status"] == 200:
                self._found[position] = read_document(item)
            elif not isinstance(error := errors.from_problem("batch get", item["problem"]), errors.DocumentNotFound):
                failed[position] = error
        if not failed:
            return self._found
        self._missing = {position: self._missing[position] for position in failed}
        self.request.body = self._body()
        raise min(failed.values(), key=lambda error: error.retryable)
