"""The cache backend, through Django's own cache, session and view code."""

import asyncio
import os
import threading
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from decimal import Decimal

import django
import pytest
from django.conf import settings
from django.core.cache import CacheKeyWarning, cache, caches
from django.http import HttpRequest, HttpResponse
from django.test import Client
from django.urls import path
from django.views.decorators.cache import cache_page

import borough
from blocking import until
from borough.django import BoroughCache
from borough.testing import Cluster


def visit(request: HttpRequest) -> HttpResponse:
    if "leave" in request.GET:
        request.session.flush()
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(str(request.session["visits"]))


urlpatterns = [path("visit", visit)]


@pytest.fixture(scope="module", autouse=True)
def configured(cluster: Cluster) -> None:
    backend = {"BACKEND": "borough.django.BoroughCache", "LOCATION": cluster.url, "OPTIONS": {"timeout": 30}}
    settings.configure(
        ALLOWED_HOSTS=["testserver"],
        CACHES={"default": backend, "raw": backend | {"KEY_FUNCTION": lambda key, prefix, version: key}},
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="test",
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
    )
    django.setup()
    urlpatterns.append(path("page", cache_page(600)(lambda request: HttpResponse(os.urandom(16)))))


@pytest.fixture
def lifetime(cluster: Cluster) -> Iterator[Callable[[str], timedelta]]:
    with cluster.client() as db:
        yield lambda key: db.collection("cache").get(f":1:{key}").expires - datetime.now(timezone.utc)


def test_values_come_back_as_they_were(id: str) -> None:
    values = [None, True, 0, -(2**70), 10**400, 1.5, float("inf"), "é\ud800", b"\x80", {1: {2}}, Decimal("1.10")]
    for value in [*values, datetime.now(timezone.utc), "x" * 5_000_000]:
        cache.set(id, value)
        found = cache.get(id, "missing")
        assert (type(found), found, id in cache) == (type(value), value, True)
    assert (cache.delete(id), cache.delete(id), cache.get(id, "missing"), id in cache) == (
        True,
        False,
        "missing",
        False,
    )


def test_any_key_has_its_own_entry() -> None:
    keys = ["", ".", "..", "a/b", "a b\n", "\ud800", "é" * 200, "x" * 5000, "x" * 5001, "#", "a:add"]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", CacheKeyWarning)
        for number, key in enumerate(keys):
            caches["raw"].set(key, number)
        assert caches["raw"].get_many(keys) == {key: number for number, key in enumerate(keys)}


def test_timeouts(id: str, lifetime: Callable[[str], timedelta]) -> None:
    cache.set(id, 1)
    assert timedelta(seconds=200) < lifetime(id) < timedelta(seconds=301)
    assert cache.touch(id, None) and lifetime(id) > timedelta(days=36000)
    assert cache.touch(id, 7200) and cache.incr(id) and timedelta(hours=1) < lifetime(id) < timedelta(hours=3)
    assert not cache.add(id, 5, 0) and cache.get(id) == 2
    for expire in [lambda: cache.set(id, 2, 0), lambda: cache.set_many({id: 2}, -1), lambda: cache.touch(id, 0)]:
        cache.set(id, 1, None)
        expire()
        assert id not in cache
    assert cache.add(id, 1, 0) and not cache.touch(id)
    cache.set(id, 1, 0.05)
    until(lambda: cache.add(id, 2))
    assert cache.get_or_set(id, 3) == 2


def test_add_and_incr_are_atomic(id: str, lifetime: Callable[[str], timedelta]) -> None:
    with ThreadPoolExecutor(4) as threads:
        assert sum(threads.map(lambda _: cache.add(id, 0), range(8))) == 1
        assert sorted(threads.map(lambda _: cache.incr(id), range(20))) == list(range(1, 21))
        assert cache.decr(id, 25) == -5
        cache.set(id, 0.5, 600)
        assert sorted(threads.map(lambda _: cache.incr(id), range(8))) == [n + 1.5 for n in range(8)]
    assert lifetime(id) < timedelta(seconds=601)
    cache.set(id, 10**38 - 1)
    assert [cache.incr(id, delta) for delta in (1, 10**50)] == [10**38, 10**50 + 10**38]
    cache.set(id, "text")
    with pytest.raises(TypeError):
        cache.incr(id)
    with pytest.raises(ValueError, match="not found"):
        cache.incr(f"{id}-missing")


def test_versions_many_keys_and_clear(id: str) -> None:
    data = {f"{id}-{n}": n for n in range(150)}
    assert cache.set_many(data, version=2) == cache.set_many({}) == []
    assert (cache.get_many(data), cache.get_many(iter(data), version=2)) == ({}, data)
    assert cache.incr_version(f"{id}-1", version=2) == 3
    cache.delete_many([f"{id}-2", "missing"], version=2)
    assert (len(cache.get_many(data, version=2)), cache.get(f"{id}-1", version=3)) == (148, 1)
    cache.clear()
    assert cache.get_many(data, version=2) == {}


def test_a_value_that_is_too_large_leaves_no_stale_one(id: str) -> None:
    large = os.urandom(1 << 20)
    cache.set(id, "old")
    with pytest.raises(borough.TooLarge):
        cache.set(id, large)
    assert cache.add(id, "old")
    assert cache.set_many({id: large, f"{id}-small": 1}) == [id]
    assert cache.get_many([id, f"{id}-small"]) == {f"{id}-small": 1}


def test_no_refused_write_leaves_a_stale_value(cluster: Cluster) -> None:
    cluster.run("collection", "create", "small-cache", "--max-partition-bytes", "200")
    small = BoroughCache(cluster.url, {"OPTIONS": {"collection": "small-cache", "timeout": 30}})
    for value, error in [("x" * 500, borough.BoroughError), (threading.Lock(), TypeError)]:
        small.set_many({"a": "old", "b": "old", "c": "old"})
        with pytest.raises(error):
            small.set("a", value)
        with pytest.raises(error):
            small.set_many({"b": value, "c": "new"})
        assert small.get_many("abc") == ({} if error is TypeError else {"c": "new"})


def test_async_methods(id: str) -> None:
    async def scenario() -> None:
        assert await cache.aset_many({id: 0}, 600) == []
        assert sorted(await asyncio.gather(*(cache.aincr(id) for _ in range(8)))) == list(range(1, 9))
        assert (await cache.adecr(id), await cache.aget_many([id]), await cache.ahas_key(id)) == (7, {id: 7}, True)
        await cache.adelete_many([id])
        assert await cache.aget_or_set(id, 3) == 3

    asyncio.run(scenario())


def test_sessions_and_cached_pages() -> None:
    browser, other = Client(), Client()
    assert [browser.get(url).content for url in ("/visit", "/visit", "/visit?leave")] == [b"1", b"2", b"1"]
    other.cookies["sessionid"] = "../../../cache"
    assert other.get("/visit").content == b"1"
    page = browser.get("/page").content
    assert other.get("/page").content == page
    cache.clear()
    assert other.get("/page").content != page
