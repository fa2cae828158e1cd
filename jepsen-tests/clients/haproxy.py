"""Runs routers behind HAProxy with the manual's configuration, and checks what the manual says about retries."""

import argparse
import asyncio
import contextlib
import csv
import hashlib
import http.client
import itertools
import json
import os
import random
import re
import signal
import socket
import ssl
import subprocess
import tempfile
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import driver
from check import HERE, commands
from cluster import Response, dev, environment, free_port, server
from load import Write, audit
from proxy import Fault, Message, Proxy
from store import Store

CLIENTS = ("rust", "node-fetch", "python")
WAIT_SECONDS = 120
BURST = 10
WRITE_GUARD = "http-request disable-l7-retry unless { method GET HEAD }"
IDLE_SECONDS = 1
names = (f"n{number}" for number in itertools.count())


async def until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not holds():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        await asyncio.sleep(0.05)


class Router:
    """A router that keeps its port when it restarts."""

    def __init__(self, store: Store, folder: Path, settings: str = "") -> None:
        self.url, self.file = f"http://127.0.0.1:{free_port()}", folder / f"{next(names)}.toml"
        nodes = [node["addr"] for node in json.loads((folder / "data/dev.json").read_text())["nodes"]]
        # The delay is the default of a router that does not listen on loopback.
        common = 'drain-delay = "5s"\ntls.behind-proxy = true\nrate-limit.trust-forwarded = true'
        self.file.write_text(f"nodes = {json.dumps(nodes)}\n{common}\n{settings}")
        self.command = [store.borough, "router", "--config", self.file, "--listen", self.url.removeprefix("http://")]
        self.running = contextlib.ExitStack()

    def spawn(self, *args: Any, **options: Any) -> subprocess.Popen[Any]:
        self.process = subprocess.Popen(*args, **options)
        return self.process

    def __enter__(self) -> Self:
        log = self.file.with_suffix(".log")
        self.running.enter_context(server(self.command, log, "listening", environment(), self.spawn))
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.running.close()

    def restart(self, stop: signal.Signals) -> None:
        self.process.send_signal(stop)
        self.process.wait(WAIT_SECONDS)
        self.__enter__()


@dataclass
class Gateway:
    port: int
    stats: Path

    def servers(self) -> list[dict[str, str]]:
        with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(OSError):
            connection.connect(str(self.stats))
            connection.sendall(b"show stat\n")
            return [row for row in csv.DictReader(connection.makefile()) if row["svname"].startswith("router")]
        return []

    def total(self, counter: str) -> int:
        return sum(int(row[counter]) for row in self.servers())

    async def wait_ready(self) -> None:
        await until("health checks", lambda: [row["check_status"] for row in self.servers()] == ["L7OK"] * 2)

    def client(self, deadline_ms: int) -> dict[str, Any]:
        return {"name": "proxied", "routers": [f"https://localhost:{self.port}"], "deadline_ms": deadline_ms}

    def connect(self, source: str = "127.0.0.1") -> http.client.HTTPSConnection:
        trust = ssl.create_default_context(cafile=os.environ["SSL_CERT_FILE"])
        return http.client.HTTPSConnection(
            "127.0.0.1", self.port, timeout=WAIT_SECONDS, source_address=(source, 0), context=trust
        )

    async def call(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None, source: str = "127.0.0.1"
    ) -> Response:
        """One attempt on a new connection. The status is 0 if there was no response."""

        def send() -> Response:
            data = None if body is None else json.dumps(body).encode()
            try:
                with contextlib.closing(self.connect(source)) as connection:
                    connection.request(method, path, data, {"Content-Type": "application/json", **(headers or {})})
                    response = connection.getresponse()
                    return Response(response.status, response.headers, response.read().decode())
            except (OSError, http.client.HTTPException) as error:
                return Response(0, http.client.HTTPMessage(), repr(error))

        return await asyncio.to_thread(send)


def outcome(response: Response) -> str:
    if 200 <= response.status < 300:
        return "applied"
    return str(response.json()["outcome"]) if "urn:borough:problem:" in response.text else "unknown"


@contextlib.asynccontextmanager
async def haproxy(folder: Path, routers: Sequence[str], retries_writes: bool = False) -> AsyncIterator[Gateway]:
    """Changes only addresses and paths, unless it `retries_writes`, which the manual warns against."""
    gateway = Gateway(free_port(), folder / f"{next(names)}.stats")
    (config,) = re.findall(r"(?s)```text\n(.*?)```", (HERE / "../../docs/operate/proxies.md").read_text())
    changes = {":8443": f"127.0.0.1:{gateway.port}", "/etc/haproxy": str(folder)}
    changes |= {f"10.0.0.{number}:8080": url.removeprefix("http://") for number, url in enumerate(routers, 1)}
    if retries_writes:
        # HAProxy repeats only requests that it holds completely.
        changes[WRITE_GUARD] = "option http-buffer-request"
    for old, new in changes.items():
        assert old in config, old
        config = config.replace(old, new)
    file = gateway.stats.with_suffix(".cfg")
    file.write_text(f"{config}global\n    maxconn 500\n    stats socket {gateway.stats}\n")
    # `-q` leaves only the errors of its start.
    process = await asyncio.create_subprocess_exec("haproxy", "-db", "-q", "-f", file)
    try:
        await gateway.wait_ready()
        yield gateway
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def check_passage(store: Store, folder: Path) -> None:
    """Health checks, large documents and headers, streams and long polls."""
    await store.apply({"collections": {name: {"changes": {"images": "after"}} for name in ("live", "quiet")}})
    async with haproxy(folder, [store.router] * 2) as gateway:
        longest_poll = asyncio.create_task(gateway.call("GET", "/v1/quiet:watch?wait=60s"))
        for path, status in (("/livez", 200), ("/readyz", 200), ("/metrics", 403)):
            assert (await gateway.call("GET", path)).status == status, path
        path, large = "/v1/docs/a%2Fb%3Ac", {"text": "x" * ((1 << 20) - len('{"text": ""}'))}
        etag = (await gateway.call("PUT", path, large, {"Cookie": "x" * (16 << 10)})).headers["ETag"]
        assert (await gateway.call("GET", path)).json() == {"id": "a/b:c", **large}
        assert (await gateway.call("PUT", path, {}, {"If-Match": etag})).status == 200

        token = (await gateway.call("GET", "/v1/live:watch")).json()["nextPageToken"]
        poll = asyncio.create_task(gateway.call("GET", f"/v1/live:watch?wait=60s&pageToken={token}"))
        with contextlib.closing(gateway.connect()) as connection:
            connection.request("GET", "/v1/live:watch", headers={"Accept": "text/event-stream"})
            stream = await asyncio.to_thread(connection.getresponse)
            for key in ("first", "after-a-minute"):
                await store.put("live", [{"id": key}])
                while key.encode() not in (line := await asyncio.to_thread(stream.readline)):
                    assert line, "the stream has ended"
                assert (await poll).json()["items"][0]["subject"] == "first"
                assert (await longest_poll).json()["items"] == []


async def check_callers(store: Store, folder: Path) -> None:
    """Callers that share connections keep their own identities, responses and rate limits."""
    tokens = {name: f"bo_{uuid.uuid4().hex}" for name in ("ada", "bob")}
    settings = f'rate-limit.per-second = 1\nrate-limit.burst = {BURST}\n[[auth.anonymous]]\ncollections = ["docs"]\n'
    for name, token in tokens.items():
        digest = hashlib.sha256(token.encode()).hexdigest()
        settings += f'[[auth.tokens]]\nname = "{name}"\nsha256 = "{digest}"\nrights = ["read"]\n'
    await store.put("docs", [{"id": name} for name in tokens])
    with Router(store, folder, settings) as router:
        async with haproxy(folder, [router.url] * 2) as gateway:

            async def ask(name: str, path: str, source: str = "127.0.0.1") -> Response:
                # The proxy must replace a caller's own X-Forwarded-For.
                headers = {"X-Request-Id": next(names), "X-Forwarded-For": f"127.0.1.{random.randrange(256)}"}
                headers |= {"Authorization": f"Bearer {tokens[name]}"} if name else {}
                response = await gateway.call("GET", path, None, headers, source)
                assert response.headers["X-Request-Id"] == headers["X-Request-Id"], response
                return response

            async def identify(name: str) -> None:
                for _ in range(BURST // 3):
                    assert (await ask(name, "/admin/v1/whoami")).json()["name"] == name
                    assert (await ask("", "/v1/live/first")).status == 401
                    assert (await ask(name, f"/v1/docs/{name}")).json() == {"id": name}

            await asyncio.gather(*map(identify, tokens))
            for heavy, light in (("ada", "bob"), ("", "")):
                deadline = time.monotonic() + WAIT_SECONDS
                while (await ask(heavy, "/v1/docs/ada", "127.0.0.2")).status != 429:
                    assert time.monotonic() < deadline, "the rate limit was never reached"
                # Bob also has the heavy caller's address.
                for _ in range(3):
                    assert (await ask(light, "/v1/docs/ada", "127.0.0.2" if light else "127.0.0.3")).status == 200
            assert gateway.total("reuse") > gateway.total("connect"), "the callers shared too few connections"


def addition(name: str) -> dict[str, Any]:
    return {"op": "add", "collection": "docs", "id": name, "field": "n", "amount": 1}


async def add(gateway: Gateway, keyed: bool) -> Write:
    """Adds 1 to a new document. With a key, it retries as a client must."""
    name = next(names)
    headers = {"Idempotency-Key": name} if keyed else {}
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        response = await gateway.call("POST", f"/v1/docs/{name}:update", {"add": {"n": 1}, "orCreate": {}}, headers)
        if outcome(response) == "applied":
            return Write("keyed" if keyed else "unkeyed", [name], "n", {"ok": True})
        if not keyed:
            return Write("unkeyed", [name], "n", {"error": {"outcome": outcome(response), "status": response.status}})
        assert time.monotonic() < deadline, response


async def add_with(client: driver.Driver, gateway: Gateway, deadline_ms: int = 60_000) -> Write:
    name = next(names)
    result = await client.call(gateway.client(deadline_ms), addition(name) | {"op": "edit", "or_create": {}})
    return Write(client.name, [name], "n", result)


async def under_load(
    store: Store, gateway: Gateway, clients: list[driver.Driver], fault: Callable[[list[Write]], Awaitable[None]]
) -> list[Write]:
    """Reads and writes during the fault. Only unkeyed writes may fail, and every outcome must be true."""
    writes: list[Write] = []
    running = asyncio.ensure_future(fault(writes))

    async def write(once: Callable[..., Awaitable[Write]], *args: Any) -> None:
        while not running.done():
            writes.append(await once(*args))

    async def read() -> None:
        while not running.done():
            response = await gateway.call("GET", "/v1/docs?pageSize=1")
            assert "Borough-Node" in response.headers, f"the proxy failed a read: {response}"

    writers = [write(add, gateway, keyed) for keyed in (True, False) * 2]
    await asyncio.gather(running, read(), *writers, *(write(add_with, client, gateway) for client in clients))
    assert not (wrong := await audit(store, "docs", writes)), wrong
    assert not (failed := [w for w in writes if w.kind != "unkeyed" and w.outcome != "applied"]), failed
    print(f"  {fault.__name__}: {dict(Counter(f'{w.kind} {w.outcome}' for w in writes))}")
    return writes


async def more_writes(writes: list[Write]) -> None:
    count = len(writes)
    await until("writes", lambda: len(writes) > count + 30)


async def check_restarts(store: Store, folder: Path, clients: list[driver.Driver]) -> None:
    with Router(store, folder) as first, Router(store, folder) as second:
        async with haproxy(folder, [first.url, second.url]) as gateway:

            async def restart_both(writes: list[Write], stop: signal.Signals) -> None:
                for router in (first, second):
                    await more_writes(writes)
                    await asyncio.to_thread(router.restart, stop)
                    # The state may still be that of the old process.
                    await asyncio.sleep(2)
                    await gateway.wait_ready()

            async def graceful_restarts(writes: list[Write]) -> None:
                await restart_both(writes, signal.SIGTERM)

            async def kills(writes: list[Write]) -> None:
                for _ in range(20):
                    await restart_both(writes, signal.SIGKILL)
                    if gateway.total("wredis") and any(write.outcome == "unknown" for write in writes):
                        return
                raise AssertionError("no kill hit a write")

            writes = await under_load(store, gateway, clients, graceful_restarts)
            assert not (failed := [write for write in writes if write.outcome != "applied"]), failed
            errors = [gateway.total(counter) for counter in ("econ", "eresp", "wretr", "wredis")]
            assert not any(errors), f"the proxy noticed a graceful restart: {errors}"
            await under_load(store, gateway, clients, kills)


async def check_idle_connections(store: Store, folder: Path, clients: list[driver.Driver]) -> None:
    """Requests arrive just as the router closes their connections."""
    with Router(store, folder, f'limits.connection-idle-max = "{IDLE_SECONDS}s"') as router:
        async with haproxy(folder, [router.url] * 2) as gateway:
            writes: list[Write] = []
            for step in range(-10, 10):
                writes += await asyncio.gather(*(add(gateway, keyed) for keyed in (True, False) * 3))
                await asyncio.sleep(IDLE_SECONDS + step / 200)
            assert not (wrong := await audit(store, "docs", writes)), wrong

    # That race is rarely lost, so this closes connections as their next request arrives.
    count = itertools.count()
    relay = Proxy(lambda request: Fault("lose-request" if request.body and next(count) % 5 == 0 else "pass"))
    async with relay.listen([store.router] * 2) as urls, haproxy(folder, urls) as gateway:

        async def closed_connections(writes: list[Write]) -> None:
            await until("lost writes", lambda: sum(write.outcome == "unknown" for write in writes) >= 10)

        await under_load(store, gateway, clients, closed_connections)


async def check_lost_responses(store: Store, folder: Path, clients: list[driver.Driver], retries_writes: bool) -> None:
    """The manual's table: each write is applied, and its response is lost."""
    faults: list[Fault] = []

    def choose(request: Message) -> Fault:
        if not faults or "/readyz" in request.start:
            return Fault()
        return faults[0] if faults[0].do == "too-many-requests" else faults.pop(0)

    async with Proxy(choose).listen([store.router] * 2) as urls, haproxy(folder, urls, retries_writes) as gateway:
        faults[:] = [Fault("lose-reply")]
        assert (await gateway.call("GET", "/v1/docs")).status == 200 and not faults

        for keyed in (False, True):
            for method, path, body, condition, repeated in repeatable_writes():
                name = next(names)
                await store.apply({"collections": {name: {"changes": {"images": "none"}}}})
                etag = (await gateway.call("PUT", f"/v1/{name}/old", {"n": 0})).headers["ETag"]
                headers = {"Idempotency-Key": name} if keyed else {}
                headers |= {condition: etag if condition == "If-Match" else "*"} if condition else {}
                text = json.dumps(body).replace("COLLECTION", name)
                faults[:] = [Fault("lose-reply")]
                response = await gateway.call(method, path.replace("COLLECTION", name), json.loads(text), headers)
                seen = (outcome(response), len(await store.changes(name)) - 1)
                expected = ("unknown", 1) if not retries_writes else ("applied", 1) if keyed else repeated
                assert seen == expected, f"{method} {path} {headers}: {seen}, {response.text}"

        for client in clients:
            for refused in (False, True):
                faults[:] = [Fault("lose-reply"), *[Fault("too-many-requests", retry_after=60)] * refused]
                write = await add_with(client, gateway, 30_000)
                faults.clear()
                expected_outcome = "applied" if not refused else "not-applied" if retries_writes else "unknown"
                assert write.outcome == expected_outcome, write
                assert [document["n"] for document in await store.get("docs", write.ids)] == [1], write


def repeatable_writes() -> list[tuple[str, str, Any, str, tuple[str, int]]]:
    """Requests, their conditions, and the outcome and number of changes if they are sent twice without a key."""
    twice, denied, add_one = ("applied", 2), ("not-applied", 1), {"id": "old", "add": {"n": 1}}
    return [
        ("POST", "/v1/COLLECTION/old:add", {"add": {"n": 1}}, "", twice),
        ("POST", "/v1/COLLECTION:batchWrite", {"writes": [{"add": add_one}]}, "", twice),
        ("POST", "/v1:transact", {"ops": [{"collection": "COLLECTION", **add_one}]}, "", twice),
        ("POST", "/v1/COLLECTION", {}, "", twice),
        ("PUT", "/v1/COLLECTION/old", {"n": 1}, "", twice),
        ("PATCH", "/v1/COLLECTION/old", {"n": 1}, "", twice),
        ("POST", "/v1/COLLECTION", {"id": "new"}, "", denied),
        ("PUT", "/v1/COLLECTION/old", {"n": 1}, "If-Match", denied),
        ("PUT", "/v1/COLLECTION/new", {"n": 1}, "If-None-Match", denied),
        ("DELETE", "/v1/COLLECTION/old", None, "", denied),
    ]


async def check(store: Store, folder: Path, rust_driver: Path) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(32))
    await store.apply({"collections": {"docs": {}}})
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(driver.start(n, commands(rust_driver)[n])) for n in CLIENTS]

        async def in_turn() -> None:
            for retries_writes in (False, True):
                await check_lost_responses(store, folder, clients, retries_writes)
            print("lost responses: as in the manual", flush=True)
            await check_callers(store, folder)
            print("callers on shared connections: kept apart", flush=True)
            await check_idle_connections(store, folder, clients)
            await check_restarts(store, folder, clients)

        # The first waits for a minute.
        await asyncio.gather(check_passage(store, folder), in_turn())
    print("passed")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=Path)
    parser.add_argument("rust_driver", type=Path, help="the program that `cargo build -p borough-driver` builds")
    options = parser.parse_args()
    borough = options.borough.resolve()
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        for kind in ("ca", "router"):
            subprocess.run([borough, "cert", kind, "--dir", folder], check=True, capture_output=True)
        (folder / "borough.pem").write_text((folder / "router.crt").read_text() + (folder / "router.key").read_text())
        os.environ["SSL_CERT_FILE"] = os.environ["NODE_EXTRA_CA_CERTS"] = str(folder / "ca.crt")
        with dev(borough, folder / "data", "fjall", ["--shards", "2"]) as url:
            asyncio.run(check(Store(borough, url), folder, options.rust_driver))


if __name__ == "__main__":
    main()
