"""One cluster for all tests, and clients that run each test on threads and on asyncio."""

import asyncio
import threading
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import borough
from blocking import Blocking, Connect, Docs
from borough.testing import Cluster
from proxy import Proxy


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    with Cluster(Path(__file__).with_name("schema.toml")) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def secure() -> Iterator[Cluster]:
    with Cluster(secure=True, shards=1) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield loop
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.run_until_complete(loop.shutdown_asyncgens())
    loop.close()


@pytest.fixture(params=["sync", "async"])
def connect(request: pytest.FixtureRequest, loop: asyncio.AbstractEventLoop) -> Iterator[Connect]:
    clients = []

    def connect(routers: str | list[str] | None, timeout: float = 30, **options: Any) -> borough.Client:
        if request.param == "sync":
            clients.append(borough.Client(routers, timeout=timeout, **options))
        else:
            clients.append(Blocking(borough.AsyncClient(routers, timeout=timeout, **options), loop))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()


@pytest.fixture
def db(connect: Connect, cluster: Cluster) -> borough.Client:
    return connect(cluster.url)


@pytest.fixture
def docs(db: borough.Client) -> Docs:
    return db.collection("docs")


@pytest.fixture
def id() -> str:
    return uuid.uuid4().hex


@pytest.fixture
def proxy(cluster: Cluster) -> Iterator[Proxy]:
    with Proxy(cluster.url) as proxy:
        yield proxy
