"""The cache's clocks, limits and tokens. The shared scenarios cover what every client's cache does."""

import asyncio
import threading
import time
from collections.abc import Callable
from email.utils import formatdate
from types import SimpleNamespace

import pytest

import borough
from blocking import Connect, Docs, until
from proxy import Exchange, Proxy, forward, response

Asks = Callable[..., str | None]


@pytest.fixture
def db(connect: Connect, proxy: Proxy) -> borough.Client:
    return connect(proxy.url, cache_bytes=1 << 20)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The cache's clocks, which stand still."""
    clock = SimpleNamespace(steady=0.0, wall=time.time())
    monkeypatch.setattr("borough._cache.time", SimpleNamespace(monotonic=lambda: clock.steady, time=lambda: clock.wall))
    return clock


@pytest.fixture
def asks(proxy: Proxy) -> Asks:
    """Reads a document, and returns the `Cache-Control` of the request if there was one."""

    def asks(docs: Docs, id: str, max_stale: float = 3600) -> str | None:
        proxy.seen.clear()
        docs.get(id, max_stale=max_stale)
        return proxy.seen[-1].headers["cache-control"] if proxy.seen else None

    return asks


def test_its_age_and_the_replicas_stay_within_the_bound(
    docs: Docs, proxy: Proxy, clock: SimpleNamespace, asks: Asks, id: str
) -> None:
    def slow(exchange: Exchange) -> bytes:
        clock.steady += 20
        return forward(exchange)

    docs.put(id, {})
    clock.steady = 7.5
    assert asks(docs, id, 100) == "max-stale=7"
    clock.steady = 1000
    proxy.plan(slow)
    assert asks(docs, id, 100) == "max-stale=50"
    clock.steady = 1049
    assert (asks(docs, id, 100), asks(docs, id, 98), asks(docs, id, 98)) == (None, "max-stale=49", None)
    clock.wall += 50
    assert asks(docs, id, 98) == "max-stale=49"


def test_a_slow_clock_does_not_outlast_the_expiry(
    docs: Docs, proxy: Proxy, clock: SimpleNamespace, asks: Asks, id: str
) -> None:
    expires = docs.put(id, {}, ttl=3600).expires.timestamp()

    def dated(exchange: Exchange) -> bytes:
        status, body, headers = exchange.forward()
        return response(status, body, headers | {"date": formatdate(int(expires) - 100, usegmt=True)})

    proxy.plan(then=dated)
    clock.steady = 0.5
    assert asks(docs, id)
    clock.steady += 98
    assert not asks(docs, id)
    clock.steady += 2
    assert asks(docs, id)


def test_the_least_recently_used_go_first(connect: Connect, proxy: Proxy, asks: Asks, id: str) -> None:
    a, b, c, large = (f"{id}-{name}" for name in "abcd")
    writer = connect(proxy.url)
    writer.batch_write(writer.collection("docs").ops.put(key, {"text": "x" * 2000}) for key in (a, b, c))
    writer.collection("docs").put(large, {"text": "x" * 7000})
    for limits in ({"cache_bytes": 6000}, {"cache_bytes": 1 << 20, "cache_entries": 2}):
        docs = connect(proxy.url, **limits).collection("docs")
        assert [not asks(docs, key) for key in (a, b, a, c, a, b)] == [False, False, True, False, True, False]
    docs = connect(proxy.url, cache_bytes=6000).collection("docs")
    assert [not asks(docs, key) for key in (a, large, large, a)] == [False, False, False, True]


def test_a_forgotten_write_still_counts(docs: Docs, asks: Asks, monkeypatch: pytest.MonkeyPatch, id: str) -> None:
    monkeypatch.setattr("borough._cache._WRITES_MAX", 1)
    docs.put(id, {"n": 1})
    asks(docs, id)
    docs.put(id, {"n": 2})
    docs.put(f"{id}-other", {})
    assert docs.get(id, max_stale=3600).data["n"] == 2


def test_each_token_has_its_own_entries(connect: Connect, proxy: Proxy, asks: Asks, id: str) -> None:
    token = "ada"
    docs = connect(proxy.url, cache_bytes=1 << 20, token=lambda: token).collection("docs")
    docs.put(id, {})
    hits = []
    for name in ("ada", "bob", "ada", "bob"):
        token = name
        hits.append(not asks(docs, id))
    docs.put(id, {})
    token = "ada"
    assert [*hits, not asks(docs, id)] == [False, False, True, True, False]


def test_callers_get_copies_and_refresh_ahead_asks(docs: Docs, proxy: Proxy, id: str) -> None:
    written = docs.put(id, {"tags": []}, ttl=3600)
    proxy.plan()
    for _ in range(3):
        read = docs.get(id, max_stale=3600)
        assert (read.data["tags"], read.etag, read.expires) == ([], written.etag, written.expires)
        read.data["tags"].append("mine")
    docs.get(id, max_stale=3600, refresh_ahead=1)
    assert len(proxy.seen) == 2


def test_a_cancelled_write_counts(proxy: Proxy, id: str) -> None:
    applied, finish = threading.Event(), threading.Event()

    def hold(exchange: Exchange) -> bytes:
        exchange.forward()
        applied.set()
        finish.wait(60)
        return b""

    async def scenario() -> None:
        async with borough.AsyncClient(proxy.url, timeout=30, cache_bytes=1 << 20) as db:
            docs = db.collection("docs")
            await docs.put(id, {"n": 1})
            await docs.get(id, max_stale=3600)
            proxy.plan(hold)
            write = asyncio.create_task(docs.put(id, {"n": 2}))
            await asyncio.to_thread(until, applied.is_set)
            write.cancel()
            await asyncio.wait([write])
            finish.set()
            assert (await docs.get(id, max_stale=3600)).data["n"] == 2

    asyncio.run(scenario())
