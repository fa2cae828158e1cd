"""Borough: the cluster of `borough dev`, called over HTTP."""

import json
import subprocess
from collections.abc import Iterable
from types import SimpleNamespace
from urllib.parse import urlsplit

import peers
from cluster import call, environment
from processes import Failed, Servers
from stores.store import PAGE, Call, Data, Document, Session, Store


class Http(Session):
    def is_complete(self, reply: bytes) -> bool:
        body = reply.find(b"\r\n\r\n") + 4
        if body < 4:
            return False
        length = reply.index(b"content-length: ", 0, body) + len(b"content-length: ")
        return len(reply) >= body + int(reply[length : reply.index(b"\r", length)])

    def call(self, line: str, status: bytes, body: str = "", documents: int = 0) -> Call:
        head = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n" if body else ""
        reply = yield f"{line} HTTP/1.1\r\nHost: 127.0.0.1\r\n{head}\r\n{body}".encode()
        if reply[9:12] != status or (documents and reply.count(b'"text"') != documents):
            raise Failed(f"{line}: {reply[:1000]!r}")

    def get(self, key: str) -> Call:
        return self.call(f"GET /v1/users/{key}", b"200")

    def put(self, key: str, document: Document) -> Call:
        return self.call(f"PUT /v1/users/{key}", b"200", json.dumps(document))

    def sign_up(self, email: str) -> Call:
        return self.call("POST /v1/accounts", b"201", json.dumps({"email": email}))

    def transfer(self, payer: str, payee: str) -> Call:
        ops = [
            {"collection": "wallets", "id": payer, "add": {"balance": -1}, "atLeast": {"balance": 0}},
            {"collection": "wallets", "id": payee, "add": {"balance": 1}},
        ]
        return self.call("POST /v1:transact", b"200", json.dumps({"ops": ops}))

    def latest(self, author: str, collection: str = "posts") -> Call:
        query = f"author={author}&orderBy=created%20desc&pageSize={PAGE}"
        return self.call(f"GET /v1/{collection}?{query}", b"200", documents=PAGE)


class Borough(Store):
    def __init__(self, binary: str, engine: str, scope: str = "collection", shards: int | None = None) -> None:
        self.binary, self.engine, self.scope, self.shards = binary, engine, scope, shards
        self.flags = [] if shards is None else ["--shards", str(shards)]
        self.settings: dict[str, str] = {}
        self.url = ""

    def missing(self) -> list[str]:
        return [] if peers.runs(self.binary) else ["borough (cargo build --release, or --borough)"]

    def version(self) -> str:
        shards = len(call(f"{self.url}/admin/v1/cluster").json()["shards"])
        layout = f"{self.engine}, {shards} shard{'s' * (shards > 1)}"
        return f"{peers.output(self.binary, '--version')}, {layout}, posts indexed with {self.scope} scope"

    def start(self, servers: Servers, data: Data) -> None:
        cluster = peers.Borough(SimpleNamespace(borough=self.binary), self.engine, self.settings)
        [self.url] = cluster.start(servers, *self.flags)
        self.fill(servers, data)

    def fill(self, servers: Servers, data: Data) -> None:
        for name in ("wallets", "posts", "accounts"):
            self.command("collection", "create", name)
        self.command("index", "create", "accounts", "byEmail", "--field", "email", "--unique", "--wait")
        for name, rows in data.tables().items():
            self.store(name, rows)
        self.index_posts("posts", self.scope)

    def store(self, collection: str, rows: Iterable[tuple[str, Document]], *flags: str) -> None:
        if lines := "".join(f"{json.dumps({'id': key, **document})}\n" for key, document in rows):
            self.command("import", collection, "-", *flags, lines=lines)

    def index_posts(self, collection: str, scope: str) -> None:
        fields = ["--field", "author", "--field", "created:number"]
        self.command("index", "create", collection, "byAuthor", *fields, "--scope", scope, "--wait")

    def command(self, *words: str, lines: str = "") -> None:
        command = [self.binary, *words, "--router", self.url]
        done = subprocess.run(command, input=lines, check=False, capture_output=True, text=True, env=environment())
        if done.returncode != 0:
            raise Failed(f"borough {' '.join(words)}: {done.stderr[-1000:]}")

    def address(self) -> str:
        return self.url

    def connect(self) -> Session:
        return Http(urlsplit(self.address()).port or 80)


class BestBorough(Borough):
    """The fastest settings: fjall, one shard, embedded routers and leases. All load goes to the leader's router."""

    def __init__(self, binary: str) -> None:
        super().__init__(binary, "fjall")
        self.flags += ["--start-small", "--embedded-router"]
        self.settings |= {"BOROUGH_RAFT__LEASE_READS": "true"}

    def version(self) -> str:
        return f"{super().version()}, {' '.join(self.flags)}, raft.lease-reads, all load on the leader's router"

    def address(self) -> str:
        # The header is absent if this router's own node leads.
        return call(f"{self.url}/v1/users/u0").headers.get("borough-leader", self.url)
