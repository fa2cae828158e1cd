"""TLS, tokens, threads, forks and event loops."""

import asyncio
import os
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

import borough
from borough.testing import Cluster
from proxy import drop, refuse


@pytest.fixture(scope="module")
def secure():
    with Cluster(secure=True, shards=1) as cluster:
        yield cluster


def test_tls_and_tokens(connect, secure, id):
    def users(**options):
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


def test_the_environment_applies_only_without_routers(connect, secure, proxy, monkeypatch, id):
    for name, value in {"ROUTER": secure.url, "TOKEN": secure.token, "CA": secure.ca}.items():
        monkeypatch.setenv(f"BOROUGH_{name}", str(value))
    assert connect(None).collection("users").put(id, {}).created
    connect(proxy.url, headers={"X-Request-Id": id}).collection("users").get(id)
    assert ("authorization" in proxy.seen[0].headers, proxy.seen[0].headers["x-request-id"]) == (False, id)


def test_a_failing_token_provider_keeps_the_outcome(connect, proxy, id):
    def token():
        if failures and proxy.seen:
            raise failures.pop()
        return "token"

    failures = [OSError("the issuer is down")]
    proxy.plan(drop, then=refuse(401, "unauthorized"))
    with pytest.raises(borough.OutcomeUnknown):
        connect(proxy.url, token=token).collection("docs").put(id, {})
    assert (failures, len(proxy.seen)) == ([], 3)


def test_coroutines_as_callbacks_in_several_event_loops(secure, id):
    async def token():
        return secure.token

    async def count(user):
        return {"n": user["n"] + 1}

    async def scenario():
        async with db:
            return await asyncio.gather(*(users.update(id, count, default={"n": 0}) for _ in range(4)))

    db = secure.async_client(token=token, max_connections=2)
    users = db.collection("users")
    assert [max(result.data["n"] for result in asyncio.run(scenario())) for _ in range(2)] == [4, 8]
    with secure.client() as blocking, pytest.raises(TypeError, match="AsyncClient"):
        blocking.collection("users").update(id, count)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_threads_and_forks_get_their_own_responses(secure, id):
    def count(key):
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
