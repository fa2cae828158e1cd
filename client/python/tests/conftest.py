"""One cluster for all tests, and clients that run each test on threads and on asyncio."""

import asyncio
import threading
import uuid
from pathlib import Path

import pytest

import borough
from blocking import Blocking
from borough.testing import Cluster
from proxy import Proxy


@pytest.fixture(scope="session")
def cluster():
    with Cluster(Path(__file__).with_name("schema.toml")) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def loop():
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield loop
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.run_until_complete(loop.shutdown_asyncgens())
    loop.close()


@pytest.fixture(params=["sync", "async"])
def connect(request, loop):
    clients = []

    def connect(routers, timeout=30, **options):
        if request.param == "sync":
            clients.append(borough.Client(routers, timeout=timeout, **options))
        else:
            clients.append(Blocking(borough.AsyncClient(routers, timeout=timeout, **options), loop))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()


@pytest.fixture
def db(connect, cluster):
    return connect(cluster.url)


@pytest.fixture
def docs(db):
    return db.collection("docs")


@pytest.fixture
def id():
    return uuid.uuid4().hex


@pytest.fixture
def proxy(cluster):
    with Proxy(cluster.url) as proxy:
        yield proxy
