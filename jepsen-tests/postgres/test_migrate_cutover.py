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
                      "INSERT INTO later VALUES (100)", "TRUNCATE later", "DROP TABLE later", "ALTER TABLE items DROP n",
                      "ALTER TABLE items ALTER n TYPE bigint", "ALTER TABLE items DISABLE TRIGGER ALL",
                      "ALTER TABLE parts DETACH PARTITION low", "DROP FUNCTION borough_migrate_shop.fence CASCADE",
                      "DROP SCHEMA borough_migrate_shop CASCADE", "ALTER SCHEMA borough_migrate_shop RENAME TO gone",
                      "ALTER TRIGGER borough_migrate_shop ON items RENAME TO gone",
                      """CREATE OR REPLACE TRIGGER borough_migrate_shop BEFORE INSERT ON low
                         EXECUTE FUNCTION borough_migrate_shop.fence()""",
                      """CREATE OR REPLACE FUNCTION borough_migrate_shop.fence() RETURNS trigger LANGUAGE plpgsql
                         AS 'BEGIN RETURN NULL; END'""",
                      """CREATE TABLE filled (LIKE parts); INSERT INTO filled VALUES (-1);
                         ALTER TABLE parts ATTACH PARTITION filled FOR VALUES FROM (-9) TO (0)"""]:
            with pytest.raises(psycopg.errors.ReadOnlySqlTransaction, match="moved to Borough"):
                session.execute(write)
        session.execute("ALTER TABLE items ADD more int; CREATE INDEX ON items (more)")
        session.execute("SET borough.sink = on; ALTER TABLE items DROP more; ALTER TABLE parts DETACH PARTITION later")
        session.execute("RESET borough.sink; INSERT INTO later VALUES (100); DROP TABLE later")
        # A fence that was altered by hand blocks no other table's schema changes.
        session.execute('SET borough.sink = on; DROP TRIGGER "borough_migrate_shop-rows" ON items; RESET borough.sink')
        session.execute("CREATE TABLE other (); ALTER TABLE other ADD n int; DROP TABLE other")
    assert worker.wait() == 0
    assert database.sql("TABLE pg_replication_slots") == []
    borough.run("subscription", "delete", "shop.items")
    borough.api("PATCH", "/v1/items/1", {"n": 7})
    for repeated in ["cutover", "run"]:
        migration.run(repeated)
    assert re.findall(r"(\S+) has lost all or part of its fence", migration.run("status").stderr) == ["public.items"]
    assert "--go-back" in migration.refused("abort")
    message = migration.refused("abort", "--go-back")
    assert 'differs from its collection at "1"' in message
    assert "the tables refuse writes" in message
    assert "`borough migrate abort --force`" in message
    with socket.create_server(("127.0.0.1", 0)) as silent:
        abort = migration.start("abort", "--force", "--router", f"http://127.0.0.1:{silent.getsockname()[1]}")
        abort.wait_for("removed the migration")
        abort.kill()
    assert "the tables accept writes again since the switch" in migration.refused("cutover")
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
        assert "`borough migrate abort --force`" in frozen.output()
        assert "the tables refuse writes" in migration.status()
        database.sql("SELECT pg_terminate_backend(pid, 60000) FROM pg_locks WHERE locktype = 'advisory'")
    migration.switch()
    frozen.child.send_signal(signal.SIGCONT)
    assert frozen.wait() == 1
    assert "the tables may refuse writes" in frozen.output()
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        database.sql("DELETE FROM items")


def test_a_second_cutover_fences_only_its_own_tables(migration: Migration, database: Database) -> None:
    migration.follow(ITEMS + PARTITIONED).kill()
    assert "refuse writes" not in migration.refused("cutover", "--pause-seconds", "0")
    migration.file.write_text(migration.file.read_text().split("[collections.parts]")[0])
    # This leaves a millisecond for the locks, which is enough if nobody holds one.
    database.sql(f"ALTER DATABASE {database.name} SET deadlock_timeout = 1")
    migration.switch()
    database.sql("DELETE FROM parts; TRUNCATE low")


def test_going_back_sets_sequences_and_refuses_broken_constraints(
    migration: Migration, database: Database, borough: Borough
) -> None:
    plan = migration.plan("""CREATE SEQUENCE invoices INCREMENT 10; CREATE SEQUENCE stays; CREATE SEQUENCE few MAXVALUE 9;
        CREATE TABLE authors (id int PRIMARY KEY DEFAULT nextval('few'), tags int[] UNIQUE DEFERRABLE);
        CREATE TABLE books (id int PRIMARY KEY, author int REFERENCES authors ON DELETE CASCADE,
                            editor int REFERENCES authors);
        CREATE TABLE orders (id int PRIMARY KEY, author int REFERENCES authors);
        INSERT INTO authors VALUES (1, '{1}'), (5, '{5}'), (100, NULL); INSERT INTO books VALUES (1, 1, 5), (2, 5, NULL);
        INSERT INTO orders VALUES (1, 1); SELECT nextval('invoices');
        ALTER TABLE orders ALTER id SET DEFAULT nextval('few'), ADD CONSTRAINT late FOREIGN KEY (id) REFERENCES authors NOT VALID;
        CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
        CREATE SEQUENCE by_domain; CREATE DOMAIN number AS int DEFAULT nextval('by_domain'); CREATE SEQUENCE by_text;
        CREATE DOMAIN body AS jsonb NOT NULL;
        CREATE TABLE notes (id number PRIMARY KEY, n int DEFAULT nextval('by_text'::text), body body, title text,
                            place int UNIQUE NULLS NOT DISTINCT DEFERRABLE,
                            CONSTRAINT titles EXCLUDE (title COLLATE caseless WITH =) DEFERRABLE);
        INSERT INTO notes (body, title) VALUES ('null', 'a')""")
    assert "Not carried over: MAXVALUE 9 of sequence public.few" in plan
    assert "public.authors, public.orders share the sequence public.few" in plan
    assert "does not survive" not in plan
    assert "Not carried over: increment 10 of sequence public.invoices" in plan
    migration.file.write_text(plan.split("[collections.orders]")[0])
    migration.edit('"public.stays",', "")
    migration.start().wait_for("following changes")
    shared = "public.few gets a counter, but public.orders stays"
    assert shared in migration.refused("status")
    wait_until(lambda: shared in migration.refused("cutover"))
    database.sql("ALTER TABLE orders ALTER id DROP DEFAULT")
    cutover = migration.run("cutover")
    assert re.findall(r"the sequence (\S+) is not in the plan", cutover.stderr) == ["public.stays"]
    counters = {counter["id"]: counter["value"] for counter in borough.documents("shop-sequences")}
    assert counters == {"public.few": 0, "public.invoices": 1, "public.by_domain": 1, "public.by_text": 1}
    database.sql("ALTER TABLE authors ADD flag boolean NOT NULL DEFAULT false, ADD at timestamptz NOT NULL DEFAULT now()")
    borough.api("PUT", "/v1/authors/2", {})
    borough.api("PUT", "/v1/notes/7", {"n": 8, "body": None, "title": "A"})
    borough.api("PUT", "/v1/shop-sequences/public.invoices", {"value": 21})
    borough.api("DELETE", "/v1/authors/1")
    borough.api("PATCH", "/v1/authors/100", {"tags": [5]})
    sinks = borough.directory / "sinks.toml"
    sinks.write_text(cutover.stdout)
    borough.start("sink", "run", "--config", sinks)
    message = migration.refused("abort", "--go-back")
    assert sorted(re.findall(r"(\w+) of \S+ no longer holds for (\d+) of its rows, such as \((.*)\)", message)) == [
        ("authors_tags_key", "2", "{5}"), ("books_author_fkey", "1", "1"), ("late", "1", "1"),
        ("notes_place_key", "2", ""), ("orders_author_fkey", "1", "1"), ("titles", "2", "A")]
    borough.api("PATCH", "/v1/authors/100", {"tags": [100]})
    borough.api("PATCH", "/v1/books/1", {"author": 5})
    borough.api("PATCH", "/v1/notes/7", {"title": "b", "place": 1})
    database.sql("UPDATE orders SET author = 5")
    assert re.findall(r"warning: .*?(\w+) of \S+ no longer holds", migration.run("abort", "--go-back").stderr) == ["late"]
    assert database.sql("SELECT nextval('invoices'), nextval('few'), nextval('by_domain'), nextval('by_text')") == [(31, 6, 8, 9)]
    assert database.sql("SELECT count(*), count(DISTINCT at), bool_or(flag) FROM authors") == [(3, 2, False)]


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
