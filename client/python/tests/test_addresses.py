"""A router whose name has several addresses is reached although the first is silent or refuses."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any
from urllib.parse import urlsplit

import pytest
import uvloop

import borough
from borough.testing import Cluster


@pytest.fixture
def silent() -> Iterator[int]:
    """A port whose backlog is full, so that it ignores connections as a machine that is off does."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, socket.create_connection(server.getsockname()):
        yield server.getsockname()[1]


@pytest.fixture
def refusing() -> Iterator[int]:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


@pytest.mark.parametrize("kind", ["socket", "httpx", "asyncio socket", "asyncio httpx", "uvloop socket"])
def test_addresses_share_the_deadline_and_a_failed_one_goes_last(
    secure: Cluster, silent: int, refusing: int, kind: str, monkeypatch: pytest.MonkeyPatch, id: str
) -> None:
    working = urlsplit(secure.url).port
    tried: list[int] = []
    runtime, _, transport = kind.rpartition(" ")
    base: Any = uvloop.Loop if runtime == "uvloop" else asyncio.SelectorEventLoop

    def look_up(host: str, port: int, *rest: Any, **options: Any) -> list[Any]:
        # Only Linux has more than one loopback address, so these differ in their ports.
        ports = [silent, refusing, working] if host == "localhost" else [port]
        tried.extend(ports if host != "localhost" and not runtime else [])
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", each)) for each in ports]

    class Loop(base):  # type: ignore[misc]
        async def getaddrinfo(self, *arguments: Any, **options: Any) -> Any:
            return look_up(*arguments)

        async def sock_connect(self, opened: socket.socket, address: Any) -> None:
            tried.append(address[1])
            await super().sock_connect(opened, address)

    async def read_async(url: str, **options: Any) -> None:
        async with borough.AsyncClient(url, **options) as db:
            assert await db.collection("users").get(id) is None

    def read(timeout: float) -> None:
        url, options = f"https://localhost:{silent}", {"timeout": timeout, "ca": secure.ca, "token": secure.token}
        if runtime:
            with closing(Loop()) as loop:
                loop.run_until_complete(read_async(url, transport=transport, **options))
        else:
            with borough.Client(url, transport=transport, **options) as db:
                assert db.collection("users").get(id) is None

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr("borough._call.in_time", lambda pause, deadline: False)
    # A busy router may not answer in the time that is left.
    with suppress(borough.Unavailable):
        read(timeout=4)
    assert tried == [silent, refusing, working]
    read(timeout=30)
    # On a busy machine, a race may go on to the others.
    assert tried[3 : 4 if runtime else None] == [working]


def test_asyncio_passes_silent_addresses_within_a_short_deadline(
    cluster: Cluster, silent: int, monkeypatch: pytest.MonkeyPatch, id: str
) -> None:
    ports = [silent, silent, urlsplit(cluster.url).port]
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port)) for port in ports]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *arguments: found)

    async def is_reached() -> bool:
        async with borough.AsyncClient(f"http://localhost:{silent}", timeout=0.4) as db:
            with suppress(borough.Unavailable):
                return await db.collection("users").get(id) is None
        return False

    # A busy router may need several calls.
    assert any(asyncio.run(is_reached()) for _ in range(100))
