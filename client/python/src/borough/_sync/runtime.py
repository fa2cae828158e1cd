"""Connections, waiting and tasks on threads. `_async/runtime.py` has the same names for asyncio."""

from __future__ import annotations

import contextvars
import inspect
import os
import ssl
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, Any, TypeVar

from .._call import Broken
from .._forks import disown_inherited
from .._http import Incoming, Outgoing, needs_httpx
from .connection import Connection, HttpxConnection, SocketConnection

T = TypeVar("T")
Deferred = Annotated[T, "the result of a callback"]
Event = threading.Event
Interrupted = (KeyboardInterrupt, SystemExit)
sleep = time.sleep


def resolve(value: T, deadline: float | None = None) -> T:
    """Returns the result of a callback."""
    if inspect.iscoroutine(value):
        value.close()
        raise TypeError("an `async def` callback needs AsyncClient")
    return value


def wait(event: Event, seconds: float) -> bool:
    return event.wait(seconds)


def uninterrupted(function: Callable[..., None], *arguments: Any) -> None:
    """Lets `function` finish before a signal's exception is raised, which happens only in the main thread."""
    if threading.current_thread() is not threading.main_thread():
        function(*arguments)
        return
    with ThreadPoolExecutor(1, "borough-worker") as thread:
        # An executor that is interrupted while it starts its thread would not wait for it.
        thread.submit(lambda: None).result()
        thread.submit(contextvars.copy_context().run, function, *arguments).result()


class Tasks:
    """Waits for its threads on exit."""

    def __init__(self, most: int) -> None:
        self._threads = ThreadPoolExecutor(most, "borough-worker")

    def spawn(self, function: Callable[..., None], *arguments: Any) -> None:
        self._threads.submit(function, *arguments)

    def __enter__(self) -> Tasks:
        return self

    def __exit__(self, *exception: object) -> None:
        self._threads.shutdown()


class _Pool:
    def __init__(self, most: int) -> None:
        self.pid = os.getpid()
        self.idle: defaultdict[tuple[str, type[Connection]], list[Connection]] = defaultdict(list)
        self.slots = threading.Semaphore(most)


class Connections:
    def __init__(self, transport: str | None, tls: ssl.SSLContext, most: int) -> None:
        self._transport, self._tls, self._most = transport, tls, most
        self._pool = _Pool(most)

    def send(self, router: str, request: Outgoing, deadline: float, background: bool) -> Incoming:
        if self._pool.pid != os.getpid():
            disown_inherited()
            self.close()
        pool, connection = self._pool, None
        if not background and not pool.slots.acquire(timeout=max(deadline - time.monotonic(), 0)):
            raise Broken(None, sent=False)
        try:
            kind = HttpxConnection if needs_httpx(self._transport) else SocketConnection
            idle = pool.idle[router, kind]
            connection = _take(idle) or kind(router, self._tls)
            result = connection.send(request, deadline)
            if len(idle) < self._most and pool is self._pool:
                idle.append(connection)
                connection = None
            return result
        finally:
            if not background:
                pool.slots.release()
            if connection is not None:
                connection.close()

    def close(self) -> None:
        pool, self._pool = self._pool, _Pool(self._most)
        for idle in list(pool.idle.values()):
            while connection := _take(idle):
                connection.close()


def _take(idle: list[Connection]) -> Connection | None:
    try:
        return idle.pop()
    except IndexError:
        return None
