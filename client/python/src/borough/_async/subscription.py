"""Pulls the jobs of a subscription, and runs a handler on them while it keeps their leases."""

from __future__ import annotations

import inspect
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Generic, TypeVar

from .._call import Reply, Request, backoff, log
from .._codec import Codec, misfits
from .._errors import BoroughError, DecodeError, InvalidRequest, RetryAfter, from_problem
from .._json import encoded, expect, join
from .._results import Job, change_fields
from .._wire import EVENTS_MAX, Duration, duration_text, seconds
from .runtime import Deferred, Event, Interrupted, Tasks, resolve, supervised, uninterrupted, wait
from .sender import Sender

T = TypeVar("T")
R = TypeVar("R")

# A worker that stops lets its pull finish, because jobs in an abandoned response would each lose an attempt.
_PULL_SECONDS = 1
_DELAY_SECONDS_MAX = 12 * 3600


class AsyncSubscription(Generic[T]):
    """A subscription's jobs. Most workers need only `run`. Delivery is at least once, so make jobs idempotent."""

    def __init__(self, sender: Sender, name: str, codec: Codec[T]) -> None:
        self.name = name
        self._sender, self._codec = sender, codec

    async def run(
        self,
        handler: Callable[[Job[T]], Deferred[object]],
        *,
        concurrency: int = 10,
        lease: Duration = 30,
        stop: Event | None = None,
    ) -> None:
        """Runs `handler` on up to `concurrency` jobs at once, and on the jobs of one id in order.

        Returning acknowledges a job. An exception has it delivered again after a backoff, or after the delay of a
        `RetryAfter`. Leases are extended meanwhile. Once `stop` is set, it finishes the jobs that it has pulled and
        returns. It keeps trying through outages, and raises errors that retrying cannot fix.

        Ctrl-C stops a synchronous worker in the same way. Cancelling an asyncio worker cancels its handlers, which
        counts as their failed attempt, and gives back the other jobs as unstarted.
        """
        if not 1 <= concurrency <= EVENTS_MAX:
            raise InvalidRequest(f"`concurrency` must be from 1 to {EVENTS_MAX}")
        if inspect.iscoroutinefunction(handler) and not inspect.iscoroutinefunction(self.run):
            raise TypeError("a coroutine handler needs the asyncio client")
        worker = _Worker(self, handler, seconds(lease))
        await supervised(lambda: worker.run(concurrency, stop or Event()), worker.interrupt)

    async def pull(
        self, max: int = 10, *, lease: Duration = 30, wait: Duration = 0, timeout: Duration | None = None
    ) -> list[Job[T]]:
        """Leases up to `max` jobs, and waits up to `wait` for the first. `timeout` comes on top of that."""

        def read(reply: Reply) -> list[Job[T]]:
            return [
                Job(ack_id=item["ackId"], attempt=item["attempt"], **change_fields(item["event"], self._codec))
                for item in expect(list, reply.json()["items"])
            ]

        request = self._request("pull", read, max=max, lease=duration_text(lease), wait=duration_text(wait))
        request.wait = seconds(wait)
        return await self._sender.send(request, timeout)

    async def acknowledge(self, jobs: Iterable[Job[T]], *, timeout: Duration | None = None) -> list[bool]:
        """Marks up to 1,000 jobs as done. `False` means that the lease had ended, perhaps by a retry of this call."""
        return await self._change_leases("acknowledge", jobs, timeout)

    async def extend_lease(
        self, jobs: Iterable[Job[T]], lease: Duration, *, timeout: Duration | None = None
    ) -> list[bool]:
        """Makes up to 1,000 leases end `lease` from now, and says for each whether it was still held."""
        return await self._change_leases("extendLease", jobs, timeout, lease=duration_text(lease))

    async def release(
        self,
        jobs: Iterable[Job[T]],
        *,
        delay: Duration | None = None,
        unstarted: bool = False,
        timeout: Duration | None = None,
    ) -> list[bool]:
        """Gives up to 1,000 jobs back, as a failed attempt. `delay` replaces the subscription's `retryDelay`.

        With `unstarted`, work on them never began: they use up no attempt, and wait only for `delay`.
        """
        pause = duration_text(delay)
        return await self._change_leases("extendLease", jobs, timeout, lease="0s", delay=pause, unstarted=unstarted)

    async def _change_leases(
        self,
        method: str,
        jobs: Iterable[Job[T]],
        timeout: Duration | None,
        held: dict[str, bool] | None = None,
        **members: Any,
    ) -> list[bool]:
        """Fills `held` as results arrive, so that a caller keeps those of the available shards after an error."""
        ack_ids, known = [job.ack_id for job in jobs], {} if held is None else held

        def read(reply: Reply) -> list[bool]:
            failure = None
            for ack_id, item in list(zip(ack_ids, reply.json()["items"], strict=True)):
                if item["status"] in (200, 410):
                    known.setdefault(ack_id, item["status"] == 200)
                elif ack_id not in known:
                    failure = from_problem(request.operation, item["problem"])
            if failure:
                failure.outcome = "unknown" if any(known.values()) else failure.outcome
                raise failure
            return [known[ack_id] for ack_id in ack_ids]

        request: Request[list[bool]] = self._request(method, read, ackIds=ack_ids, **members)
        return await self._sender.send(request, timeout) if ack_ids else []

    def _request(self, method: str, read: Callable[[Reply], R], **members: Any) -> Request[R]:
        body = join(encoded(subscription=self.name, **members))
        # `-` stands for the subscription's collection. Repeating these requests is harmless, so they need no key.
        return Request(f"{method} on {self.name}", "POST", f"/v1/-:{method}", read, body, write=True, background=True)


class _Worker(Generic[T]):
    def __init__(
        self, subscription: AsyncSubscription[T], handler: Callable[[Job[T]], Deferred[object]], lease: float
    ) -> None:
        self._subscription, self._handler, self._lease = subscription, handler, lease
        self._leases: dict[str, _Lease[T]] = {}
        self._pulled: deque[list[Job[T]]] = deque()
        """The jobs of each id that no handler has taken yet."""
        self._freed, self._done = Event(), Event()
        self._is_interrupted = False

    def interrupt(self) -> None:
        self._is_interrupted = True

    async def run(self, concurrency: int, stop: Event) -> None:
        async with Tasks(1) as background:
            background.spawn(self._keep_leases)
            try:
                async with Tasks(concurrency) as handlers:
                    while not stop.is_set() and not self._is_interrupted:
                        self._freed.clear()
                        if free := concurrency - len(self._leases):
                            try:
                                await uninterrupted(self._pull, free, stop)
                            finally:
                                # After an interruption, threads still run these, while tasks never start.
                                for _ in range(len(self._pulled)):
                                    handlers.spawn(self._run_in_order)
                        else:
                            await wait(self._freed, _PULL_SECONDS)
            finally:
                self._done.set()
                if self._pulled:
                    await uninterrupted(self._spare_pulled)

    async def _pull(self, most: int, stop: Event) -> None:
        try:
            jobs = await self._subscription.pull(most, lease=self._lease, wait=_PULL_SECONDS)
        except BoroughError as error:
            if not error.retryable:
                raise
            log.warning("%s; retrying", error)
            await wait(stop, error.retry_after or 0.25)
            return
        by_id: dict[str, list[Job[T]]] = {}
        for job in jobs:
            self._leases[job.ack_id] = _Lease(job, time.monotonic() + self._lease)
            by_id.setdefault(job.id, []).append(job)
        self._pulled.extend(by_id.values())

    def _take(self) -> list[Job[T]]:
        try:
            return self._pulled.popleft()
        except IndexError:
            return []

    def _holds(self, job: Job[T]) -> bool:
        return self._leases[job.ack_id].until > time.monotonic()

    def _forget(self, jobs: Sequence[Job[T]]) -> None:
        for job in jobs:
            self._leases.pop(job.ack_id, None)
        self._freed.set()

    async def _run_in_order(self) -> None:
        """Stops at the first job that fails or has lost its lease, and gives it back with those after it."""
        jobs, position, handled, delay = self._take(), 0, False, None
        try:
            for position, job in enumerate(jobs):
                handled = False
                try:
                    if self._holds(job):
                        await resolve(self._handler(job))
                        handled = True
                        if await self._acknowledge(job):
                            self._forget([job])
                            continue
                except RetryAfter as retry:
                    delay = retry.delay
                except DecodeError as error:
                    text = "job %r of %s failed in attempt %d: a document does not fit the model (%s)"
                    log.error(text, job.id, self._subscription.name, job.attempt, misfits(error))
                except Exception:  # noqa: BLE001
                    log.exception("job %r of %s failed in attempt %d", job.id, self._subscription.name, job.attempt)
                await self._give_back(jobs[position:], delay)
                return
        except Interrupted:
            await uninterrupted(self._wind_up, jobs[position:], handled, delay)
            raise
        finally:
            self._forget(jobs)

    async def _wind_up(self, jobs: list[Job[T]], handled: bool, delay: Duration | None) -> None:
        """Ends the leases of an id whose first job was interrupted, perhaps after its handler had returned."""
        if handled and await self._acknowledge(jobs[0]):
            await self._spare(jobs[1:])
        else:
            await self._give_back(jobs, delay)

    async def _spare_pulled(self) -> None:
        await self._spare([job for jobs in iter(self._take, []) for job in jobs])

    async def _spare(self, jobs: Sequence[Job[T]]) -> None:
        try:
            if jobs:
                await self._subscription.release(jobs, unstarted=True)
        except BoroughError as error:
            log.warning("%s; the jobs return when their leases end", error)

    async def _acknowledge(self, job: Job[T]) -> bool:
        """Returns whether the id's next job may run."""
        while True:
            try:
                if not (await self._subscription.acknowledge([job]))[0] and not self._holds(job):
                    log.warning("job %r of %s lost its lease and may run again", job.id, self._subscription.name)
                return True
            except BoroughError as error:
                if not error.retryable or not self._holds(job):
                    log.warning("%s; job %r may run again", error, job.id)
                    return False
            await wait(self._done, 0.25)

    async def _give_back(self, jobs: Sequence[Job[T]], delay: Duration | None) -> None:
        for job in jobs:
            self._leases[job.ack_id].until = 0
        try:
            if delay is None:
                await self._subscription.extend_lease(jobs, backoff(jobs[0].attempt, first=0.1, most=30))
            else:
                await self._subscription.release(jobs, delay=min(seconds(delay), _DELAY_SECONDS_MAX))
        except BoroughError as error:
            log.warning("%s; the jobs return when their leases end", error)

    async def _keep_leases(self) -> None:
        period, sent = self._lease / 3, time.monotonic()
        while not await wait(self._done, sent + period - time.monotonic()):
            sent = time.monotonic()
            leases = [lease for lease in self._leases.copy().values() if lease.until]
            held: dict[str, bool] = {}
            try:
                jobs, text = [lease.job for lease in leases], duration_text(self._lease)
                await self._subscription._change_leases("extendLease", jobs, period, held, lease=text)
            except BoroughError as error:
                log.warning("%s", error)
            for lease in leases:
                if lease.until and lease.job.ack_id in held:
                    lease.until = sent + self._lease if held[lease.job.ack_id] else 0


class _Lease(Generic[T]):
    def __init__(self, job: Job[T], until: float) -> None:
        self.job = job
        self.until = until
        """Zero once the lease is lost or given back."""
