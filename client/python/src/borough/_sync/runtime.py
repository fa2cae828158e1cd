"""Connections, waiting and tasks on threads. `_async/runtime.py` has the same names for asyncio.

A signal's handler can raise an exception in the main thread after any call. `Semaphore`, `Event` and executors are
written in Python, and can then stay locked, so that thread waits only on plain locks.
"""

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
from contextlib import suppress
from typing import Annotated, Any, TypeVar

from .._call import NoConnectionFree
from .._forks import disown_inherited
from .._http import HAS_PARSER, Incoming, Outgoing
from .._routers import PROBE_SECONDS
from .connection import Connection, HttpxConnection, SocketConnection

T = TypeVar("T")
Deferred = Annotated[T, "the result of a callback"]
Event = threading.Event
Interrupted = (KeyboardInterrupt, SystemExit)
sleep = time.sleep
# An interrupted thread may fail to wake the next, and on Windows no signal ends a wait.
_WAIT_SECONDS_MAX = 0.1


def resolve(value: T, deadline: float | None = None) -> T:
    """Returns the result of a callback."""
    if inspect.iscoroutine(value):
        value.close()
        raise TypeError("an `async def` callback needs AsyncClient")
    return value


def wait(event: Event, seconds: float) -> bool:
    return event.wait(seconds)


def uninterrupted(function: Callable[..., None], *arguments: Any) -> None:
    """Within `supervised`, nothing interrupts `function`."""
    function(*arguments)


def supervised(function: Callable[[], None], interrupt: Callable[[], None]) -> None:
    """Runs `function` outside the main thread. A signal's exception calls `interrupt`, and waits for it to return."""
    if threading.current_thread() is not threading.main_thread():
        function()
        return
    failures: list[BaseException] = []
    has_started = has_ended = False
    running = threading.Lock()

    def run() -> None:
        nonlocal has_started, has_ended
        has_started = True
        try:
            function()
        except BaseException as error:  # noqa: BLE001 - the caller's thread raises it
            failures.append(error)
        has_ended = True
        running.release()

    def join() -> None:
        while not has_ended:
            running.acquire(timeout=_WAIT_SECONDS_MAX)

    running.acquire()
    try:
        threading.Thread(target=contextvars.copy_context().run, args=[run], name="borough-worker", daemon=True).start()
        join()
    except BaseException:
        interrupt()
        # A thread whose start was interrupted may never run.
        if has_started:
            join()
        raise
    if failures:
        raise failures.pop()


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
        self.idle: defaultdict[str, list[Connection]] = defaultdict(list)
        self.probes: dict[str, threading.Thread] = {}
        self.calls: set[object] = set()
        """Those with a slot. Unlike a count, it lets an interrupted call leave without knowing whether it got one."""
        self._most, self._admitting, self._turn = most, threading.RLock(), threading.Lock()

    def admit(self, call: object, deadline: float) -> bool:
        while True:
            with self._admitting:
                if len(self.calls) < self._most:
                    self.calls.add(call)
                    break
            if (left := deadline - time.monotonic()) <= 0:
                return False
            self._turn.acquire(timeout=min(left, _WAIT_SECONDS_MAX))
        self.wake_next()
        return True

    def wake_next(self) -> None:
        if self._turn.locked() and len(self.calls) < self._most:
            # Another thread may have released it meanwhile.
            with suppress(RuntimeError):
                self._turn.release()


class Connections:
    def __init__(self, transport: str | None, tls: ssl.SSLContext, most: int) -> None:
        self._kind = SocketConnection if HAS_PARSER and transport != "httpx" else HttpxConnection
        self._tls, self._most = tls, most
        self._pool = _Pool(most)

    def _own_pool(self) -> _Pool:
        if self._pool.pid != os.getpid():
            disown_inherited()
            self._replace_pool()
        return self._pool

    def send(self, router: str, request: Outgoing, deadline: float, background: bool) -> Incoming:
        pool, connection, call = self._own_pool(), None, object()
        try:
            if not background and not pool.admit(call, deadline):
                raise NoConnectionFree
            idle = pool.idle[router]
            connection = _take(idle) or self._kind(router, self._tls)
            result = connection.send(request, deadline)
            if len(idle) < self._most and pool is self._pool:
                # In this order, an interruption cannot close a connection that another thread has taken.
                kept, connection = connection, None
                idle.append(kept)
            return result
        finally:
            # No call may come before this one.
            pool.calls.discard(call)
            pool.wake_next()
            if connection is not None:
                connection.close()

    def start_probe(self, router: str, probe: Callable[[str], None]) -> None:
        probes = self._own_pool().probes
        # Looking up a name has no time limit.
        if router not in probes or not probes[router].is_alive():
            thread = threading.Thread(target=probe, args=[router], name="borough-probe", daemon=True)
            # No thread can start while the interpreter exits.
            with suppress(RuntimeError):
                thread.start()
                probes[router] = thread

    def close(self) -> None:
        for probe in list(self._own_pool().probes.values()):
            # A probe that has just begun gives up after PROBE_SECONDS, and then has yet to close its connection.
            probe.join(2 * PROBE_SECONDS)
        self._replace_pool()

    def _replace_pool(self) -> None:
        pool, self._pool = self._pool, _Pool(self._most)
        for idle in list(pool.idle.values()):
            while connection := _take(idle):
                connection.close()


def _take(idle: list[Connection]) -> Connection | None:
    try:
        return idle.pop()
    except IndexError:
        return None
