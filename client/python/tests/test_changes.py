"""Watches and workers."""

import asyncio
import dataclasses
import itertools
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pydantic
import pytest

import borough
from blocking import Blocking, Connect, Docs, until
from borough.testing import Cluster
from proxy import Exchange, Proxy, bare, drop, forward, response


def take(watch: Iterator[borough.Change[Any]], count: int) -> list[borough.Change[Any]]:
    return list(itertools.islice(watch, count))


def test_a_watch_reports_changes_and_resumes(db: borough.Client, docs: Docs, id: str) -> None:
    class Counter(pydantic.BaseModel):
        n: int

    watch, partition = db.collection("docs", Counter).watch(), db.watch_partition(id)
    start = watch.token
    docs.put(id, {"n": 1})
    etag = docs.patch(id, {"n": None}).etag
    docs.delete(id)
    created, merged, deleted = take(watch, 3)
    assert (created.kind, created.collection, created.id, created.document) == ("created", "docs", id, Counter(n=1))
    assert (merged.kind, merged.etag, merged.previous) == ("merged", etag, Counter(n=1))
    with pytest.raises(borough.DecodeError):
        _ = merged.document
    assert (deleted.kind, deleted.document, created.sequence < deleted.sequence) == ("deleted", None, True)
    assert [change.event_id for change in take(partition, 3)] == [created.event_id, merged.event_id, deleted.event_id]
    assert docs.watch(token=watch.token).poll(0) == []
    assert not created.restored
    assert dataclasses.replace(created, event={**created.event, "restored": True}).restored

    again = docs.watch(token=start, images="none")
    assert (next(again).document, again.token) == (None, start)
    assert [change.kind for change in again.poll()] == ["merged", "deleted"]
    again.close()
    assert list(again) == []


def test_a_watch_can_start_with_the_documents(db: borough.Client, docs: Docs, id: str) -> None:
    docs.put(id, {})
    listed = []
    for part in (1, 2):
        watch = docs.watch(start="documents", slice=(part, 2), page_size=1000, images="none")
        listed += [change.id for change in itertools.takewhile(lambda change: change.kind != "complete", watch)]
    assert id in listed and len(listed) == docs.count()
    with pytest.raises(borough.Conflict):
        db.collection("items").watch()


@pytest.fixture
def queue(cluster: Cluster, id: str) -> Iterator[str]:
    """The name of a new collection and of its subscription."""
    name = f"q{id}"
    cluster.run("collection", "create", name, "--sort-key")
    cluster.run("subscription", "create", name, "--collection", name)
    yield name
    cluster.run("collection", "delete", name)


@contextmanager
def running(
    db: Any, queue: str, handler: Callable[[borough.Job[borough.Json]], None], **options: Any
) -> Iterator[Callable[[], None]]:
    """Runs a worker, whose handler can block."""
    is_async = isinstance(db, Blocking)
    stop = asyncio.Event() if is_async else threading.Event()
    handle = (lambda job: asyncio.to_thread(handler, job)) if is_async else handler

    def halt() -> None:
        db.loop.call_soon_threadsafe(stop.set) if is_async else stop.set()

    with ThreadPoolExecutor(1) as thread:
        worker = thread.submit(db.subscription(queue).run, handle, stop=stop, **options)
        try:
            yield halt
        finally:
            halt()
        worker.result(60)


def backlog(cluster: Cluster, queue: str) -> bool:
    return '"events":0' not in cluster.run("subscription", "show", queue).replace(" ", "")


def test_jobs_can_be_pulled_by_hand(db: borough.Client, queue: str) -> None:
    jobs = db.subscription(queue)
    db.collection(queue).put(("a", "1"), {"n": 1})
    assert jobs.release(until(lambda: jobs.pull(wait=5, lease=600)), unstarted=True) == [True]
    [job] = until(lambda: jobs.pull(wait=5, lease=600))
    assert (job.key, job.attempt, job.document["n"]) == (("a", "1"), 1, 1)
    assert jobs.extend_lease([job], 900) == jobs.release([job], delay=0.01) == [True]
    [again] = until(lambda: jobs.pull(wait=5, lease=600))
    assert (again.attempt, jobs.acknowledge([job, again]), jobs.acknowledge([])) == (2, [False, True], [])
    with pytest.raises(borough.NotFound):
        db.subscription("missing").run(print)


def test_a_worker_retries_failures_in_order_through_faults(
    connect: Connect, cluster: Cluster, proxy: Proxy, queue: str
) -> None:
    db, done, faults = connect(proxy.url), [], [drop, bare(502)]

    def handle(job: borough.Job[borough.Json]) -> None:
        if job.sort == "1" and job.attempt == 1:
            raise borough.RetryAfter(0.05) if job.id == "a" else ValueError("planted")
        done.append(job.key)

    keys = [(id, sort) for id in "ab" for sort in "012"]
    db.batch_write(db.collection(queue).ops.put(key, {}) for key in keys)
    proxy.plan(
        bare(502, forwarded=False),
        then=lambda exchange: (faults.pop() if faults and "acknowledge" in exchange.target else forward)(exchange),
    )
    with running(db, queue, handle, concurrency=4, lease=600):
        until(lambda: len(done) == 6)
    assert sorted(done, key=lambda key: key[0]) == keys
    assert not faults and not backlog(cluster, queue)


def test_a_worker_logs_no_values(connect: Connect, proxy: Proxy, queue: str, caplog: pytest.LogCaptureFixture) -> None:
    class Counter(pydantic.BaseModel):
        n: int

    caplog.set_level("DEBUG", "borough")
    db = connect(proxy.url)
    db.collection(queue).put(("a", "1"), {"n": "MARKER"})
    counters = db.collection(queue, Counter)
    proxy.plan(
        lambda _: response(200, b'{"n":"MARKER"}'),
        lambda _: response(502, b"no route to /v1/users?filter=MARKER"),
        then=forward,
    )
    with running(db, queue, lambda job: print(counters.get(job.key))):
        until(lambda: "does not fit the model (n: int_parsing)" in caplog.text)
    assert "status 502" in caplog.text
    assert "MARKER" not in caplog.text


def test_a_worker_extends_leases_and_finishes_its_jobs_when_stopped(
    connect: Connect, cluster: Cluster, proxy: Proxy, queue: str
) -> None:
    db, started, finish = connect(proxy.url), [], threading.Event()

    def handle(job: borough.Job[borough.Json]) -> None:
        started.append(job.id)
        finish.wait(60)

    def extensions() -> int:
        return sum("extendLease" in exchange.target for exchange in proxy.seen)

    def long_leases(exchange: Exchange) -> bytes:
        # The worker extends often, but a slow machine cannot make it lose a lease.
        exchange.body = exchange.body.replace(b'"lease":"1.500s"', b'"lease":"600s"')
        return forward(exchange)

    db.batch_write(db.collection(queue).ops.put((id, "0"), {}) for id in "ab")
    proxy.plan(then=long_leases)
    with running(db, queue, handle, concurrency=1, lease=1.5) as stop:
        until(lambda: started and extensions())
        stop()
        before = extensions()
        until(lambda: extensions() > before)
        finish.set()
    [rest] = until(lambda: db.subscription(queue).pull(wait=5, lease=600))
    assert (sorted([*started, rest.id]), rest.attempt) == (["a", "b"], 1)
    assert db.subscription(queue).acknowledge([rest]) == [True] and not backlog(cluster, queue)


def test_cancelling_a_worker_cancels_its_handlers(cluster: Cluster, queue: str) -> None:
    async def scenario() -> None:
        started = asyncio.Event()

        async def handle(job: borough.Job[borough.Json]) -> None:
            started.set()
            await asyncio.sleep(600)

        async with cluster.async_client() as db:
            await db.collection(queue).put(("a", "0"), {})
            worker = asyncio.create_task(db.subscription(queue).run(handle, lease=600))
            await asyncio.wait_for(started.wait(), 60)
            worker.cancel()
            with pytest.raises(asyncio.CancelledError):
                await worker
        assert asyncio.all_tasks() == {asyncio.current_task()}
        with cluster.client() as blocking, pytest.raises(TypeError):
            blocking.subscription(queue).run(handle)

    asyncio.run(scenario())
    with cluster.client() as db:
        [job] = until(lambda: db.subscription(queue).pull(wait=5))
    assert job.attempt == 2


def interrupt_at(marker: bytes, interrupt: Callable[[], object]) -> Callable[[Exchange], bytes]:
    """Interrupts the worker once, just before it gets a response with `marker`."""
    interrupts = [interrupt]

    def fault(exchange: Exchange) -> bytes:
        status, body, headers = exchange.forward()
        if marker in body and interrupts:
            interrupts.pop()()
        return response(status, body, {name.lower(): value for name, value in headers.items()})

    return fault


@pytest.mark.parametrize(
    ("marker", "handled", "attempt"),
    [(b"ackId", [], 1), (b'"status":200', ["0"], 1)],
    ids=["pull", "acknowledgement"],
)
def test_a_cancelled_worker_gives_back_what_it_has_not_started(
    cluster: Cluster, proxy: Proxy, queue: str, marker: bytes, handled: list[str], attempt: int
) -> None:
    async def scenario() -> None:
        seen: list[str | None] = []
        async with borough.AsyncClient(proxy.url, timeout=60) as db:
            await db.batch_write(db.collection(queue).ops.put(("a", sort), {}) for sort in "01")
            run = db.subscription(queue).run(lambda job: seen.append(job.sort), concurrency=2, lease=600)
            worker, loop = asyncio.create_task(run), asyncio.get_running_loop()

            async def cancel() -> None:
                worker.cancel()

            proxy.plan(then=interrupt_at(marker, lambda: asyncio.run_coroutine_threadsafe(cancel(), loop).result()))
            with pytest.raises(asyncio.CancelledError):
                await worker
        assert seen == handled

    asyncio.run(scenario())
    with cluster.client() as db:
        first = until(lambda: db.subscription(queue).pull(wait=5))[0]
    assert (first.sort, first.attempt) == (str(len(handled)), attempt)


def test_a_signal_lets_a_worker_finish_its_pull_in_flight(cluster: Cluster, proxy: Proxy, queue: str) -> None:
    seen: list[int] = []
    raised, main = threading.Event(), threading.get_ident()

    def leave(*_: object) -> None:
        raised.set()
        raise SystemExit

    def interrupt() -> None:
        signal.pthread_kill(main, signal.SIGUSR1)
        raised.wait(60)

    before = signal.signal(signal.SIGUSR1, leave)
    with borough.Client(proxy.url, timeout=60) as db:
        db.collection(queue).put(("a", "0"), {})
        proxy.plan(then=interrupt_at(b"ackId", interrupt))
        with pytest.raises(SystemExit):
            db.subscription(queue).run(lambda job: seen.append(job.attempt), lease=600)
    signal.signal(signal.SIGUSR1, before)
    assert seen == [1] and not backlog(cluster, queue)
