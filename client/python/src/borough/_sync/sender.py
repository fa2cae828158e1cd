# Generated from _async/sender.py by scripts/generate.py. Do not edit.
"""Runs requests, and the calls that take several."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from .. import _batch as batch
from .. import _errors as errors
from .. import _requests as requests
from .._cache import Cache, Entry, Name
from .._call import Broken, Call, IdempotencyKey, Request, Settings
from .._codec import Codec
from .._errors import BoroughError
from .._http import Outgoing
from .._json import Json, parser, spelled
from .._ops import Op, Ref
from .._results import Deletion, Document, Written, typed
from .._routers import PROBE_SECONDS
from .._session import Session
from .._wire import BATCH_ITEMS_MAX, Duration, freshness, partition_path
from .runtime import Connections, Deferred, Interrupted, resolve, sleep

R = TypeVar("R")
Token = str | Callable[[], Deferred[str]]


@dataclass
class Sender:
    settings: Settings
    connections: Connections
    token: Token | None = field(repr=False)
    session: Session | None = None

    def exact(self) -> Sender:
        """The same, but the floats in its responses keep their digits, for a model's `Decimal` fields."""
        if self.settings.parse is not parser(float):
            return self
        return replace(self, settings=replace(self.settings, parse=parser(spelled)))

    def reading(self, codecs: Iterable[Codec[Any]]) -> Sender:
        """The sender for documents of these types."""
        return self.exact() if any(codec.has_model for codec in codecs) else self

    def call(self, request: Request[R], deadline: float, key: IdempotencyKey | None = None) -> Call[R]:
        return Call(self.settings, self.session, request, deadline, key)

    def run(self, call: Call[R]) -> R:
        try:
            while True:
                for router in self.settings.routers.claim_probes():
                    self.connections.start_probe(router, self._probe)
                try:
                    request = call.begin(self.current_token(call.request.operation, call.deadline))
                    try:
                        response = self.connections.send(
                            call.router, request, call.attempt_deadline, call.request.background
                        )
                    except Broken as broken:
                        raise call.broken(broken) from broken.cause
                    except Interrupted:
                        # A caller with a shorter timeout of its own would meet a silent router again and again.
                        self.settings.routers.avoid(call.router)
                        raise
                    return call.received(response)
                except BoroughError as error:
                    pause = call.pause(error, renews_token=callable(self.token))
                sleep(pause)
        finally:
            if self.settings.cache and call.request.changes:
                self.settings.cache.wrote(call.request.changes)

    def _probe(self, router: str) -> None:
        request = Outgoing("GET", "/readyz", dict(self.settings.headers), None)
        with suppress(Broken):
            status, _, _ = self.connections.send(router, request, time.monotonic() + PROBE_SECONDS, True)
            self.settings.routers.probed(router, status)

    def current_token(self, operation: str, deadline: float) -> str | None:
        if not callable(self.token):
            return self.token
        try:
            token: str = resolve(self.token(), deadline)
        except Exception as error:
            raise errors.Unauthorized(f"{operation}: the token provider failed: {error!r}", retryable=True) from error
        return token

    def get_cached(
        self, cache: Cache, name: Name, bound: float, timeout: Duration | None
    ) -> Document[Json] | None:
        deadline = self.settings.deadline(timeout)
        try:
            token = self.current_token("get", deadline)
        except errors.Unauthorized:
            # No entry has this token. The attempts below ask the provider again.
            token = ""
        cached = cache.look_up(token, name, bound)
        if isinstance(cached, Entry):
            return Document(name[1], name[2], self.settings.parse(cached.body.decode()), cached.etag, cached.expires)
        call = self.call(requests.get_for_cache(name, cached), deadline)
        try:
            found = self.run(call)
        except errors.DocumentNotFound:
            found = None
        cache.store(call.token, name, cached, found)
        return None if found is None else found.document

    def create(self, request: Request[Written[R]], deadline: float, idempotency_key: str | None) -> Written[R]:
        """Only the response tells the cache which document has changed."""
        changed: list[str] | None = None
        try:
            written = self.write(request, deadline, idempotency_key)
            changed = [written.id]
            return written
        except BoroughError as error:
            changed = [] if error.outcome == "not-applied" else None
            raise
        finally:
            if self.settings.cache:
                self.settings.cache.wrote(changed)

    def send(self, request: Request[R], timeout: Duration | None) -> R:
        return self.run(self.call(request, self.settings.deadline(timeout) + request.wait))

    def write(self, request: Request[R], deadline: float, idempotency_key: str | None) -> R:
        with self.settings.keyed(idempotency_key) as key:
            return self.run(self.call(request, deadline, key))

    def batch_get(
        self, refs: Sequence[Ref], max_stale: Duration | None, timeout: Duration | None
    ) -> list[Document[Any] | None]:
        deadline, found = self.settings.deadline(timeout), []
        sender = self.exact() if any(ref._expand or ref._codec.has_model for ref in refs) else self
        for start in range(0, len(refs), BATCH_ITEMS_MAX):
            reads = batch.Reads(refs[start : start + BATCH_ITEMS_MAX], freshness(max_stale))
            call = sender.call(reads.request, deadline)
            found += sender.run(call)
        return [document and typed(document, ref._codec) for ref, document in zip(refs, found, strict=True)]

    def batch_write(self, ops: Sequence[Op], deadline: float, idempotency_key: str | None) -> list[Written[Any]]:
        seconds = deadline - time.monotonic()
        parts = batch.split(ops)
        results: dict[int, batch.Result] = {}
        with self.settings.keyed(idempotency_key) as key:
            stopped = False
            last_writes = batch.last_writes(ops)
            for number, writes in enumerate(parts):
                # There can be one such request for every write, which the caller's deadline does not allow for.
                if writes.is_for_order:
                    deadline = time.monotonic() + seconds
                if stopped:
                    failure = errors.Unavailable(f"{writes.operation}: not sent, because an earlier write failed")
                    latest = writes.results(key, failure, key.in_doubt)
                else:
                    latest = self._write_part(writes, deadline, key, number)
                for position, alone in writes.too_costly().items():
                    if not writes.may_resend(position, latest):
                        continue
                    # The key depends on no other write's result, so a repeat of the batch uses the same one.
                    latest |= self._write_part(alone, deadline, key, len(parts) + position)
                results |= latest
                # Later writes must not overtake one that is still in flight, or that a repeat would apply.
                stopped = any(batch.blocks(latest[position], last=position in last_writes) for position in writes.ops)
            return batch.conclude([results[position] for position in range(len(ops))])

    def _write_part(
        self, writes: batch.Writes, deadline: float, key: IdempotencyKey, number: int
    ) -> dict[int, batch.Result]:
        call = self.call(writes.request(), deadline, key.part(number))
        try:
            self.run(call)
        except BoroughError as error:
            return writes.results(key, error, call.in_doubt)
        return writes.results(key, None, call.in_doubt)

    def delete_in_steps(self, op: Op, timeout: Duration | None, idempotency_key: str | None) -> Deletion:
        deadline, deleted, unset, number, done = self.settings.deadline(timeout), 0, 0, 0, False
        with self.settings.keyed(idempotency_key) as key:
            while not done:
                request = requests.delete_step(op, is_first=number == 0)
                try:
                    step, done = self.run(self.call(request, deadline, key.part(number)))
                except BoroughError as error:
                    if number == 0:
                        raise
                    message = f"{error}; stopped after deleting {deleted} documents and unsetting {unset} references"
                    progress = {"outcome": "unknown", "idempotency_key": key.text, "deleted": deleted, "unset": unset}
                    details = {**vars(error), "retryable": error.retryable, **progress}
                    raise errors.OutcomeUnknown(message, **details) from error
                deleted, unset, number = deleted + step.deleted, unset + step.unset, number + 1
        return Deletion(deleted, unset)

    def delete_all(
        self, scope: str, id: str, erase: bool, timeout: Duration | None, idempotency_key: str | None
    ) -> int:
        """`scope` is a collection, or `partitions` for all of them."""
        request = requests.delete_all(partition_path(scope, id), id, erase)
        deadline, total, number, done = self.settings.deadline(timeout), 0, 0, False
        with self.settings.keyed(idempotency_key) as key:
            while not done:
                try:
                    deleted, done = self.run(self.call(request, deadline, key.part(number)))
                except BoroughError as error:
                    if (total or (erase and number)) and error.outcome == "not-applied":
                        raise errors.unknown(error, key.text) from error
                    raise
                total, number = total + deleted, number + 1
        return total

    def write_many(self, path: str, members: Mapping[str, bytes], timeout: Duration | None) -> int:
        """Sends the steps that the cluster hands out. New ones come before those that wait."""
        count, in_doubt = 0, False
        steps: list[str | None] = [None]
        try:
            while steps:
                request = requests.write_many(path, members, steps.pop())
                try:
                    with self.settings.keyed(None) as key:
                        call = self.call(request, self.settings.deadline(timeout), key)
                        changed, later = self.run(call)
                finally:
                    if self.settings.cache and request.write:
                        self.settings.cache.wrote(None)
                # An attempt whose response was lost may have come further than its retry.
                count, in_doubt = count + changed, in_doubt or call.in_doubt
                steps += reversed(later)
        except BoroughError as cause:
            place = "" if cause.stopped_at is None else f" at {cause.stopped_at!r}"
            message = f"{cause}; stopped{place} after changing {count} documents"
            error = errors.unknown(cause, None) if (count or in_doubt) and cause.outcome == "not-applied" else cause
            # No key covers the whole call.
            error.args, error.count, error.idempotency_key = (message,), count, None
            if error.outcome == "unknown":
                error.retryable = False
            raise error from error.__cause__
        return count
