"""Citus: a coordinator and two workers, each of them a PostgreSQL primary with two quorum standbys."""

import peers
import postgres
from processes import Failed, Servers
from stores.postgres import READY, STATEMENTS, SYNC, Postgres, Wire, execute, fill, replicated
from stores.store import Call, Data, Session

WORKERS = 2
SETTINGS = (
    "shared_preload_libraries = 'citus'",
    # As many as Borough starts with.
    "citus.shard_count = 8",
    # More connections to each worker only slow down short queries.
    "citus.max_adaptive_executor_pool_size = 1",
    # No other store encrypts its links, and Citus would turn that on by itself.
    "citus.node_conninfo = 'sslmode=disable'",
    "max_connections = 300",
)
# A unique column must be the one that a table is distributed by, so accounts have no index on their id.
SCHEMA = """
CREATE TABLE users (id text PRIMARY KEY, document jsonb NOT NULL);
CREATE TABLE wallets (id text PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0));
CREATE TABLE posts (id text PRIMARY KEY, author text NOT NULL, created bigint NOT NULL, text text NOT NULL);
CREATE INDEX ON posts (author, created);
CREATE TABLE accounts (id uuid NOT NULL DEFAULT gen_random_uuid(), email text PRIMARY KEY);
"""
DISTRIBUTED_BY = {"users": "id", "wallets": "id", "posts": "id", "accounts": "email"}
TRANSFER = {"begin": "BEGIN", "add": "UPDATE wallets SET balance = balance + $2 WHERE id = $1", "commit": "COMMIT"}


class CitusWire(Wire):
    def transfer(self, payer: str, payee: str) -> Call:
        """Two updates of one row each, because Citus would send one statement for both rows through its slower planner.

        The transaction takes one round trip, and locks in the order of the ids, so that it cannot deadlock.
        """
        updates = [execute("add", *update) for update in sorted([(payer, "-1"), (payee, "1")])]
        reply = yield b"".join([execute("begin"), *updates, execute("commit"), SYNC])
        if reply.count(b"UPDATE 1\0") != len(updates) or not reply.endswith(b"COMMIT\0" + READY):
            raise Failed(f"transfer: {reply[-1000:]!r}")


class Citus(Postgres):
    def __init__(self) -> None:
        super().__init__()
        self.extension = ""

    def missing(self) -> list[str]:
        if (folder := postgres.installed()) and peers.runs(folder / "pg_config"):
            shared = peers.output(folder / "pg_config", "--sharedir")
            if (folder / shared / "extension/citus.control").exists():
                return []
        return ["the extension citus, in the PostgreSQL whose initdb is on the PATH"]

    def version(self) -> str:
        return f"Citus {self.extension}, a coordinator and {WORKERS} workers, each {super().version()}"

    def start(self, servers: Servers, data: Data) -> None:
        coordinator, *workers = (replicated(servers, *SETTINGS) for _ in range(1 + WORKERS))
        self.port = coordinator.port
        for server in (coordinator, *workers):
            server.sql("CREATE EXTENSION citus")
        self.extension = coordinator.sql("SHOW citus.version")
        coordinator.sql(f"SELECT citus_set_coordinator_host('127.0.0.1', {coordinator.port})")
        for worker in workers:
            coordinator.sql(f"SELECT citus_add_node('127.0.0.1', {worker.port})")
        coordinator.sql(SCHEMA)
        for table, column in DISTRIBUTED_BY.items():
            coordinator.sql(f"SELECT create_distributed_table('{table}', '{column}')")
        fill(coordinator, data)
        for worker in workers:
            worker.sql("CHECKPOINT")

    def connect(self) -> Session:
        return CitusWire(self.port, STATEMENTS | TRANSFER)
