"""Lets synchronous tests drive the asyncio client, and wait for conditions."""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

import borough

T = TypeVar("T")
# Tests see the asyncio client as a synchronous one.
Connect = Callable[..., borough.Client]
Docs = borough.Collection[borough.Json]


class Blocking:
    """Wraps an object of the asyncio client, and runs its coroutines in `loop`."""

    def __init__(self, inner: Any, loop: asyncio.AbstractEventLoop) -> None:
        self.inner, self.loop = inner, loop

    def _wrap(self, value: Any) -> Any:
        if inspect.isawaitable(value):

            async def result(awaitable: Awaitable[Any] = value) -> Any:
                return await awaitable

            value = asyncio.run_coroutine_threadsafe(result(), self.loop).result()
        is_async = type(value).__name__.startswith("Async") or inspect.isasyncgen(value)
        return Blocking(value, self.loop) if is_async else value

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.inner, name)
        return (lambda *args, **options: self._wrap(member(*args, **options))) if callable(member) else member

    def __iter__(self) -> "Blocking":
        return Blocking(aiter(self.inner), self.loop)

    def __next__(self) -> Any:
        try:
            return self._wrap(anext(self.inner))
        except StopAsyncIteration:
            raise StopIteration from None


def until(condition: Callable[[], T | None]) -> T:
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.02)
    return result
