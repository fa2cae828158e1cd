"""PostgreSQL: a primary and two standbys, of which any one must sync each commit. Statements are prepared."""

import json
import struct

import peers
import postgres
from processes import Failed, Servers
from stores.store import PAGE, Call, Data, Document, Session, Store

SCHEMA = """
CREATE TABLE users (id text PRIMARY KEY, document jsonb NOT NULL);
CREATE TABLE wallets (id text PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0));
CREATE TABLE posts (id text PRIMARY KEY, author text NOT NULL, created bigint NOT NULL, text text NOT NULL);
CREATE INDEX ON posts (author, created);
CREATE TABLE accounts (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), email text NOT NULL UNIQUE);
"""
STATEMENTS = {
    "get": "SELECT document FROM users WHERE id = $1",
    "put": "INSERT INTO users VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET document = excluded.document",
    "sign_up": "INSERT INTO accounts (email) VALUES ($1) RETURNING id",
    "transfer": "UPDATE wallets SET balance = balance + CASE id WHEN $1 THEN -1 ELSE 1 END WHERE id IN ($1, $2)",
    "latest": f"SELECT * FROM posts WHERE author = $1 ORDER BY created DESC LIMIT {PAGE}",
}
PROTOCOL_3 = 3 << 16


def message(kind: bytes, body: bytes) -> bytes:
    return kind + struct.pack("!i", len(body) + 4) + body


EXECUTE = message(b"E", bytes(5))
SYNC = message(b"S", b"")
READY = message(b"Z", b"I")


def execute(name: str, *values: str) -> bytes:
    """The messages that run a prepared statement."""
    parameters = b"".join(struct.pack("!i", len(value)) + value.encode() for value in values)
    return message(b"B", b"\0" + name.encode() + struct.pack("!xhh", 0, len(values)) + parameters + bytes(2)) + EXECUTE


class Wire(Session):
    def __init__(self, port: int, statements: dict[str, str]) -> None:
        super().__init__(port)
        self.exchange(message(b"", struct.pack("!i", PROTOCOL_3) + b"user\0postgres\0\0"))
        parse = (message(b"P", f"{name}\0{sql}\0\0\0".encode()) for name, sql in statements.items())
        self.exchange(b"".join(parse) + SYNC)

    def is_complete(self, reply: bytes) -> bool:
        # The last byte differs after an error within a transaction.
        return reply.endswith(READY[:-1], 0, -1)

    def call(self, name: str, tag: str, *values: str) -> Call:
        reply = yield execute(name, *values) + SYNC
        if not reply.endswith(tag.encode() + b"\0" + READY):
            raise Failed(f"{name}: {reply[-1000:]!r}")

    def get(self, key: str) -> Call:
        return self.call("get", "SELECT 1", key)

    def put(self, key: str, document: Document) -> Call:
        return self.call("put", "INSERT 0 1", key, json.dumps(document))

    def sign_up(self, email: str) -> Call:
        return self.call("sign_up", "INSERT 0 1", email)

    def transfer(self, payer: str, payee: str) -> Call:
        return self.call("transfer", "UPDATE 2", payer, payee)

    def latest(self, author: str) -> Call:
        return self.call("latest", f"SELECT {PAGE}", author)


def replicated(servers: Servers, *settings: str) -> postgres.Server:
    """Starts a primary and its two standbys, and returns the primary."""
    quorum = "synchronous_standby_names = 'ANY 1 (*)'"
    primary: postgres.Server = servers.enter(
        postgres.Server(quorum, *settings, parent=servers.directory, spawn=servers.spawn)
    )
    for _ in range(2):
        servers.enter(postgres.Server(primary=primary, parent=servers.directory, spawn=servers.spawn))
    standbys = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
    servers.wait("both standbys", lambda: primary.sql(standbys) == "2")
    return primary


def fill(server: postgres.Server, data: Data) -> None:
    for name, rows in data.tables().items():
        columns = ((key, *([json.dumps(row)] if name == "users" else map(str, row.values()))) for key, row in rows)
        server.sql(f"COPY {name} FROM STDIN", "".join("\t".join(row) + "\n" for row in columns))
    server.sql("VACUUM ANALYZE users, wallets, posts, accounts")
    server.sql("CHECKPOINT")


class Postgres(Store):
    def __init__(self) -> None:
        self.port = 0

    def missing(self) -> list[str]:
        return [] if postgres.installed() else ["initdb (package postgresql)"]

    def version(self) -> str:
        return f"{peers.output(postgres.programs() / 'postgres', '--version')}, two standbys with ANY 1"

    def start(self, servers: Servers, data: Data) -> None:
        primary = replicated(servers)
        self.port = primary.port
        primary.sql(SCHEMA)
        fill(primary, data)

    def address(self) -> str:
        return f"postgresql://postgres@127.0.0.1:{self.port}/postgres"

    def connect(self) -> Session:
        return Wire(self.port, STATEMENTS)
