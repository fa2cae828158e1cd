"""Connections, waiting and tasks on asyncio. `_sync/runtime.py` has the same names for threads."""

from __future__ import annotations

import asyncio
import inspect
import ssl
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Any, TypeAlias, TypeVar

import anyio
import httpx

from .._call import Broken

T = TypeVar("T")
Deferred: TypeAlias = Awaitable[T] | T
Event = asyncio.Event
sleep = asyncio.sleep


async def resolve(value: Deferred[T], deadline: float | None = None) -> T:
    """Returns the result of a callback."""
    if not inspect.isawaitable(value):
        return value
    with anyio.fail_after(None if deadline is None else deadline - time.monotonic()):
        result: T = await value
    return result


async def wait(event: Event, seconds: float) -> bool:
    with anyio.move_on_after(seconds):
        await event.wait()
    return event.is_set()


class Tasks:
    """Waits for its tasks on exit. If it is cancelled, so are they."""

    def __init__(self, most: int) -> None:
        self._tasks: set[asyncio.Future[None]] = set()

    def spawn(self, function: Callable[..., Awaitable[None]], *arguments: Any) -> None:
        task = asyncio.ensure_future(function(*arguments))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def __aenter__(self) -> Tasks:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and not isinstance(error, Exception):
            for task in self._tasks:
                task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


class _Pool:
    def __init__(self, most: int) -> None:
        self.idle: defaultdict[str, list[httpx.AsyncHTTPTransport]] = defaultdict(list)
        self.slots = asyncio.Semaphore(most)


class Connections:
    """Keeps one httpx transport per connection, because the work of httpx's own pool grows with its size."""

    def __init__(self, tls: ssl.SSLContext, most: int) -> None:
        self._tls, self._most = tls, most
        # A connection works only in the event loop that opened it.
        self._pools: dict[asyncio.AbstractEventLoop, _Pool] = {}

    def _pool(self) -> _Pool:
        loop = asyncio.get_running_loop()
        if (pool := self._pools.get(loop)) is None:
            for other in list(self._pools):
                if other.is_closed():
                    self._pools.pop(other, None)
            pool = self._pools[loop] = _Pool(self._most)
        return pool

    async def send(
        self, router: str, request: httpx.Request, deadline: float, background: bool
    ) -> tuple[httpx.Response, bytes]:
        pool, transport, sent = self._pool(), None, False

        async def trace(event: str, info: object) -> None:
            nonlocal sent
            sent = sent or event.startswith("http11.")

        request.extensions["trace"] = trace
        try:
            with anyio.move_on_after(deadline - time.monotonic()):
                async with nullcontext() if background else pool.slots:
                    idle = pool.idle[router]
                    transport = idle.pop() if idle else httpx.AsyncHTTPTransport(verify=self._tls)
                    response = await transport.handle_async_request(request)
                    body = await response.aread()
                    if len(idle) < self._most and pool in self._pools.values():
                        idle.append(transport)
                        transport = None
                    return response, body
        except (httpx.RequestError, OSError) as error:
            raise Broken(error, sent=sent) from error
        finally:
            if transport is not None:
                await transport.aclose()
        raise Broken(None, sent=sent)

    async def close(self) -> None:
        if pool := self._pools.pop(asyncio.get_running_loop(), None):
            for idle in list(pool.idle.values()):
                while idle:
                    await idle.pop().aclose()
