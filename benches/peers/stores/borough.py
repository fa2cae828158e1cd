"""Borough: the cluster of `borough dev`, called over HTTP."""

import contextlib
import dataclasses
import json
import ssl
import subprocess
import tempfile
import time
from collections.abc import Iterable
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from cluster import REQUEST_SECONDS, dev, environment
from processes import Failed, Servers, output, runs
from program import BOROUGH_DRIVERS, Json, Program
from stores import application, wrk
from stores.store import COPIES, PAGE, Data, Document, Load, Sample, Store

# Disk space for each byte of documents, while they are being overwritten.
SLED_FACTOR, FJALL_FACTOR = 3.5, 1.5
# What a node's logs may add to that.
LOG_BYTES = 1 << 30


class Borough(Store):
    DRIVERS = BOROUGH_DRIVERS

    def __init__(self, binary: str, engine: str) -> None:
        super().__init__()
        self.binary = binary
        self.flags: list[str] = []
        # The environment variables of the servers, and of the commands that call them.
        self.settings = {"BOROUGH_ENGINE": engine}
        self.client: dict[str, str] = {}

    def missing(self) -> list[str]:
        return [] if runs(self.binary) else ["borough (cargo build --release, or --borough)"]

    def setup(self) -> list[str]:
        return ["dev", *self.flags]

    def version(self) -> str:
        shards = len(self.status()["shards"])
        setup = " ".join([*self.setup(), *(f"{name}={value}" for name, value in self.settings.items())])
        return f"{output(self.binary, '--version')}, {setup}, {shards} shard{'s' * (shards > 1)}"

    def disk_bytes(self, data: Data) -> int:
        size = data.size_bytes()
        factor = SLED_FACTOR if self.settings.get("BOROUGH_ENGINE") == "sled" else FJALL_FACTOR
        return int(COPIES * (factor * size + min(size, LOG_BYTES)))

    def start(self, servers: Servers, data: Data) -> None:
        if self.memory_bytes and not servers.memory_limit:
            # The defaults for that much memory. The buffers follow the caches.
            size = str(max(min(self.memory_bytes // 8, 256 << 20), self.memory_bytes // 16))
            self.settings = {"BOROUGH_CACHE_BYTES": size, "BOROUGH_ENGINE_CACHE_BYTES": size} | self.settings
        self.launch(servers)
        self.settle(servers)
        self.fill(servers, data)

    def launch(self, servers: Servers) -> None:
        directory, engine = Path(servers.directory, "data"), self.settings["BOROUGH_ENGINE"]
        cluster = dev(Path(self.binary), directory, engine, self.flags, self.settings, servers.spawn)
        self.client = {"BOROUGH_ROUTER": servers.enter(cluster)}

    def settle(self, servers: Servers, seconds: float = 0, shards_min: int = 1) -> None:
        """Waits until every shard has all its copies, and no replica or leader has moved for `seconds`."""
        layout, since = None, time.monotonic()

        def is_settled() -> bool:
            nonlocal layout, since
            time.sleep(0.5)
            status = self.status()
            shards, is_busy = status["shards"], any(not one.get("endedMs") for one in status["operations"])
            now = [(shard["id"], shard.get("leader"), shard["replicas"]) for shard in shards]
            is_whole = all(shard["state"] == "healthy" and len(shard["replicas"]) == COPIES for shard in shards)
            if is_busy or not is_whole or len(shards) < shards_min:
                layout = None
                return False
            if now != layout:
                layout, since = now, time.monotonic()
            return time.monotonic() - since >= seconds

        servers.wait("a settled placement", is_settled, 900)

    def fill(self, servers: Servers, data: Data) -> None:
        for name in ("users", "wallets", "posts", "accounts"):
            self.command("collection", "create", name)
        self.command("index", "create", "accounts", "byEmail", "--field", "email", "--unique", "--wait")
        self.index_posts("posts", "collection")
        for name, rows in data.tables().items():
            self.store(name, rows)

    def store(self, collection: str, rows: Iterable[tuple[str, Document]], *flags: str) -> None:
        """Streams the rows, which need not fit in memory."""
        command, env = [self.binary, "import", collection, "-", "--format=ndjson", *flags], environment(**self.client)
        with tempfile.TemporaryFile("w+") as log:
            importer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, text=True, env=env)
            with contextlib.suppress(BrokenPipeError), importer:
                assert importer.stdin
                importer.stdin.writelines(f"{json.dumps({'id': key, **document})}\n" for key, document in rows)
            if importer.wait() != 0:
                log.seek(0)
                raise Failed(f"borough import {collection}: {log.read()[-1000:]}")

    def index_posts(self, collection: str, scope: str) -> None:
        fields = ["--field", "author", "--field", "created:number"]
        self.command("index", "create", collection, "byAuthor", *fields, "--scope", scope, "--wait")

    def command(self, *words: object) -> str:
        return output(self.binary, *words, env=environment(**self.client))

    def get(self, path: str) -> tuple[str | None, bytes]:
        """Returns the header `Borough-Leader` and the body."""
        host, headers = urlsplit(self.client["BOROUGH_ROUTER"]).netloc, {}
        link = HTTPConnection(host, timeout=REQUEST_SECONDS)
        if ca := self.client.get("BOROUGH_CA"):
            link = HTTPSConnection(host, timeout=REQUEST_SECONDS, context=ssl.create_default_context(cafile=ca))
            headers["Authorization"] = f"Bearer {self.client['BOROUGH_TOKEN']}"
        with contextlib.closing(link):
            link.request("GET", path, headers=headers)
            response = link.getresponse()
            return response.getheader("borough-leader"), response.read()

    def status(self) -> Any:
        return json.loads(self.get("/admin/v1/cluster")[1])

    def address(self) -> str:
        """The router in the leader if one node leads all shards, as clients choose it. Otherwise the first router."""
        has_one_leader = len({shard.get("leader") for shard in self.status()["shards"]}) == 1
        # The header is absent if the router is a separate process, or if its own node leads.
        return (has_one_leader and self.get("/v1/users/0")[0]) or self.client["BOROUGH_ROUTER"]

    def run(self, servers: Servers, data: Data, load: Load) -> wrk.Report:
        report = wrk.run(servers, self.address(), self.client.get("BOROUGH_TOKEN", ""), data, load)
        if load.request == "sign-up":
            self.sign_ups_acknowledged += report.succeeded
            self.sign_ups_sent += report.sent
        return report

    def warm_up(self, servers: Servers, data: Data, load: Load) -> None:
        self.run(servers, data, dataclasses.replace(load, seconds=load.warm_up))

    def program(self, lifetime: Servers, interface: str) -> Program:
        # A client that is given no routers takes them from the environment, with the token and the CA.
        routers: Json = {} if interface == "typescript" else {"routers": None}
        settings = {"deadline_ms": REQUEST_SECONDS * 1000, **routers}
        return Program(lifetime, self.DRIVERS[interface], settings, **self.client | {"BOROUGH_ROUTER": self.address()})

    def translate(self, request: str, values: Json) -> Json:
        match request:
            case "sign-up":
                email = f"{values['name']}@example.com"
                return {"op": "create", "collection": "accounts", "document": {"email": email}}
            case "transfer":
                debit = {"op": "edit", "id": str(values["payer"]), "field": "balance", "amount": -1, "at_least": 0}
                credit = {"op": "edit", "id": str(values["payee"]), "field": "balance", "amount": 1}
                return {"op": "transact", "collection": "wallets", "writes": [debit, credit]}
            case "query":
                where, order = [("author", "=", str(values["wanted"]))], {"order_by": "created", "descending": True}
                return {"op": "query", "collection": "posts", "where": where, "limit": PAGE, **order}
        return {"op": request, "collection": "users", **values}

    def send(self, servers: Servers, data: Data, load: Load) -> Sample:
        if load.interface:
            return application.run(servers, self, data, load)
        self.warm_up(servers, data, load)
        return self.run(servers, data, load).sample()

    def warm_caches(self) -> None:
        self.command("cluster", "check")

    def accounts(self) -> int:
        return int(self.command("count", "accounts"))

    def balances(self) -> list[int]:
        return [json.loads(line)["balance"] for line in self.command("export", "wallets").splitlines()]


class BestBorough(Borough):
    """The fastest settings: fjall, embedded routers and leases. The number of shards is the same at every size."""

    def __init__(self, binary: str, shards: int = 1) -> None:
        super().__init__(binary, "fjall")
        self.flags = ["--embedded-router", "--start-small" if shards == 1 else f"--shards={shards}"]
        self.settings |= {"BOROUGH_RAFT__LEASE_READS": "true", "BOROUGH_PLACEMENT__AUTO_SPLIT": "false"}
