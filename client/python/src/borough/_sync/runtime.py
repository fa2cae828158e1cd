"""Connections, waiting and tasks on threads. `_async/runtime.py` has the same names for asyncio."""

from __future__ import annotations

import inspect
import os
import ssl
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated, Any, TypeVar

import httpx

from .._call import Broken

T = TypeVar("T")
Deferred = Annotated[T, "the result of a callback"]
Event = threading.Event
sleep = time.sleep

_WRITE_BYTES = 16 << 10


def resolve(value: T, deadline: float | None = None) -> T:
    """Returns the result of a callback."""
    if inspect.iscoroutine(value):
        value.close()
        raise TypeError("an `async def` callback needs AsyncClient")
    return value


def wait(event: Event, seconds: float) -> bool:
    return event.wait(seconds)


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


class _Connection:
    """httpx times each read and write separately, so a response that trickles in would outlast any timeout."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        self.transport = httpx.HTTPTransport(verify=tls)
        self.deadline = 0.0
        self.sent = False

    def _left(self) -> float:
        if (left := self.deadline - time.monotonic()) <= 0:
            raise httpx.TimeoutException("timed out")
        return left

    def _trace(self, event: str, info: dict[str, Any]) -> None:
        if event == "http11.send_request_headers.started":
            self.sent = True
        elif event in ("connection.connect_tcp.complete", "connection.start_tls.complete"):
            self._bound(info["return_value"])

    def _bound(self, stream: Any) -> None:
        read, write, start_tls = stream.read, stream.write, stream.start_tls

        def write_in_time(buffer: bytes, timeout: object = None) -> None:
            for start in range(0, len(buffer), _WRITE_BYTES):
                write(buffer[start : start + _WRITE_BYTES], self._left())

        stream.write = write_in_time
        stream.read = lambda max_bytes, timeout=None: read(max_bytes, self._left())
        stream.start_tls = lambda **options: start_tls(**{**options, "timeout": self._left()})

    def send(self, request: httpx.Request, deadline: float) -> tuple[httpx.Response, bytes]:
        self.deadline, self.sent = deadline, False
        try:
            request.extensions.update(trace=self._trace, timeout={"connect": self._left()})
            response = self.transport.handle_request(request)
            return response, response.read()
        except (httpx.RequestError, OSError) as error:
            raise Broken(error, sent=self.sent) from error


class _Pool:
    def __init__(self, most: int) -> None:
        self.pid = os.getpid()
        self.idle: defaultdict[str, list[_Connection]] = defaultdict(list)
        self.slots = threading.Semaphore(most)


class Connections:
    """Keeps one httpx transport per connection, because the work of httpx's own pool grows with its size."""

    def __init__(self, tls: ssl.SSLContext, most: int) -> None:
        self._tls, self._most = tls, most
        self._pool = _Pool(most)

    def send(
        self, router: str, request: httpx.Request, deadline: float, background: bool
    ) -> tuple[httpx.Response, bytes]:
        if self._pool.pid != os.getpid():
            # After a fork, two processes on one socket would read each other's responses.
            self.close()
        pool, connection = self._pool, None
        if not background and not pool.slots.acquire(timeout=max(deadline - time.monotonic(), 0)):
            raise Broken(None, sent=False)
        try:
            idle = pool.idle[router]
            connection = _take(idle) or _Connection(self._tls)
            result = connection.send(request, deadline)
            if len(idle) < self._most and pool is self._pool:
                idle.append(connection)
                connection = None
            return result
        finally:
            if not background:
                pool.slots.release()
            if connection is not None:
                connection.transport.close()

    def close(self) -> None:
        pool, self._pool = self._pool, _Pool(self._most)
        for idle in list(pool.idle.values()):
            while connection := _take(idle):
                connection.transport.close()


def _take(idle: list[_Connection]) -> _Connection | None:
    try:
        return idle.pop()
    except IndexError:
        return None
