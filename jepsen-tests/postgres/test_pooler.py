"""Commands that are given the address of the application's PgBouncer."""

import contextlib
import re
import shutil
import subprocess
from collections.abc import Iterator

import psycopg
import pytest

from cluster import free_port
from migration import ITEMS, Migration
from servers import PASSWORD, Borough, Database, Postgres, wait_until
from sinks import drain, sink, start, subscribe, write

# PgBouncer itself gives a session the name of its last client.
SESSION = """SELECT pg_backend_pid(), ARRAY(SELECT name FROM pg_prepared_statements),
    ARRAY(SELECT objid FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()),
    ARRAY(SELECT name || '=' || setting FROM pg_settings WHERE name <> 'application_name')"""


@contextlib.contextmanager
def pgbouncer(postgres: Postgres, database: Database, *settings: str) -> Iterator[Database]:
    pooled, log = Database(free_port(), database.name), postgres.home / "pgbouncer.log"
    (postgres.home / "users.txt").write_text(f'"postgres" "{PASSWORD}"\n')
    lines = ["[databases]", f"* = host=127.0.0.1 port={postgres.port}", "[pgbouncer]", "listen_addr = 127.0.0.1",
             f"listen_port = {pooled.port}", "unix_socket_dir =", "auth_type = md5", "auth_file = users.txt", *settings]
    (postgres.home / "pgbouncer.ini").write_text("\n".join([*lines, ""]))
    command = [shutil.which("pgbouncer") or "/usr/sbin/pgbouncer", "pgbouncer.ini"]

    def answers() -> bool:
        with contextlib.suppress(psycopg.OperationalError):
            return bool(pooled.value("SELECT true"))
        return False

    with log.open("w") as output, subprocess.Popen(command, stderr=output, **postgres.options) as process:
        try:
            wait_until(answers, log.read_text)
            yield pooled
        finally:
            process.kill()


def test_a_shared_session_is_left_as_it_was(borough: Borough, database: Database, postgres: Postgres) -> None:
    # Testing the ragged array fails a statement.
    database.sql(ITEMS + """CREATE TABLE a (id int PRIMARY KEY, ragged jsonb[]);
        INSERT INTO a VALUES (1, '{[1],"[2,3]"}');
        CREATE TABLE seen (id int PRIMARY KEY, at timestamptz)""")
    direct = Migration(borough, database).plan()
    assert "pooler" not in direct
    with pgbouncer(postgres, database, "pool_mode = transaction", "default_pool_size = 1") as pooled:
        before, migration = pooled.sql(SESSION), Migration(borough, pooled)
        plan = migration.plan()
        assert "Will fail: the connection goes through a pooler" in plan
        assert plan.partition("[collections.")[2] == direct.partition("[collections.")[2]
        assert "column ragged: its value does not survive" in plan
        for command in ["run", "status", "cutover", "abort"]:
            assert "goes through a pooler" in migration.refused(command)
        assert pooled.sql(SESSION) == before

        subscribe(borough, "seen")
        start(borough, sink(pooled.url, "seen", "columns"))
        write(borough, "seen", [(1, {"at": "2026-01-01 12:00"})])
        drain(borough, "seen")
        assert database.value("SELECT at = '2026-01-01 12:00Z' FROM seen")
        assert pooled.sql(SESSION) == before


def test_a_pooler_that_alternates_is_noticed(borough: Borough, database: Database, postgres: Postgres) -> None:
    with pgbouncer(postgres, database, "pool_mode = transaction", "server_round_robin = 1") as pooled:
        with pooled.connect() as session, session.transaction():
            assert pooled.value("SELECT pg_backend_pid()") != session.execute("SELECT pg_backend_pid()").fetchall()[0][0]
        assert "goes through a pooler" in Migration(borough, pooled).plan()


@pytest.mark.parametrize(("mode", "cause"), [("statement", "pool_mode = statement"), ("session", "Raise its pool_size")])
def test_a_pool_that_cannot_serve_a_plan_is_explained(
    borough: Borough, database: Database, postgres: Postgres, mode: str, cause: str
) -> None:
    with pgbouncer(postgres, database, f"pool_mode = {mode}", "default_pool_size = 1") as pooled:
        # Only the full pool makes the command wait.
        url = pooled.url + ("?connect_timeout=2" if mode == "session" else "")
        wait_until(lambda: cause in borough.run("migrate", "plan", "--from", url, check=False).stderr)


def test_the_sink_explains_statement_mode(borough: Borough, database: Database, postgres: Postgres) -> None:
    with pgbouncer(postgres, database, "pool_mode = statement") as pooled:
        subscribe(borough, "seen")
        start(borough, sink(pooled.url, "seen", "documents")).wait_for("pool_mode = statement")


def test_no_setting_outlives_its_transaction_without_a_pooler_either(
    migration: Migration, database: Database, postgres: Postgres
) -> None:
    log = postgres.home / "log"
    database.sql(f"""{ITEMS} ALTER DATABASE {database.name} SET log_statement = 'all';
        CREATE FUNCTION report() RETURNS event_trigger LANGUAGE plpgsql
            AS $$ BEGIN RAISE LOG 'keepalive after % s', current_setting('tcp_keepalives_idle'); END $$;
        CREATE EVENT TRIGGER report ON ddl_command_end WHEN TAG IN ('CREATE PUBLICATION') EXECUTE FUNCTION report()""")
    before = log.stat().st_size
    migration.plan()
    migration.follow()
    migration.run("cutover")
    migration.run("abort", "--go-back")
    statements = log.read_bytes()[before:].decode()
    assert "SET LOCAL TimeZone" in statements
    assert not re.findall(r"(?:statement:|;)\s*SET (?!LOCAL).*|set_config\(.*, false\)", statements)
    # The login asked for this, so a dead worker still loses its lock.
    assert "keepalive after 20 s" in statements


@pytest.mark.slow
def test_a_migration_works_through_a_session_pooler(borough: Borough, database: Database, postgres: Postgres) -> None:
    # This pooler hands settings on to its next client, as one in transaction mode would.
    reset = "server_reset_query = SELECT pg_advisory_unlock_all(); DEALLOCATE ALL"
    with pgbouncer(postgres, database, "pool_mode = session", reset) as pooled, contextlib.ExitStack() as sessions:
        migration = Migration(borough, pooled)
        # The time shows whether the settings are in force.
        assert "pooler" not in migration.plan(ITEMS + "ALTER TABLE items ADD at timestamptz DEFAULT now()")
        worker = migration.follow()
        database.sql("UPDATE items SET n = 0")
        migration.switch()
        assert worker.wait() == 0
        migration.run("abort", "--go-back")
        # Each of these keeps another of the pool's sessions.
        for _ in range(10):
            session = sessions.enter_context(pooled.connect())
            changed = session.execute("SELECT name FROM pg_settings WHERE source = 'session'").fetchall()
            assert not {name for (name,) in changed} & {"search_path", "row_security", "jit", "tcp_keepalives_idle"}
