"""TLS, tokens, threads, forks and event loops."""

import asyncio
import os
import socket
import ssl
import stat
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import ContextVar
from typing import Any
from urllib.parse import urlsplit

import pytest

import borough
from blocking import Connect, Docs
from borough.testing import Cluster
from proxy import Proxy, drop, refuse


def test_tls_and_tokens(connect: Connect, secure: Cluster, id: str) -> None:
    def users(**options: Any) -> Docs:
        return connect(secure.url, **options).collection("users")

    users(token=secure.token, ca=secure.ca).put(id, {"n": 1})
    # Python 3.13 and later verify like this by default.
    strict = ssl.create_default_context(cafile=secure.ca)
    strict.verify_flags |= ssl.VERIFY_X509_STRICT
    assert users(token=secure.token, ca=strict).get(id).data["n"] == 1
    with pytest.raises(borough.ConnectionFailed, match="CERTIFICATE_VERIFY_FAILED"):
        users(token=secure.token).put(id, {})
    with pytest.raises(borough.Unauthorized):
        users(token="wrong", ca=secure.ca).put(id, {})
    with pytest.raises(borough.InvalidRequest) as error:
        users(token="secret\n", ca=secure.ca).get(id)
    assert "secret" not in str(error.value)
    tokens = iter(["expired", secure.token])
    assert users(token=lambda: next(tokens), ca=secure.ca).get(id)

    writer = users(token=secure.run("token", "create", f"w{id}", "--right", "write").strip(), ca=secure.ca)
    assert writer.add(id, {"n": 1}).etag
    with pytest.raises(borough.Forbidden):
        writer.get(id)
    rights = ["--right", "read", "--right", "write", "--partition", id]
    owner = users(token=secure.run("token", "create", f"o{id}", *rights).strip(), ca=secure.ca)
    assert owner.update(id, lambda user: {"n": user["n"] + 1}).data["n"] == 3


def test_a_refused_handshake_is_not_retried_until_the_deadline(
    connect: Connect, cluster: Cluster, secure: Cluster, caplog: pytest.LogCaptureFixture, id: str
) -> None:
    caplog.set_level("DEBUG", "borough")
    for url in (secure.url, cluster.url.replace("http:", "https:")):
        caplog.clear()
        with pytest.raises(borough.ConnectionFailed):
            connect(url).collection("users").get(id)
        assert caplog.text.count("retrying in") < 3


def test_the_environment_applies_only_without_routers(
    connect: Connect, secure: Cluster, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, id: str
) -> None:
    for name, value in {"ROUTER": secure.url, "TOKEN": secure.token, "CA": secure.ca}.items():
        monkeypatch.setenv(f"BOROUGH_{name}", str(value))
    assert connect(None).collection("users").put(id, {}).created
    connect(proxy.url, headers={"X-Request-Id": id}).collection("users").get(id)
    assert ("authorization" in proxy.seen[0].headers, proxy.seen[0].headers["x-request-id"]) == (False, id)


def test_a_failing_token_provider_keeps_the_outcome(connect: Connect, proxy: Proxy, id: str) -> None:
    def token() -> str:
        if failures and proxy.seen:
            raise failures.pop()
        return "token"

    failures = [OSError("the issuer is down")]
    proxy.plan(drop, then=refuse(401, "unauthorized"))
    with pytest.raises(borough.OutcomeUnknown):
        connect(proxy.url, token=token).collection("docs").put(id, {})
    assert (failures, len(proxy.seen)) == ([], 3)


def test_coroutines_as_callbacks_in_several_event_loops(secure: Cluster, id: str) -> None:
    async def token() -> str:
        return str(secure.token)

    async def count(user: borough.Json) -> borough.Json:
        return {"n": user["n"] + 1}

    async def scenario() -> list[borough.Written[borough.Json]]:
        async with db:
            return await asyncio.gather(*(users.update(id, count, default={"n": 0}) for _ in range(4)))

    db = secure.async_client(token=token, max_connections=2)
    users = db.collection("users")
    assert [max(result.data["n"] for result in asyncio.run(scenario())) for _ in range(2)] == [4, 8]
    with secure.client() as blocking, pytest.raises(TypeError, match="AsyncClient"):
        blocking.collection("users").update(id, count)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_threads_and_forks_get_their_own_responses(secure: Cluster, id: str) -> None:
    def count(key: str) -> bool:
        return [users.edit(key, add={"n": 1}, or_create={}).data for _ in range(20)] == [
            {"id": key, "n": n} for n in range(1, 21)
        ]

    with secure.client(max_connections=2) as db:
        users = db.collection("users")
        with ThreadPoolExecutor(4) as threads:
            assert all(threads.map(count, [f"{id}-{n}" for n in range(4)]))
        inherited = set(db._sender.connections._pool.idle[secure.url])
        if (child := os.fork()) == 0:
            try:
                own = count(f"{id}-child") and inherited.isdisjoint(db._sender.connections._pool.idle[secure.url])
                os._exit(0 if own else 1)
            finally:
                os._exit(2)
        assert count(f"{id}-parent")
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("transport", ["socket", "httpx"])
def test_a_fork_shares_no_socket_even_with_its_parents_loop(secure: Cluster, id: str, transport: str) -> None:
    def ports() -> set[int]:
        """The local ports of this process's connections to the router."""
        found = set()
        for descriptor in map(int, os.listdir("/dev/fd")):
            with suppress(OSError):
                if stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                    with socket.socket(fileno=os.dup(descriptor)) as stream:
                        if stream.getpeername()[1:2] == (urlsplit(secure.url).port,):
                            found.add(stream.getsockname()[1])
        return found

    async def count(key: str) -> int:
        blocking.collection("users").edit(key, add={"n": 1}, or_create={})
        return int((await db.collection("users").add(key, {"n": 1})).data["n"])

    others, db = ports(), secure.async_client(transport=transport)
    with closing(asyncio.new_event_loop()) as loop, secure.client(transport=transport) as blocking:
        assert loop.run_until_complete(count(id)) == 2
        parents = ports() - others
        assert parents
        if (child := os.fork()) == 0:
            try:
                is_cut_off = parents.isdisjoint(ports())
                works = loop.run_until_complete(count(f"{id}-child")) == 2
                loop.run_until_complete(db.close())
                os._exit(0 if is_cut_off and works else 1)
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
        assert loop.run_until_complete(count(id)) == 4
        loop.run_until_complete(db.close())


def test_a_combined_read_keeps_its_own_token_rights_and_cancellation(secure: Cluster, id: str) -> None:
    own = secure.run("token", "create", f"c{id}", "--right", "read", "--partition", f"{id}-own").strip()
    current: ContextVar[str] = ContextVar("token")

    async def scenario() -> list[Any]:
        async with secure.async_client(token=current.get, timeout=60) as db:
            users = db.collection("users")

            async def read(token: Any, key: str) -> Any:
                current.set(token)
                document = await users.get(key)
                return document and list(document.data.items())

            current.set(str(secure.token))
            await users.put(id, {"n": 1})
            kinds = [(secure.token, id), (secure.token, id), (own, id), (own, f"{id}-own")]
            tasks = [asyncio.create_task(read(*kind)) for kind in kinds * 20]
            await asyncio.sleep(0)
            for task in tasks[::4]:
                task.cancel()
            return await asyncio.gather(*tasks, return_exceptions=True)

    results = [type(result) if isinstance(result, BaseException) else result for result in asyncio.run(scenario())]
    assert results == [asyncio.CancelledError, [("id", id), ("n", 1)], borough.Forbidden, None] * 20
