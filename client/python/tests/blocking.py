"""Lets synchronous tests drive the asyncio client, and wait for conditions."""

import asyncio
import inspect
import time


class Blocking:
    """Wraps an object of the asyncio client, and runs its coroutines in `loop`."""

    def __init__(self, inner, loop):
        self.inner, self.loop = inner, loop

    def _wrap(self, value):
        if inspect.isawaitable(value):

            async def result(awaitable=value):
                return await awaitable

            value = asyncio.run_coroutine_threadsafe(result(), self.loop).result()
        is_async = type(value).__name__.startswith("Async") or inspect.isasyncgen(value)
        return Blocking(value, self.loop) if is_async else value

    def __getattr__(self, name):
        member = getattr(self.inner, name)
        return (lambda *args, **options: self._wrap(member(*args, **options))) if callable(member) else member

    def __iter__(self):
        return Blocking(aiter(self.inner), self.loop)

    def __next__(self):
        try:
            return self._wrap(anext(self.inner))
        except StopAsyncIteration:
            raise StopIteration from None


def until(condition):
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.02)
    return result
