"""Connections, waiting and tasks on asyncio. `_sync/runtime.py` has the same names for threads."""

from __future__ import annotations

import asyncio
import inspect
import os
import ssl
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, TypeAlias, TypeVar

import anyio

from .._call import NoConnectionFree
from .._forks import disown_inherited
from .._http import HAS_PARSER, Incoming, Outgoing
from .connection import Connection, HttpxConnection, SocketConnection

T = TypeVar("T")
Deferred: TypeAlias = Awaitable[T] | T
Event = asyncio.Event
Interrupted = asyncio.CancelledError
sleep = asyncio.sleep
_LANES = 8
_BATCHES_MAX = 64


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


async def uninterrupted(function: Callable[..., Awaitable[None]], *arguments: Any) -> None:
    """Lets `function` finish before a cancellation is raised. A second cancellation ends it."""
    task = asyncio.ensure_future(function(*arguments))
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        # A cancelled scope of anyio would cancel every later `await` too.
        with anyio.CancelScope(shield=True):
            await asyncio.gather(task, return_exceptions=True)
        raise


async def supervised(function: Callable[[], Awaitable[None]], interrupt: Callable[[], None]) -> None:
    """Needs no `interrupt`, because a cancellation reaches `function` only where that awaits."""
    await function()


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


class Pool:
    def __init__(self, most: int) -> None:
        self.idle: defaultdict[str, list[Connection]] = defaultdict(list)
        self.slots = asyncio.Semaphore(most)
        self.probes: dict[str, asyncio.Future[None]] = {}
        # The rest is for combined reads. Batches of one key have their own lanes, so that they delay no others.
        self.lanes, self.side_lanes = asyncio.Semaphore(_LANES), asyncio.Semaphore(_LANES)
        self.batch_slots = asyncio.Semaphore(_BATCHES_MAX)
        self.batches: set[asyncio.Future[None]] = set()
        self.open_batches: dict[Hashable, list[Any]] = {}

    async def acquire(self, deadline: float) -> bool:
        if not self.slots.locked():
            return await self.slots.acquire()
        with anyio.move_on_after(deadline - time.monotonic()):
            return await self.slots.acquire()
        return False


class Connections:
    def __init__(self, transport: str | None, tls: ssl.SSLContext, most: int) -> None:
        self._kind = SocketConnection if HAS_PARSER and transport != "httpx" else HttpxConnection
        self._tls, self._most = tls, most
        # A connection works only in the event loop that opened it.
        self._pools: dict[asyncio.AbstractEventLoop, Pool] = {}
        self._pid = os.getpid()

    def _own_pools(self) -> dict[asyncio.AbstractEventLoop, Pool]:
        if self._pid != os.getpid():
            disown_inherited()
            self._pid, self._pools = os.getpid(), {}
        return self._pools

    def pool(self) -> Pool:
        loop = asyncio.get_running_loop()
        if (pool := self._own_pools().get(loop)) is None:
            for other in list(self._pools):
                if other.is_closed():
                    self._pools.pop(other, None)
            pool = self._pools[loop] = Pool(self._most)
        return pool

    async def send(self, router: str, request: Outgoing, deadline: float, background: bool) -> Incoming:
        pool, connection = self.pool(), None
        if not background and not await pool.acquire(deadline):
            raise NoConnectionFree
        try:
            idle = pool.idle[router]
            connection = idle.pop() if idle else self._kind(router, self._tls)
            result = await connection.send(request, deadline)
            if len(idle) < self._most and pool in self._own_pools().values():
                idle.append(connection)
                connection = None
            return result
        finally:
            if not background:
                pool.slots.release()
            if connection is not None:
                await connection.close()

    def start_probe(self, router: str, probe: Callable[[str], Awaitable[None]]) -> None:
        probes = self.pool().probes
        if router not in probes or probes[router].done():
            probes[router] = asyncio.ensure_future(probe(router))

    async def close(self) -> None:
        if pool := self._own_pools().pop(asyncio.get_running_loop(), None):
            tasks = [*pool.probes.values(), *pool.batches]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            for idle in list(pool.idle.values()):
                while idle:
                    await idle.pop().close()
