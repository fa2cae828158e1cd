"""Settings and faults of the source server. These tests have a server of their own."""

import contextlib
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from migration import ITEMS, Migration
from postgres import programs
from servers import Database, Postgres, wait_until


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    """Its transaction ids have wrapped around."""
    with Postgres() as server:
        server.stop()
        subprocess.run([programs() / "pg_resetwal", "--epoch=3", server.data], check=True, **server.options)
        server.start()
        yield server


@contextlib.contextmanager
def setting(postgres: Postgres, name: str, value: str) -> Iterator[None]:
    postgres.admin.sql(f"ALTER SYSTEM SET {name} = '{value}'")
    postgres.restart()
    try:
        yield
    finally:
        postgres.admin.sql(f"ALTER SYSTEM RESET {name}")
        postgres.admin.sql("SELECT pg_reload_conf()")


def write_other_wal(postgres: Postgres) -> object:
    for _ in range(3):
        postgres.admin.sql("SELECT pg_logical_emit_message(true, 'other', 'x'); SELECT pg_switch_wal()")
    return postgres.admin.value("SELECT pg_current_wal_lsn()")


def test_a_missing_setting_comes_with_its_statement(migration: Migration, postgres: Postgres) -> None:
    with setting(postgres, "wal_level", "replica"):
        messages = [migration.plan(ITEMS), migration.refused("run")]
    postgres.restart()
    assert all("ALTER SYSTEM SET wal_level = logical;" in message for message in messages)


def test_a_commit_is_read_only_once_it_is_visible(migration: Migration, database: Database, postgres: Postgres) -> None:
    worker = migration.follow(ITEMS)
    assert database.value("SELECT txid_current()") > 2**32
    with ThreadPoolExecutor() as pool, setting(postgres, "synchronous_standby_names", "absent"):
        pool.submit(database.sql, "UPDATE items SET n = -1")
        worker.wait_for("to become visible")
    migration.switch()


def test_a_slot_waits_beyond_the_transaction_timeout(migration: Migration, database: Database) -> None:
    if int(database.value("SHOW server_version_num")) < 170000:
        pytest.skip("needs PostgreSQL 17")
    migration.plan(ITEMS)
    waiting = "SELECT FROM pg_stat_activity WHERE wait_event = 'transactionid' AND now() - xact_start > '4s'"
    with database.connect() as other, database.connect() as observer:
        database.sql(f"ALTER DATABASE {database.name} SET transaction_timeout = '2s'")
        with other.transaction():
            other.execute("SELECT txid_current()")
            worker = migration.start()
            wait_until(lambda: observer.execute(waiting.encode()).rowcount, worker.output)
        worker.wait_for("following changes")


def test_an_idle_database_retains_no_wal_of_others(migration: Migration, postgres: Postgres) -> None:
    migration.follow(ITEMS)
    position = write_other_wal(postgres)

    def is_released() -> object:
        # A slot restarts at a list of running transactions, which is otherwise logged every 15 seconds.
        postgres.admin.sql("CHECKPOINT")
        return postgres.admin.value("SELECT restart_lsn >= %s FROM pg_replication_slots", [position])

    wait_until(is_released)
    assert "retained WAL: " in migration.status()


def test_a_lost_slot_is_replaced(migration: Migration, database: Database, postgres: Postgres) -> None:
    migration.follow(ITEMS).kill()
    database.sql("DELETE FROM items WHERE id < 5; UPDATE items SET n = 0")
    with setting(postgres, "max_slot_wal_keep_size", "1MB"):
        write_other_wal(postgres)
        database.sql("CHECKPOINT")
    assert "lost" in migration.refused("status")
    assert "the slot was lost" in migration.follow().output()
    migration.switch()


def test_the_fence_stops_a_logical_subscription(migration: Migration, database: Database, postgres: Postgres) -> None:
    migration.follow(ITEMS)
    migration.switch()
    postgres.admin.sql("CREATE TABLE items (id int PRIMARY KEY); CREATE PUBLICATION upstream FOR TABLE items")
    postgres.admin.sql("SELECT pg_create_logical_replication_slot('upstream', 'pgoutput')")
    database.sql(f"""CREATE SUBSCRIPTION upstream CONNECTION '{postgres.admin.url}' PUBLICATION upstream
        WITH (create_slot = false, copy_data = false, disable_on_error)""")
    try:
        postgres.admin.sql("INSERT INTO items VALUES (50)")
        wait_until(lambda: database.sql("""SELECT 1 FROM pg_subscription WHERE NOT subenabled
            UNION SELECT 1 FROM items WHERE id = 50"""))
    finally:
        database.sql("DROP SUBSCRIPTION upstream")
    migration.compare()


def test_a_failover_that_loses_commits_is_reconciled(
    migration: Migration, database: Database, postgres: Postgres
) -> None:
    worker = migration.follow(ITEMS)
    backup = [f"{programs()}/pg_basebackup", "--no-sync", "--checkpoint=fast", "-D", "standby", "-d", database.url]
    subprocess.run(backup, check=True, **postgres.options)
    database.sql("DELETE FROM items WHERE id < 5; INSERT INTO items VALUES (50)")
    migration.converge()
    postgres.stop(crash=True)
    postgres.data.rename(postgres.home / "old")
    (postgres.home / "standby").rename(postgres.data)
    (postgres.data / "standby.signal").touch()
    postgres.start()
    worker.wait_for("standby")
    database.sql("SELECT pg_promote()")
    worker.wait_for("comparing everything again")
    assert database.value("SELECT count(*) FROM items") == 20
    migration.converge()
