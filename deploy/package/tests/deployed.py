"""A deployed cluster as its users see it: through HTTP and the command line."""

import http.client
import json
import ssl
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

from commands import BINARY, Object, eventually, run


def call(
    connection: http.client.HTTPConnection, method: str, path: str, token: str = "", body: str = ""
) -> tuple[int, str]:
    """The status and body of the response. The status is 0 if there was none."""
    headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
    try:
        with closing(connection):
            connection.request(method, path, body or None, headers)
            response = connection.getresponse()
            return response.status, response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return 0, repr(error)


def check_prometheus(host: str) -> list[str]:
    """Waits until it scrapes three nodes and two routers, and returns their instance labels."""

    def get(path: str) -> str:
        status, body = call(http.client.HTTPConnection(host, timeout=30), "GET", f"/api/v1/{path}")
        assert status == 200, body
        return body

    def scraped() -> list[str]:
        targets = json.loads(get("targets"))["data"]["activeTargets"]
        assert [target["health"] for target in targets] == ["up"] * 5, targets
        return [target["labels"]["instance"] for target in targets]

    instances = eventually(scraped)
    assert "ShardsUnavailable" in get("rules")
    return instances


class Cluster:
    def __init__(self, host: str, ca: Path | None = None, token: str = "") -> None:
        self.host, self.token = host, token
        self.tls = ssl.create_default_context(cafile=ca) if ca else None
        self.env = {"BOROUGH_ROUTER": f"https://{host}" if ca else f"http://{host}"}
        if ca:
            self.env.update(BOROUGH_CA=str(ca), BOROUGH_TOKEN=token)
        self.acknowledged: list[str] = []

    def connect(self) -> http.client.HTTPConnection:
        if self.tls:
            return http.client.HTTPSConnection(self.host, timeout=60, context=self.tls)
        return http.client.HTTPConnection(self.host, timeout=60)

    def request(self, method: str, path: str, body: str = "") -> str:
        """Retries for a while on Borough's own 503 and 504, which a busy machine can cause. Nothing else may fail."""
        deadline = time.monotonic() + 30
        while True:
            status, text = call(self.connect(), method, path, self.token, body)
            if status not in (503, 504) or "problem:" not in text or time.monotonic() > deadline:
                assert status in (200, 201), f"{method} {path}: {status} {text}"
                return text
            time.sleep(0.5)

    def command(self, *args: str) -> str:
        return run(BINARY, *args, env=self.env)

    def status(self) -> Object:
        return dict(json.loads(self.request("GET", "/admin/v1/cluster")))

    def members(self) -> list[Object]:
        return [node for node in self.status()["nodes"] if node["state"] != "removed"]

    def wait_balanced(self, count: int) -> None:
        def check() -> None:
            nodes, shards = self.members(), self.status()["shards"]
            assert [node["state"] for node in nodes] == ["up"] * count, nodes
            assert all(shard["state"] == "healthy" for shard in shards), shards
            held = [node["replicas"] for node in nodes]
            assert max(held) - min(held) <= 1 and sum(held) == len(shards) * min(count, 3), held

        eventually(check, 600)

    def first_use(self, nodes: int) -> None:
        self.wait_balanced(nodes)
        self.command("collection", "create", "users")
        self.write()
        if self.token:
            assert call(self.connect(), "GET", "/v1/users/1")[0] == 401

    def remove(self, name: str) -> None:
        """Ids are given out in the order of joining, so the node is looked up by its address."""
        (node,) = [node for node in self.members() if node["addr"].startswith(name)]
        self.command("cluster", "remove", str(node["id"]), "--wait")

    def write(self) -> None:
        key = uuid.uuid4().hex
        self.request("PUT", f"/v1/users/{key}", json.dumps({"value": key}))
        self.acknowledged.append(key)

    def read_back(self) -> None:
        assert self.acknowledged
        for key in self.acknowledged:
            assert json.loads(self.request("GET", f"/v1/users/{key}"))["value"] == key

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Writes up to five documents a second during the block, and fails if a write does."""
        stop = threading.Event()

        def keep_writing() -> None:
            while not stop.wait(0.2):
                self.write()

        with ThreadPoolExecutor() as pool:
            writer = pool.submit(keep_writing)
            try:
                yield
            finally:
                stop.set()
        writer.result()
        self.write()
