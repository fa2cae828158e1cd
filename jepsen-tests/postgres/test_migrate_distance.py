"""Hundreds of tables in a database that is 20 ms away."""

import contextlib
import socket
import socketserver
import threading
import time
from collections.abc import Iterator

import pytest

from migration import Migration
from servers import Borough, Database

TABLES = 250
ROUND_TRIP_SECONDS = 0.02


@contextlib.contextmanager
def distant(port: int, sent: list[bytes]) -> Iterator[int]:
    """Yields the port of a proxy that delays requests, and adds them to `sent`. Pipelined ones count as one."""

    def forward(source: socket.socket, target: socket.socket, is_request: bool) -> None:
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                if is_request:
                    sent.append(data)
                    time.sleep(ROUND_TRIP_SECONDS)
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection(("127.0.0.1", port)) as server:
                threading.Thread(target=forward, args=(server, self.request, False), daemon=True).start()
                forward(self.request, server, True)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            yield proxy.server_address[1]
        finally:
            proxy.shutdown()


@pytest.mark.slow
def test_the_pause_has_no_round_trip_for_each_table(migration: Migration, database: Database, borough: Borough) -> None:
    migration.plan("".join(f"CREATE TABLE t{n} (id serial PRIMARY KEY);" for n in range(TABLES)))
    before, sent = migration.footprint(), []
    migration.follow().kill()
    database.sql("".join(f"INSERT INTO t{n} DEFAULT VALUES;" for n in range(TABLES)))
    with distant(database.port, sent) as port:
        migration.edit(f":{database.port}/", f":{port}/")
        print(migration.run("cutover", "--no-verify", "--pause-seconds", "600").stderr)
        marks = [b"IN SHARE ROW EXCLUSIVE MODE", b"pg_drop_replication_slot"]
        fenced, switched = (max(n for n, data in enumerate(sent) if mark in data) for mark in marks)
        assert 0 < switched - fenced < TABLES
        migration.compare()
        assert [counter["value"] for counter in borough.documents("shop-sequences")] == [1] * TABLES
        migration.run("abort", "--go-back")
    assert migration.footprint() == before
