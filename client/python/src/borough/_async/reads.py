"""Combines concurrent reads by key. "Combined reads" in docs/internals/protocols.md explains the rules.

`_sync/reads.py` has the same function for threads.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TypeVar

from .. import _requests as requests
from .._cache import Name
from .._call import Request
from .._errors import BoroughError
from .._json import Json
from .._requests import Combined
from .._results import Document
from .runtime import Pool
from .sender import Sender

T = TypeVar("T")

_KEYS_MAX = 32
_LANE_SECONDS = 0.05


@dataclass
class _Waiting:
    name: Name
    deadline: float
    found: asyncio.Future[Combined]

    def end(self, found: Combined = False) -> None:
        if not self.found.done():
            self.found.set_result(found)


async def get_by_key(
    sender: Sender, request: Request[Document[Json]], name: Name, deadline: float
) -> Document[Json] | None:
    """Has the result of `request`, except that a missing document may also be `None`."""
    pool, call = sender.connections.pool(), sender.call(request, deadline)
    if not pool.slots.locked() and not pool.lanes.locked():
        return await _in_lane(pool.lanes, lambda: sender.run(call))
    found = await _join(sender, request, name, deadline, pool.lanes, _KEYS_MAX)
    if found is False and pool.slots.locked():
        found = await _join(sender, request, name, deadline, pool.side_lanes, 1)
    return await sender.run(call) if found is False else found


async def _in_lane(lanes: asyncio.Semaphore, work: Callable[[], Awaitable[T]]) -> T:
    """Gives the lane back when `work` ends, or has become slow."""

    def release() -> None:
        if not timer.cancelled():
            timer.cancel()
            lanes.release()

    await lanes.acquire()
    timer = asyncio.get_running_loop().call_later(_LANE_SECONDS, release)
    try:
        return await work()
    finally:
        release()


async def _join(
    sender: Sender,
    request: Request[Document[Json]],
    name: Name,
    deadline: float,
    lanes: asyncio.Semaphore,
    keys_max: int,
) -> Combined:
    try:
        token = await sender.current_token(request.operation, deadline)
    except BoroughError:
        return False
    pool, loop = sender.connections.pool(), asyncio.get_running_loop()
    kind = (keys_max, name[0], request.headers.get("cache-control"), token, sender.session, sender.settings.parse)
    waiting = _Waiting(name, deadline, loop.create_future())
    batch = pool.open_batches.get(kind)
    if batch is None or len(batch) == keys_max:
        batch = pool.open_batches[kind] = []
        _start(replace(sender, token=token), request, pool, lanes, kind, batch)
    batch.append(waiting)
    timer = loop.call_later((deadline - time.monotonic()) / 2, waiting.end)
    try:
        return await waiting.found
    finally:
        timer.cancel()


def _start(
    sender: Sender,
    request: Request[Document[Json]],
    pool: Pool,
    lanes: asyncio.Semaphore,
    kind: Hashable,
    batch: list[_Waiting],
) -> None:
    def close() -> None:
        if pool.open_batches.get(kind) is batch:
            del pool.open_batches[kind]

    async def send() -> None:
        close()
        reads = [waiting for waiting in batch if not waiting.found.done()]
        if not reads or (len(reads) == 1 and lanes is pool.lanes and not pool.slots.locked()):
            return
        combined = requests.combined_get([waiting.name for waiting in reads], request.headers)
        # Each read of a failed batch finds its own error.
        with suppress(BoroughError):
            results = await sender.run(sender.call(combined, max(waiting.deadline for waiting in reads)))
            for waiting, found in zip(reads, results, strict=True):
                waiting.end(found)

    async def run() -> None:
        async with pool.batch_slots:
            await _in_lane(lanes, send)

    def end(task: asyncio.Future[None]) -> None:
        pool.batches.discard(task)
        close()
        for waiting in batch:
            waiting.end()

    task = asyncio.ensure_future(run())
    pool.batches.add(task)
    task.add_done_callback(end)
