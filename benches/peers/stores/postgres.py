"""PostgreSQL: a primary and two standbys, of which any one must sync each commit."""

import json
import shutil
import subprocess
from itertools import islice
from urllib.parse import quote

import facts
import postgres
from processes import Servers, output
from program import POSTGRES_DRIVERS, Json, Program
from stores import application, pgbench
from stores.store import COPIES, Data, Load, Sample, Store

GIB = 1 << 30
# The free space in a page lets an update leave the indexes alone.
SCHEMA = """
CREATE TABLE users (id text NOT NULL, document jsonb NOT NULL) WITH (fillfactor = 90);
CREATE TABLE wallets (id bigint NOT NULL, balance bigint NOT NULL CHECK (balance >= 0)) WITH (fillfactor = 70);
CREATE TABLE posts (id bigint NOT NULL, author bigint NOT NULL, created bigint NOT NULL, text text NOT NULL);
CREATE TABLE accounts (id uuid NOT NULL DEFAULT gen_random_uuid(), email text NOT NULL UNIQUE);
"""
INDEXES = """
ALTER TABLE users ADD PRIMARY KEY (id);
ALTER TABLE wallets ADD PRIMARY KEY (id);
ALTER TABLE posts ADD PRIMARY KEY (id);
CREATE INDEX ON posts (author, created);
"""
# The indexes come last, so that they stay in the buffers if not everything fits.
PREWARM = """
SELECT pg_prewarm(oid) FROM pg_class
WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'i') ORDER BY relkind DESC;
"""
# Disk space for each byte of documents, with row headers, free space in pages, and indexes.
TABLE_FACTOR = 1.45
# A standby removes WAL one checkpoint later than its primary.
WAL_FACTOR = 1.5


def fill(server: postgres.Server, data: Data) -> None:
    for name, rows in data.tables().items():
        columns = ((key, *([json.dumps(row)] if name == "users" else map(str, row.values()))) for key, row in rows)
        while lines := "".join("\t".join(row) + "\n" for row in islice(columns, 100_000)):
            server.sql(f"COPY {name} FROM STDIN", lines)
    # Citus refuses several of these in one command.
    for statement in INDEXES.strip().splitlines():
        server.sql(statement)
    server.sql("VACUUM (FREEZE, ANALYZE) users, wallets, posts")
    server.sql("CREATE EXTENSION pg_prewarm")


def replicate(servers: Servers, primary: postgres.Server) -> list[postgres.Server]:
    """Adds the standbys, and returns all copies. Copying a loaded primary is much faster than replaying its load."""
    copies = [primary]
    while len(copies) < COPIES:
        copies.append(servers.enter(postgres.Server(primary=primary, parent=servers.directory, spawn=servers.spawn)))
    primary.sql("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
    primary.sql("SELECT pg_reload_conf()")
    standbys = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
    servers.wait("both standbys", lambda: primary.sql(standbys) == str(COPIES - 1))
    return copies


class Postgres(Store):
    DRIVERS = POSTGRES_DRIVERS
    PRIMARIES = 1
    TRANSFER = (
        "UPDATE wallets SET balance = balance + CASE id WHEN :payer THEN -1 ELSE 1 END WHERE id IN (:payer, :payee);"
    )

    def __init__(self, has_tls: bool = False) -> None:
        super().__init__()
        self.has_tls = has_tls
        self.settings: dict[str, str] = {}

    def missing(self) -> list[str]:
        needs = {"initdb (package postgresql)": postgres.installed()}
        needs_tls = {"openssl (package openssl)": shutil.which("openssl")} if self.has_tls else {}
        return [name for name, found in (needs | needs_tls).items() if not found]

    def version(self) -> str:
        program = output(postgres.programs() / "postgres", "--version")
        settings = ", ".join(f"{name}={value}" for name, value in self.settings.items())
        return f"{program}, two standbys with ANY 1, {'TLS on all links' if self.has_tls else 'no TLS'}, {settings}"

    def disk_bytes(self, data: Data) -> int:
        wal = min(2 * GIB, GIB // 4 + 2 * data.size_bytes())
        return int(COPIES * (TABLE_FACTOR * data.size_bytes() + self.PRIMARIES * WAL_FACTOR * wal))

    def tune(self, directory: str, data: Data) -> None:
        """The usual advice, for each server's share of the machine. Durability stays at its defaults."""
        count = COPIES * self.PRIMARIES
        memory_mib = (self.memory_bytes or facts.memory_bytes() // count) >> 20
        spare = shutil.disk_usage(directory).free - COPIES * TABLE_FACTOR * data.size_bytes()
        self.settings |= {
            "shared_buffers": f"{memory_mib // 4}MB",
            "effective_cache_size": f"{memory_mib * 3 // 4}MB",
            "maintenance_work_mem": f"{min(2048, memory_mib // 16)}MB",
            "wal_buffers": "64MB",
            # As large as the disk allows, because the first change of a page after a checkpoint logs all of it.
            "max_wal_size": f"{min(16, max(1, int(0.8 * spare / count / WAL_FACTOR / GIB)))}GB",
            "min_wal_size": "1GB",
            "checkpoint_timeout": "15min",
            "checkpoint_completion_target": "0.9",
            "random_page_cost": "1.1",
            "effective_io_concurrency": "200",
            "jit": "off",
            "max_connections": "300",
        }

    def primary(self, servers: Servers) -> postgres.Server:
        lines = [f"{name} = '{value}'" for name, value in self.settings.items()]
        server = postgres.Server(*lines, parent=servers.directory, spawn=servers.spawn)
        if self.has_tls:
            key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout data/server.key"
            names = "-subj /CN=127.0.0.1 -addext subjectAltName=IP:127.0.0.1"
            flags = f"req -x509 {key} {names} -out data/server.crt".split()
            subprocess.run([str(shutil.which("openssl")), *flags], check=True, capture_output=True, **server.options)
            server.configure("ssl = on")
            # Clients and standbys would otherwise fall back to plain text without a word.
            rules = (f"hostssl {database} all 127.0.0.1/32 trust\n" for database in ("all", "replication"))
            (server.data / "pg_hba.conf").write_text("".join(rules))
        return servers.enter(server)

    def start(self, servers: Servers, data: Data) -> None:
        self.tune(servers.directory, data)
        self.server = self.primary(servers)
        self.server.sql(f"{SCHEMA} ALTER TABLE accounts ADD PRIMARY KEY (id)")
        fill(self.server, data)
        self.copies = replicate(servers, self.server)

    def warm_caches(self) -> None:
        for server in self.copies:
            server.sql(PREWARM)

    def address(self) -> str:
        tls = f"?sslmode=verify-full&sslrootcert={quote(str(self.server.data / 'server.crt'))}"
        return f"postgresql://postgres@127.0.0.1:{self.server.port}/postgres" + tls * self.has_tls

    def program(self, lifetime: Servers, interface: str) -> Program:
        # The programs do not retry after a deadlock. An index scan avoids it, by locking in the order of the ids.
        options = "-c enable_seqscan=off -c enable_bitmapscan=off"
        return Program(lifetime, [*self.DRIVERS[interface], self.address()], {}, PGOPTIONS=options)

    def translate(self, request: str, values: Json) -> Json:
        text = pgbench.STATEMENTS.get(request, self.TRANSFER)
        for number, name in enumerate(values, 1):
            text = text.replace(f":{name}", f"${number}")
        return {"statements": [(text, list(values.values()))]}

    def send(self, servers: Servers, data: Data, load: Load) -> Sample:
        if load.interface:
            return application.run(servers, self, data, load)
        sample = pgbench.run(servers, self.address(), data, load, self.TRANSFER)
        if load.request == "sign-up":
            self.sign_ups_acknowledged += int(sample["acknowledged"])
            self.sign_ups_sent += int(sample["acknowledged"] + sample["failed"])
        return sample

    def accounts(self) -> int:
        return int(self.server.sql("SELECT count(*) FROM accounts"))

    def balances(self) -> list[int]:
        return [int(line) for line in self.server.sql("SELECT balance FROM wallets").split()]
