"""Avoiding and probing a silent router. The shared scenarios test what all clients have in common."""

import asyncio
import os
import threading
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

import borough
from blocking import Connect, until
from borough._routers import Routers
from borough._sync.sender import Sender
from borough.testing import Cluster
from proxy import Exchange, Proxy


@pytest.fixture
def silent(proxy: Proxy) -> Iterator[Proxy]:
    over = threading.Event()

    def hang(_: Exchange) -> bytes:
        over.wait()
        return b""

    proxy.plan(then=hang)
    yield proxy
    over.set()


def call_until_probed(db: borough.Client, silent: Proxy) -> None:
    def is_probed() -> bool:
        with suppress(borough.BoroughError):
            db.collection("docs").get("a", timeout=2)
        return any(exchange.target == "/readyz" for exchange in silent.seen)

    until(is_probed)


def test_the_pause_before_a_probe_doubles_up_to_its_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    routers, now, probed_at = Routers(["http://a", "http://b"]), 0, []
    monkeypatch.setattr(time, "monotonic", lambda: now)
    for now in range(36):
        routers.avoid("http://a")
        probed_at += [now for _ in routers.claim_probes()]
        routers.probed("http://a", 503)
        assert routers.pick([]) == "http://b"
    assert probed_at == [1, 3, 7, 15, 25, 35]

    routers.probed("http://a", 200)
    assert {routers.pick([]), routers.pick([])} == set(routers.urls)
    routers.avoid("http://a")
    now += 9
    assert not routers.claim_probes()
    routers.answered("http://a")
    routers.avoid("http://a")
    now += 1
    assert routers.claim_probes() == ["http://a"]


def test_no_probe_outlives_close(
    connect: Connect, cluster: Cluster, silent: Proxy, loop: asyncio.AbstractEventLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    probe = Sender._probe

    def end_late(sender: Sender, router: str) -> None:
        probe(sender, router)
        time.sleep(0.3)

    monkeypatch.setattr(Sender, "_probe", end_late)
    db = connect([silent.url, cluster.url], headers={"x-gateway": "key"})
    call_until_probed(db, silent)
    assert silent.seen[-1].headers["x-gateway"] == "key"
    db.close()
    assert not [thread for thread in threading.enumerate() if thread.name == "borough-probe"]
    assert not [task for task in asyncio.all_tasks(loop) if "_probe" in repr(task)]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_fork_during_a_probe_makes_its_own(cluster: Cluster, silent: Proxy) -> None:
    with borough.Client([silent.url, cluster.url], timeout=30) as db:
        call_until_probed(db, silent)
        silent.plan()
        if (child := os.fork()) == 0:
            try:
                until(lambda: not db.collection("docs").get("a") and not db._sender.settings.routers._probe_at)
                db.close()
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
    assert silent.seen[0].target == "/readyz"


def test_a_cancelled_call_counts_against_its_router_and_a_wait_for_a_connection_does_not(
    cluster: Cluster, silent: Proxy
) -> None:
    async def scenario() -> None:
        async with borough.AsyncClient([silent.url, cluster.url], timeout=600, max_connections=1) as db:
            docs, routers = db.collection("docs"), db._sender.settings.routers

            async def read() -> None:
                while True:
                    await docs.get("a")

            reading = asyncio.create_task(read())
            await asyncio.to_thread(until, lambda: silent.seen)
            with pytest.raises(borough.DeadlineExceeded):
                await docs.get_stored("a", timeout=0.5)
            assert not routers._probe_at
            reading.cancel()
            await asyncio.wait([reading])
            assert list(routers._probe_at) == [silent.url]

    asyncio.run(scenario())
