"""The fence, failed cutovers, aborts, and the guide."""

import re
import shlex
import signal
import socket
import subprocess
from pathlib import Path

import psycopg
import pytest

from migration import ITEMS, PARTITIONED, Migration
from postgres import programs
from servers import WAIT_SECONDS, Borough, Database, wait_until


def test_the_fence_stops_every_write_and_no_read(migration: Migration, database: Database, borough: Borough) -> None:
    migration.plan(ITEMS + PARTITIONED)
    before, worker = migration.footprint(), migration.follow()
    with database.connect() as session:
        session.execute("SET session_replication_role = replica; SET synchronous_commit = off; UPDATE items SET n = 0")
        migration.switch()
        session.execute("CREATE TABLE later PARTITION OF parts DEFAULT")
        for write in ["UPDATE items SET n = 1", "DELETE FROM parts", "INSERT INTO low VALUES (0)", "TRUNCATE high",
                      "INSERT INTO later VALUES (100)"]:
            with pytest.raises(psycopg.errors.ReadOnlySqlTransaction, match="moved to Borough"):
                session.execute(write)
        session.execute("DROP TABLE later")
    assert worker.wait() == 0
    assert database.sql("TABLE pg_replication_slots") == []
    borough.run("subscription", "delete", "shop.items")
    borough.api("PATCH", "/v1/items/1", {"n": 7})
    for repeated in ["cutover", "run", "status"]:
        migration.run(repeated)
    assert "--go-back" in migration.refused("abort")
    assert 'differs from its collection at "1"' in migration.refused("abort", "--go-back")
    migration.run("abort", "--force")
    assert migration.footprint() == before


def test_a_failed_or_killed_cutover_gives_the_tables_back(migration: Migration, database: Database) -> None:
    migration.follow(ITEMS + "ALTER TABLE items ADD serial serial")
    with database.connect() as session:
        with session.transaction():
            session.execute("UPDATE items SET n = 0 WHERE id = 1")
            cutover = migration.start("cutover")
            cutover.wait_for("items is locked")
            database.sql("UPDATE items SET n = 0 WHERE id = 2")
            cutover.kill()
        with session.transaction():
            # The cutover reads the sequence behind the fence, and waits for this lock.
            session.execute("ALTER SEQUENCE items_serial_seq RENAME TO locked")
            cutover = migration.start("cutover", "--pause-seconds", "600")
            wait_until(lambda: database.sql("SELECT 1 FROM pg_trigger"), cutover.output)
            cutover.kill()
            migration.catch_up()
            database.sql("UPDATE items SET n = 1")
            assert "accept writes again" in migration.refused("cutover", "--pause-seconds", "1")
            database.sql("UPDATE items SET n = 2")
    migration.switch()


def test_a_frozen_cutover_cannot_undo_a_later_one(migration: Migration, database: Database) -> None:
    migration.follow(ITEMS + "ALTER TABLE items ADD serial serial").kill()
    with database.connect() as session, session.transaction():
        session.execute("ALTER SEQUENCE items_serial_seq RENAME TO locked")
        frozen = migration.start("cutover", "--pause-seconds", "600")
        wait_until(lambda: database.sql("SELECT 1 FROM pg_locks WHERE NOT granted"), frozen.output)
        frozen.pause()
        database.sql("SELECT pg_terminate_backend(pid, 60000) FROM pg_locks WHERE locktype = 'advisory'")
    migration.switch()
    frozen.child.send_signal(signal.SIGCONT)
    assert frozen.wait() == 1
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        database.sql("DELETE FROM items")


def test_a_way_back_without_a_sink_is_reported(migration: Migration, borough: Borough) -> None:
    warning = "Borough refuses"
    assert warning in migration.plan(ITEMS)
    migration.follow()
    assert warning in migration.run("status").stderr
    cutover = migration.run("cutover")
    assert warning in cutover.stderr
    borough.api("DELETE", "/v1/items/1")
    migration.wait_for_status("shop.items; start `borough sink run`")
    assert warning in migration.refused("status")
    sinks = borough.directory / "sinks.toml"
    sinks.write_text(cutover.stdout)
    borough.start("sink", "run", "--config", sinks)
    migration.wait_for_status("shop.items: 0 changes")
    migration.run("status")


def test_without_a_way_back_nothing_is_queued(migration: Migration, borough: Borough) -> None:
    migration.plan(ITEMS)
    migration.edit("way-back = true", "way-back = false")
    migration.follow()
    assert "sink" not in migration.status() + migration.run("cutover").stdout
    assert borough.api("GET", "/admin/v1/subscriptions")["items"] == []


def test_abort_leaves_postgres_as_it_was(migration: Migration, borough: Borough) -> None:
    migration.plan(ITEMS)
    before, worker = migration.footprint(), migration.follow()
    migration.run("abort")
    migration.run("abort")
    assert worker.wait() == 0
    assert migration.footprint() == before
    assert borough.documents("borough-migrations") == []


def test_abort_releases_the_slot_while_borough_is_down(migration: Migration) -> None:
    migration.plan(ITEMS)
    before, worker = migration.footprint(), migration.follow()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        abort = migration.start("abort", "--router", f"http://127.0.0.1:{silent.getsockname()[1]}")
        abort.wait_for("removed the migration")
        abort.kill()
    worker.wait_for("the publication was dropped")
    assert migration.footprint() == before


def test_abort_releases_the_slot_after_a_failed_cutover_while_borough_is_down(
    migration: Migration, database: Database
) -> None:
    migration.follow(ITEMS).kill()
    assert "accept writes again" in migration.refused("cutover", "--pause-seconds", "0")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        abort = migration.start("abort", "--router", f"http://127.0.0.1:{silent.getsockname()[1]}")
        abort.wait_for("retains no WAL")
    assert database.sql("TABLE pg_replication_slots") == []
    database.sql("DELETE FROM items")


def test_the_guide(borough: Borough, database: Database) -> None:
    page = (Path(__file__).parents[2] / "docs/guide/postgres.md").read_text()
    (borough.directory / "borough").symlink_to(borough.binary)
    env = borough.env | {"DB": database.url, "PATH": f"{borough.directory}:{programs()}:{borough.env['PATH']}"}
    blocks = "".join(re.findall(r"```console\n(.*?)```", page, re.DOTALL))
    examples = re.findall(r"^\$ (.*<<'EOF'\n(?:.*\n)*?EOF|.*)\n((?:[^$].*\n)*)", blocks, re.MULTILINE)
    assert len(examples) == ("\n" + blocks).count("\n$ ") > 0
    for command, shown in examples:
        if command.endswith("&"):
            borough.start(*shlex.split(command)[1:-1])
            continue
        result = subprocess.run(["bash", "-c", command], cwd=borough.directory, env=env, text=True, check=False,
                                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=WAIT_SECONDS)
        assert result.returncode == shown.count("[exit 1]"), result
        pattern = ".*".join(map(re.escape, re.split(r"\.\.\.\n?", shown.replace("[exit 1]\n", ""))))
        assert not shown or re.fullmatch(pattern, result.stdout, re.DOTALL), result
