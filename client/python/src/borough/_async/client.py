"""The client: its settings, and the calls that span collections."""

from __future__ import annotations

import copy
import dataclasses
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload

from .. import _requests as requests
from .. import _wire as wire
from .._cache import Cache
from .._call import Settings
from .._codec import PLAIN, Codec
from .._errors import InvalidRequest
from .._json import Json, parser
from .._ops import Op, Ref
from .._results import Document, Written, typed
from .._routers import Ca, Routers
from .._session import Session
from .._wire import Duration
from .collection import AsyncCollection
from .runtime import Connections, Deferred
from .sender import Sender, Token
from .subscription import AsyncSubscription
from .transaction import AsyncTransaction, run
from .watch import AsyncWatch, Images

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")


class AsyncClient:
    """A client for one cluster. Make one and share it; it connects on first use."""

    def __init__(
        self,
        routers: str | Sequence[str] | None = None,
        *,
        token: Token | None = None,
        ca: Ca | None = None,
        timeout: Duration = 5,
        max_connections: int = 100,
        headers: Mapping[str, str] | None = None,
        decimals: bool = False,
        decimals_as_numbers: bool | None = None,
        cache_bytes: int = 0,
        cache_entries: int = 10_000,
        follow_leader: bool = False,
        transport: Literal["socket", "httpx"] | None = None,
    ) -> None:
        """
        Args:
            routers: One URL or several. Without any, `BOROUGH_ROUTER`, `BOROUGH_TOKEN` and `BOROUGH_CA` apply.
            token: A bearer token, or a function that returns the current one. It is called for every attempt.
            ca: A PEM file with the CAs to trust, or an `ssl.SSLContext`.
            timeout: The deadline of a call that sets none. It covers all attempts.
            max_connections: Calls beyond this number wait. Watches, workers and asyncio's combined reads do not count.
            headers: More headers for every request.
            decimals: In dictionaries, read numbers with a fraction or an exponent as `Decimal` instead of `float`.
            decimals_as_numbers: `False` stores a model's `Decimal` as a string. `True` also sets `decimals`.
            cache_bytes: Keeps up to this many bytes of documents, for `get` with `max_stale`. Zero keeps none.
            cache_entries: Keeps no more than this many documents.
            follow_leader: Prefers the one of `routers` that runs inside the leader's node. Use it only with leader
                leases, because it makes one machine serve all reads.
            transport: `socket`, the default, or the slower `httpx`, for tools that mock or trace that library.
        """
        if routers is None:
            routers = os.environ.get("BOROUGH_ROUTER") or "http://127.0.0.1:8080"
            token = token or os.environ.get("BOROUGH_TOKEN") or None
            ca = ca or os.environ.get("BOROUGH_CA") or None
        if max_connections < 1:
            raise InvalidRequest("`max_connections` must be at least 1")
        if cache_bytes < 0 or cache_entries < 1:
            raise InvalidRequest("`cache_bytes` must not be below zero, and `cache_entries` must be at least 1")
        if transport not in (None, "socket", "httpx"):
            raise InvalidRequest('`transport` must be "socket" or "httpx"')
        extra = {wire.header_name(name): wire.header_value(name, value) for name, value in (headers or {}).items()}
        settings = Settings(
            Routers(routers, follow_leader),
            wire.seconds(timeout),
            {"user-agent": "borough-python", **extra},
            parser(Decimal if decimals or decimals_as_numbers else float),
            Cache(cache_bytes, cache_entries) if cache_bytes else None,
        )
        self._sender = Sender(settings, Connections(transport, settings.routers.tls(ca), max_connections), token)
        self._as_numbers = decimals_as_numbers is not False

    @overload
    def collection(self, name: str) -> AsyncCollection[Json]: ...
    @overload
    def collection(self, name: str, model: type[T]) -> AsyncCollection[T]: ...
    def collection(self, name: str, model: type[Any] | None = None) -> AsyncCollection[Any]:
        """A collection's documents: dictionaries, a `TypedDict`, or with pydantic, its models and dataclasses."""
        return AsyncCollection(self._sender, wire.collection_name(name), Codec(model, self._as_numbers))

    @overload
    def subscription(self, name: str) -> AsyncSubscription[Json]: ...
    @overload
    def subscription(self, name: str, model: type[T]) -> AsyncSubscription[T]: ...
    def subscription(self, name: str, model: type[Any] | None = None) -> AsyncSubscription[Any]:
        """A subscription's jobs, whose documents have this model."""
        codec: Codec[Any] = Codec(model)
        return AsyncSubscription(self._sender.reading([codec]), name, codec)

    def session(self, token: str | None = None) -> Self:
        """A client whose reads can go to any replica, and see at least what it has written or read.

        It shares this client's connections. Pass an earlier `session_token` to continue that session.
        """
        client = copy.copy(self)
        client._sender = dataclasses.replace(self._sender, session=Session(token))
        return client

    @property
    def session_token(self) -> str | None:
        """What this session has seen so far."""
        return self._sender.session.token if self._sender.session else None

    async def transact(
        self, ops: Iterable[Op], *, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> list[Written[Any]]:
        """Applies up to 1,000 operations, all or none. An error's `op` is the position of the one that failed."""
        if not (ops := list(ops)):
            return []
        deadline = self._sender.settings.deadline(timeout)
        sender = self._sender.reading(op._codec for op in ops)
        return await sender.write(requests.transact(ops), deadline, idempotency_key)

    async def transaction(
        self, function: Callable[[AsyncTransaction], Deferred[T]], *, timeout: Duration | None = None
    ) -> T:
        """Runs `function`, commits its writes if no document that it has read has changed, and returns its result.

        After a conflict it runs again, until `timeout`, so it must have no other effects. Queries are no part of the
        transaction. After `OutcomeUnknown`, another call could apply the writes twice.
        """
        return await run(self._sender, function, self._sender.settings.deadline(timeout))

    async def snapshot(self, refs: Iterable[Ref], *, timeout: Duration | None = None) -> list[Document[Any] | None]:
        """Reads up to 1,000 documents at one moment."""
        refs = list(refs)
        sender = self._sender.reading(ref._codec for ref in refs)
        found = await sender.send(requests.snapshot(refs), timeout) if refs else []
        return [document and typed(document, ref._codec) for ref, document in zip(refs, found, strict=True)]

    async def batch_get(
        self, refs: Iterable[Ref], *, max_stale: Duration | None = None, timeout: Duration | None = None
    ) -> list[Document[Any] | None]:
        """Reads any number of documents from any collections, in the order given. It is no snapshot."""
        return await self._sender.batch_get(list(refs), max_stale, timeout)

    async def batch_write(
        self, ops: Iterable[Op], *, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> list[Written[Any]]:
        """Applies any number of writes, each by itself, and those to one id in order.

        Raises `BatchError` with all results unless all succeed. Repeating the whole batch with that error's
        `idempotency_key` applies only what is missing.
        """
        return await self._sender.batch_write(list(ops), self._sender.settings.deadline(timeout), idempotency_key)

    async def delete_partition(
        self, id: str, *, erase: bool = False, idempotency_key: str | None = None, timeout: Duration | None = None
    ) -> int:
        """Deletes the documents of this id in every collection, in atomic steps, and returns their number.

        `erase` also removes their copies from stored responses, change records and backlogs.
        """
        return await self._sender.delete_all("partitions", id, erase, timeout, idempotency_key)

    async def watch_partition(
        self,
        id: str,
        *,
        start: Literal["now", "oldest", "documents"] = "now",
        token: str | None = None,
        images: Images | None = None,
        page_size: int | None = None,
    ) -> AsyncWatch[Json]:
        """Starts following this id in every collection that records changes, like a collection's `watch`."""
        parameters = {"from": start, "images": images, "pageSize": page_size}
        return await AsyncWatch(self._sender, wire.partition_path("partitions", id), parameters, token, PLAIN)._start()

    async def close(self) -> None:
        """Closes the connections. A later call opens new ones."""
        await self._sender.connections.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()
