"""Citus: a coordinator and two workers, each of them a PostgreSQL primary with two quorum standbys."""

import dataclasses

import postgres
from processes import Servers, output, runs
from stores.postgres import SCHEMA, Postgres, fill, replicate
from stores.store import Data, Load, Sample

WORKERS = 2
# Each new connection starts a process on every worker, which takes longer than the usual warm-up.
WARM_UP_SECONDS_MIN = 3
SETTINGS = {
    "shared_preload_libraries": "citus",
    # As many as Borough starts with.
    "citus.shard_count": "8",
    # More connections to each worker only slow down short queries.
    "citus.max_adaptive_executor_pool_size": "1",
    # Citus would turn TLS on by itself.
    "citus.node_conninfo": "sslmode=disable",
    # For prewarming them.
    "citus.show_shards_for_app_name_prefixes": "psql",
}
# A unique column must be the one that a table is distributed by, so accounts have no index on their id.
DISTRIBUTED_BY = {"users": "id", "wallets": "id", "posts": "id", "accounts": "email"}


class Citus(Postgres):
    PRIMARIES = 1 + WORKERS
    # Two updates of one row each, because Citus would send one statement for both rows through its slower planner.
    # The transaction takes one round trip, and locks in the order of the ids, so that it cannot deadlock.
    TRANSFER = r"""
\set low least(:payer, :payee)
\set high greatest(:payer, :payee)
\set amount CASE WHEN :payer = :low THEN -1 ELSE 1 END
\startpipeline
BEGIN;
UPDATE wallets SET balance = balance + :amount WHERE id = :low;
UPDATE wallets SET balance = balance - :amount WHERE id = :high;
COMMIT;
\endpipeline
"""

    def missing(self) -> list[str]:
        if (folder := postgres.installed()) and runs(folder / "pg_config"):
            shared = output(folder / "pg_config", "--sharedir")
            if (folder / shared / "extension/citus.control").exists():
                return []
        return ["the extension citus, in the PostgreSQL whose initdb is on the PATH"]

    def version(self) -> str:
        extension = self.server.sql("SHOW citus.version")
        return f"Citus {extension}, a coordinator and {WORKERS} workers, each {super().version()}"

    def start(self, servers: Servers, data: Data) -> None:
        self.tune(servers.directory, data)
        self.settings |= SETTINGS
        primaries = [self.primary(servers) for _ in range(self.PRIMARIES)]
        self.server, *workers = primaries
        for server in primaries:
            server.sql("CREATE EXTENSION citus")
        self.server.sql(f"SELECT citus_set_coordinator_host('127.0.0.1', {self.server.port})")
        for worker in workers:
            self.server.sql(f"SELECT citus_add_node('127.0.0.1', {worker.port})")
        self.server.sql(SCHEMA)
        for table, column in DISTRIBUTED_BY.items():
            self.server.sql(f"SELECT create_distributed_table('{table}', '{column}')")
        fill(self.server, data)
        self.copies = [copy for server in primaries for copy in replicate(servers, server)]

    def address(self) -> str:
        return f"{super().address()}?sslmode=disable"

    def send(self, servers: Servers, data: Data, load: Load) -> Sample:
        return super().send(servers, data, dataclasses.replace(load, warm_up=max(load.warm_up, WARM_UP_SECONDS_MIN)))
