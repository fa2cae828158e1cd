"""Changes of rows and schemas reach the collections, or stop the migration with their cause."""

import os
import signal
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg
import pytest

from cluster import call, free_port
from migration import ITEMS, PARTITIONED, Migration
from servers import Borough, Database, wait_until


def test_changes_that_name_no_rows_are_followed(migration: Migration, database: Database) -> None:
    migration.follow(ITEMS + PARTITIONED + "CREATE TYPE mood AS ENUM ('sad'); CREATE TABLE spot (x int)")
    migration.edit("[collections.items]\n", "[collections.items]\n# Not carried over: default of mood\n"
                   "# Not carried over: the limits of mood public.mood\n")
    for change in [
        "UPDATE parts SET id = 50 WHERE id = 1; DELETE FROM high WHERE id = 11",
        "ALTER TABLE items ADD mood mood DEFAULT 'sad'; TRUNCATE low",
        "ALTER TABLE items ALTER n TYPE int USING n * 2; ALTER TABLE parts DETACH PARTITION high",
        "ALTER TYPE mood RENAME VALUE 'sad' TO 'fine'; ALTER TABLE parts ATTACH PARTITION high DEFAULT",
        "ALTER TABLE items RENAME n TO m; ALTER TABLE parts DROP n",
        "ALTER TABLE parts ADD spot spot; UPDATE parts SET spot = ROW(1)",
        "ALTER TABLE spot RENAME x TO y",
        "TRUNCATE items; INSERT INTO items VALUES (99, 'item 1')",
        """ALTER PUBLICATION borough_migrate_shop DROP TABLE items; UPDATE items SET m = 5;
           ALTER PUBLICATION borough_migrate_shop ADD TABLE items""",
        "ALTER PUBLICATION borough_migrate_shop DROP TABLE items; ALTER TABLE items ALTER id TYPE bigint USING id + 1",
    ]:
        database.sql(change)
        migration.converge()


def test_a_change_that_cannot_be_followed_stops_with_its_cause(migration: Migration, database: Database) -> None:
    worker = migration.follow(ITEMS)
    database.sql("ALTER TABLE items RENAME name TO title")
    worker.wait_for('no column becomes the field "name"')
    assert worker.wait() == 1
    database.sql("DROP TABLE items")
    for command in ["run", "status", "cutover"]:
        assert '"items" does not exist' in migration.refused(command)
    migration.run("abort")


def test_dropping_a_key_never_breaks_updates(migration: Migration, database: Database) -> None:
    migration.follow(f"""{ITEMS} {PARTITIONED} CREATE TABLE t (id int NOT NULL, n int);
        CREATE UNIQUE INDEX "it's" ON t (id); ALTER TABLE t REPLICA IDENTITY USING INDEX "it's";""").kill()
    database.sql("REINDEX TABLE CONCURRENTLY items")
    for table, drop in {
        "items": "ALTER TABLE items DROP CONSTRAINT items_pkey",
        "parts": "ALTER TABLE parts DROP CONSTRAINT parts_pkey",
        "t": 'DROP INDEX "it\'s"',
    }.items():
        with pytest.raises(psycopg.errors.DependentObjectsStillExist, match="borough_migrate_shop"):
            database.sql(drop)
        database.sql(f"{drop} CASCADE; UPDATE {table} SET n = 0")
    assert "no primary key" in migration.refused("run")
    for table in ["items", "parts", "t"]:
        database.sql(f"ALTER TABLE {table} ADD PRIMARY KEY (id), REPLICA IDENTITY DEFAULT")
    migration.follow()
    database.sql("DROP TABLE low")
    migration.switch()


def test_a_new_replica_identity_is_protected_too(migration: Migration, database: Database) -> None:
    migration.follow(ITEMS + "CREATE UNIQUE INDEX other ON items (id)")
    database.sql("ALTER TABLE items REPLICA IDENTITY USING INDEX other")
    migration.converge()
    with pytest.raises(psycopg.errors.DependentObjectsStillExist):
        database.sql("DROP INDEX other")


def test_a_table_whose_replica_identity_is_turned_off_accepts_updates_again(
    migration: Migration, database: Database
) -> None:
    assert "Warning: without guard-schema" in migration.plan(ITEMS, is_guarded=False)
    worker = migration.follow()
    assert database.sql("TABLE pg_event_trigger") == []
    database.sql("ALTER TABLE items REPLICA IDENTITY NOTHING")
    worker.wait_for("no replica identity")
    database.sql("UPDATE items SET n = 0; ALTER TABLE items REPLICA IDENTITY DEFAULT")
    migration.switch()


def test_a_replica_identity_can_change_while_no_worker_runs(migration: Migration, database: Database) -> None:
    migration.follow(f"{ITEMS} {PARTITIONED} ALTER TABLE items ALTER n SET NOT NULL, ADD UNIQUE (n)").kill()
    # The slot then lacks the old key.
    database.sql("""ALTER TABLE items REPLICA IDENTITY USING INDEX items_n_key; UPDATE items SET id = 99 WHERE id = 1;
        ALTER TABLE items REPLICA IDENTITY DEFAULT""")
    worker = migration.follow()
    migration.converge()
    worker.kill()
    database.sql("""ALTER TABLE low REPLICA IDENTITY NOTHING; UPDATE parts SET n = 0;
        ALTER TABLE low REPLICA IDENTITY DEFAULT""")
    migration.switch()


def test_indexes_follow_the_plan_after_a_constraint_is_dropped(
    migration: Migration, database: Database, borough: Borough
) -> None:
    worker = migration.follow(ITEMS + "CREATE INDEX by_n ON items (n)")
    borough.api("PUT", "/admin/v1/collections/items/indexes/own", {"fields": [{"field": "other"}]})
    database.sql("ALTER TABLE items DROP CONSTRAINT items_name_key; UPDATE items SET name = 'item 1' WHERE id = 2")
    migration.wait_for_status('row "2"')
    assert "index items_name_key of items is unique, but public.items has no such constraint" in migration.status()
    worker.kill()
    migration.edit(", unique = true", "")
    migration.edit("indexes.by_n", "# indexes.by_n")
    assert "differs from the plan" in migration.refused("cutover")
    migration.follow()
    migration.switch()
    indexes = borough.api("GET", "/admin/v1/collections/items/indexes")["items"]
    assert {index["name"]: index["unique"] for index in indexes} == {"own": False, "items_name_key": False}


@pytest.mark.slow
def test_a_worker_outlasts_its_router(migration: Migration, database: Database, borough: Borough) -> None:
    address, node = f"127.0.0.1:{free_port()}", borough.api("GET", "/admin/v1/cluster")["nodes"][0]["addr"]
    command = ["router", "--listen", address, "--nodes", node]
    router = borough.start(*command)
    router.wait_for("listening")
    migration.plan(ITEMS)
    worker = migration.start("run", "--router", f"http://{address}")
    worker.wait_for("following changes")
    router.kill()
    database.sql("UPDATE items SET n = 0")
    worker.wait_for("retrying")
    borough.start(*command)
    migration.converge()


def test_rows_that_cannot_be_stored_are_named_and_retain_no_wal(migration: Migration, database: Database) -> None:
    worker = migration.follow("CREATE TABLE t (id text PRIMARY KEY, x float8, body text); CREATE INDEX ON t (x)")
    position = database.value("""WITH rows AS (INSERT INTO t VALUES ('big', 0, repeat('x', 1 << 20)),
        ('nan', 'NaN', ''), (repeat('k', 257), 0, '')) SELECT pg_current_wal_insert_lsn()""")
    wait_until(lambda: database.value("SELECT confirmed_flush_lsn > %s FROM pg_replication_slots", [position]))
    migration.wait_for_status('row "big"')
    worker.kill()
    message = migration.refused("cutover", "--no-verify")
    assert all(f'row "{key}' in message for key in ["big", "nan", "kkk"]), message
    database.sql("""UPDATE t SET id = left(id, 256), x = 0, body = '';
        INSERT INTO t SELECT i, 0, repeat('x', 1000000) FROM generate_series(1, 18) i""")
    migration.switch()


def test_a_cycle_of_unique_values_is_resolved(migration: Migration, database: Database) -> None:
    # One transaction in Borough cannot hold all of it.
    migration.follow(ITEMS + "INSERT INTO items SELECT i, 'item ' || i FROM generate_series(21, 120) i")
    database.sql("UPDATE items SET name = NULL; UPDATE items SET name = 'item ' || id % 120 + 1")
    migration.switch()


def test_verification_works_in_both_directions(migration: Migration, borough: Borough) -> None:
    migration.follow(ITEMS)
    for key in ["1", "007", "999", "no-number"]:
        borough.api("PUT", f"/v1/items/{key}", {})
    borough.api("DELETE", "/v1/items/2")
    assert "correcting" in migration.run("cutover").stderr
    migration.compare()


def test_an_open_transaction_that_delays_the_slot_is_named(migration: Migration, database: Database) -> None:
    migration.plan(ITEMS)
    with database.connect() as session, session.transaction():
        session.execute("UPDATE items SET n = 0")
        migration.start().wait_for(f"process {session.info.backend_pid}")
        migration.refused("status")
    migration.converge()


def test_a_second_worker_waits_and_a_frozen_one_is_replaced(
    migration: Migration, database: Database, borough: Borough
) -> None:
    first, second = migration.follow(ITEMS), migration.start()
    second.wait_for("waiting while another")
    first.kill()
    database.sql("UPDATE items SET n = 0")
    migration.converge()
    second.pause()
    database.sql("UPDATE items SET n = 1")
    migration.switch()
    borough.api("PUT", "/v1/items/1", {"n": 2})
    second.child.send_signal(signal.SIGCONT)
    assert second.wait() == 0
    assert borough.api("GET", "/v1/items/1")["n"] == 2


@pytest.mark.parametrize("phase", ["copy", "follow"])
def test_a_late_write_of_a_killed_worker_changes_nothing(
    migration: Migration, database: Database, borough: Borough, phase: str
) -> None:
    held = []

    class Proxy(BaseHTTPRequestHandler):
        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))) or None
            request = (borough.url + self.path, self.command, body, dict(self.headers))
            if self.path.startswith(("/v1:transact", "/v1/items:batchWrite")):
                held.append(request)
                return
            response = call(*request)
            self.send_response_only(response.status)
            for name, value in response.headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(response.text.encode())

        do_GET = do_PUT = do_POST = forward

    migration.plan(ITEMS)
    if phase == "follow":
        migration.follow().kill()
        database.sql("UPDATE items SET n = -1; DELETE FROM items WHERE id = 1; INSERT INTO items VALUES (50)")
    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        worker = migration.start("run", "--router", f"http://127.0.0.1:{proxy.server_port}")
        wait_until(lambda: held, worker.output)
        worker.kill()
        proxy.shutdown()
    database.sql("DELETE FROM items WHERE id IN (1, 2, 50); INSERT INTO items VALUES (1); UPDATE items SET n = -2")
    migration.follow()
    late = [call(*held[0]).status]
    migration.switch()
    late.append(call(*held[0]).status)
    migration.compare()
    assert late == [412, 412]


def test_a_terminal_shows_a_progress_bar(migration: Migration, borough: Borough) -> None:
    migration.plan(ITEMS)
    screen, terminal = os.openpty()
    with open(screen, "rb", buffering=0) as output, open(terminal, "wb") as stderr:
        command = [str(borough.binary), "migrate", "run", str(migration.file)]
        with subprocess.Popen(command, stderr=stderr, env=borough.env | {"TERM": "xterm"}) as worker:
            try:
                os.set_blocking(screen, False)
                shown = bytearray()

                def is_complete() -> bool:
                    shown.extend(output.read() or b"")
                    return b"100% following changes" in shown

                wait_until(is_complete, lambda: shown)
            finally:
                worker.kill()
