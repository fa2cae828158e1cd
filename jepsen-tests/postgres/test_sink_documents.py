"""Mode `documents` of the PostgreSQL sink."""

import random
import re
import shutil
import signal
import subprocess
from decimal import Decimal
from pathlib import Path

import pytest

from cluster import dev
from servers import PASSWORD, Borough, Database, Postgres, wait_until
from sinks import drain, sink, start, subscribe, write


def wait_for_load(borough: Borough, database: Database, schema: str = "public") -> None:
    borough.processes[-1].wait_for("connected")
    query = f"SELECT bool_and(state = 'loaded') FROM {schema}.borough_sinks"
    wait_until(lambda: database.value(query), borough.processes[-1].output)


def test_the_guide_works(borough: Borough, database: Database) -> None:
    guide = (Path(__file__).parents[2] / "docs/guide/sql-reports.md").read_text()
    report, index, reload, rejects = re.findall(r"```sql\n(.*?)```", guide, re.DOTALL)
    settings = re.findall(r"```toml\n(.*?)```", guide, re.DOTALL)[0]
    borough.run("collection", "create", "orders")
    write(borough, "orders", [(1, {"country": "NZ", "total": 20})])
    borough.run("subscription", "create", "reports", "--collection", "orders")
    worker = start(borough, re.sub(r'postgres://[^"]*', database.url, settings))
    wait_for_load(borough, database)
    database.sql(index)
    write(borough, "orders", [(2, {"country": "NZ", "total": 1.5}), (3, {"country": "\0"})])
    drain(borough, "reports")
    assert database.sql(report) == [("NZ", Decimal("21.5"))]

    for damage in [f"UPDATE order_documents SET id = 'stray' WHERE id = '1'; {reload}", "DROP TABLE order_documents"]:
        database.sql(damage)
        write(borough, "orders", [(2, {})])
        drain(borough, "reports")
        wait_for_load(borough, database)
        assert database.sql("SELECT id FROM order_documents ORDER BY id") == [("1",), ("2",)]
        assert [row[1] for row in database.sql(rejects)] == ["3"]
    worker.child.terminate()
    assert worker.wait() == 0


def test_sorted_items_keep_their_keys_values_and_expiry(borough: Borough, database: Database) -> None:
    schema = '"Odd.schema"'
    table = schema + '''."é""; DROP '\\ $1"'''
    database.sql(f"CREATE SCHEMA {schema}")
    subscribe(borough, "items", sortKey=True, changes={"images": "none"})
    large = {"text": "x" * (2**20 - 12)}
    for number in range(10):
        borough.api("PUT", f"/v1/items/large/{number}", large)
    borough.api("PUT", "/v1/items/%27%22%5C/a%2Fb", b'{"id": "own", "n": 123456789012345678901234567890.10}')
    borough.api("PUT", "/v1/items/session/1?ttl=3600s", {})
    start(borough, sink(database.url, "items", "documents", table=table))
    drain(borough, "items")
    assert database.sql(f"SELECT document FROM {table} WHERE id = 'large'") == [(large,)] * 10
    exact = database.sql(f"SELECT id, sort, document ->> 'n' FROM {table} WHERE document ? 'n'")
    assert exact == [("'\"\\", "a/b", "123456789012345678901234567890.10")]
    assert database.sql(f"SELECT id FROM {table} WHERE expires > now()") == [("session",)]

    borough.api("PUT", "/v1/items/session/1?ttl=1s", {})
    borough.api("DELETE", "/v1/items/large/3")
    wait_until(lambda: database.value(f"SELECT count(*) FROM {table}") == 10)


def test_refused_documents_are_listed_until_they_change(borough: Borough, database: Database) -> None:
    subscribe(borough, "notes")
    start(borough, sink(database.url, "notes", "documents"))
    steps: list[tuple[dict[str, object], str, list[bytes]]] = [
        ({"a": {}, "b": {"text": "\\u0000"}, "c\0": {}}, "ab", [b"c\0"]),
        ({"a": {"text": "\0"}, "d": {}}, "bd", [b"a", b"c\0"]),
        ({"a": {}, "c\0": None, "d": None}, "ab", []),
    ]
    for documents, stored, rejected in steps:
        write(borough, "notes", documents.items())
        drain(borough, "notes")
        wait_for_load(borough, database)
        assert database.value("SELECT string_agg(id, '' ORDER BY id) FROM notes") == stored
        assert database.value("SELECT ARRAY(SELECT id FROM borough_rejects ORDER BY id)") == rejected


def test_mistakes_are_named_and_change_nothing(borough: Borough, database: Database) -> None:
    database.sql("CREATE TABLE users AS SELECT 'mine' AS id")
    settings = sink(database.url, "users", "documents")
    assert start(borough, settings).wait() == 1
    subscribe(borough, "users")
    start(borough, settings).wait_for("is not a sink's copy of users")
    start(borough, settings + "collection = 'other'").wait_for("belongs to collection users")
    borough.run("subscription", "create", "users", "--collection", "users", "--type", "created")
    start(borough, settings).wait_for("leaves out some changes")
    assert database.sql("SELECT tablename FROM pg_tables WHERE schemaname = 'public'") == [("users",)]
    assert database.sql("TABLE users") == [("mine",)]


def test_a_reading_token_and_the_named_rights_suffice(borough: Borough, database: Database) -> None:
    database.sql(f"CREATE ROLE reporter LOGIN PASSWORD '{PASSWORD}'")
    with dev(borough.binary, borough.directory / "guarded", options=["--nodes", "1", "--shards", "1"]) as url:
        borough.env["BOROUGH_ROUTER"] = url
        borough.run("put", "users", "1", "{}")
        borough.run("subscription", "create", "users", "--collection", "users", "--consumer", "reader")
        reader = borough.run("token", "create", "reader", "--right", "read").stdout.strip()
        admin = borough.run("token", "create", "admin", "--right", "read,write,admin").stdout.strip()
        borough.run("auth", "require", BOROUGH_TOKEN=admin)
        settings = sink(database.url_of("reporter"), "users", "documents", table="reports.users")
        start(borough, settings, BOROUGH_TOKEN=reader).wait_for("set `collection`")
        worker = start(borough, settings + "collection = 'users'", BOROUGH_TOKEN=reader)
        for remedy in ['CREATE SCHEMA "reports"', 'GRANT USAGE, CREATE ON SCHEMA "reports" TO "reporter"']:
            worker.wait_for(remedy)
            database.sql(remedy)
        wait_for_load(borough, database, "reports")
        assert database.sql("SELECT id FROM reports.users") == [("1",)]


def test_a_paused_worker_cannot_bring_back_an_old_version(borough: Borough, database: Database) -> None:
    subscribe(borough, "users")
    settings = sink(database.url, "users", "documents", "timeout = '10m'")
    paused = start(borough, settings)
    wait_for_load(borough, database)
    waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted"
    with database.connect() as session, session.transaction():
        session.execute("LOCK users")
        write(borough, "users", [(1, {})])
        wait_until(lambda: database.value(waiting) == 1)
        paused.pause()
    write(borough, "users", [(1, None)])
    start(borough, settings)
    wait_until(lambda: database.value(waiting) == 1)
    paused.child.send_signal(signal.SIGCONT)
    drain(borough, "users")
    assert database.sql("TABLE users") == []


@pytest.mark.parametrize("kills", [8, pytest.param(100, marks=pytest.mark.slow)])
def test_both_modes_survive_kills_crashes_and_a_split(
    borough: Borough, database: Database, postgres: Postgres, kills: int
) -> None:
    seed = random.randrange(2**32)
    print("seed", seed)
    dice, count = random.Random(seed), 5000
    database.sql(f"""ALTER DATABASE {database.name} SET synchronous_commit = off;
        CREATE TABLE seats (id int PRIMARY KEY, seat int UNIQUE);
        INSERT INTO seats SELECT n, n FROM generate_series(0, {count - 1}) n""")
    borough.run("collection", "create", "seats")
    seats = list(range(count))
    write(borough, "seats", [(n, {"seat": n}) for n in seats])
    subscribe(borough, "seats")
    borough.run("subscription", "create", "report", "--collection", "seats")
    sinks = [sink(database.url, "report", "documents"), sink(database.url, "seats", "columns")]
    workers = [start(borough, *sinks) for _ in range(2)]
    for kill in range(kills):
        for _ in range(dice.randrange(1, 10)):
            a, b, gone = dice.sample(range(count // 2), 3)
            seats[a], seats[b] = seats[b], seats[a]
            write(borough, "seats", [(a, {"seat": seats[a]}), (b, {"seat": seats[b]}), (gone, None)])
        workers.pop(dice.randrange(2)).kill()
        workers.append(start(borough, *sinks))
        workers[-1].wait_for("connected")
        if kill % 8 == 5:
            postgres.restart(crash=True)
        if kill == 1:
            shard = borough.api("GET", "/admin/v1/cluster")["shards"][-1]["id"]
            split = borough.start("cluster", "split", shard, "--wait")
    assert split.wait() == 0, split.output()
    drain(borough, "seats")
    drain(borough, "report")
    wait_for_load(borough, database)
    postgres.restart(crash=True)
    expected = {int(document["id"]): document["seat"] for document in borough.documents("seats")}
    assert dict(database.sql("TABLE seats")) == expected
    assert dict(database.sql("SELECT id::int, document -> 'seat' FROM report")) == expected


def wait_for_rows(borough: Borough, database: Database, ids: str) -> None:
    query = "SELECT string_agg(id, '' ORDER BY id), (SELECT state FROM borough_sinks) FROM users"
    wait_until(lambda: database.sql(query) == [(ids, "loaded")], borough.processes[-1].output)


def test_a_restore_reloads_the_table(borough: Borough, database: Database) -> None:
    # Backups would leave their traces in the cluster that the tests share.
    with dev(borough.binary, borough.directory / "own", options=["--nodes", "1", "--shards", "1"]) as url:
        own = Borough(borough.binary, url, borough.directory)
        borough.env["BOROUGH_ROUTER"] = url
        subscribe(own, "users")
        write(own, "users", [("a", {}), ("b", {})])
        worker = start(borough, sink(database.url, "users", "documents"))
        wait_for_load(borough, database)
        drain(own, "users")
        own.run("backup", "run", "--to", "backups")
        write(own, "users", [("a", None), ("c", {})])
        wait_for_rows(borough, database, "bc")
        assert "loading the table again" not in worker.output()
        own.run("restore", "--from", "backups", "--replace")
        write(own, "users", [("d", {})])
        wait_for_rows(borough, database, "abd")
        worker.wait_for("the subscription was restored")


def test_lost_commits_reload_the_table(borough: Borough) -> None:
    with Postgres() as server:
        database, older = server.admin, server.home / "older"
        subscribe(borough, "users")
        settings = sink(database.url, "users", "documents")
        worker = start(borough, settings)
        wait_for_load(borough, database)
        server.stop()
        subprocess.run(["cp", "-a", server.data, older], check=True)
        server.start()
        # First one of two workers outlives the commits, and then none does.
        for ids, survives in [("ab", True), ("abcd", False)]:
            worker, other = start(borough, settings), worker
            worker.wait_for("connected")
            write(borough, "users", [(ids[-2], {})])
            wait_for_rows(borough, database, ids[:-1])
            drain(borough, "users")
            other.kill()
            server.stop()
            shutil.rmtree(server.data)
            subprocess.run(["cp", "-a", older, server.data], check=True)
            if not survives:
                worker.kill()
                worker = start(borough, settings)
            server.start()
            write(borough, "users", [(ids[-1], {})])
            wait_for_rows(borough, database, ids)
        worker.wait_for("may have lost commits")


def test_a_copy_from_release_0_5_is_loaded_once_more(borough: Borough, database: Database) -> None:
    subscribe(borough, "users")
    first = start(borough, sink(database.url, "users", "documents"))
    wait_for_load(borough, database)
    first.kill()
    role = database.name
    database.sql(f"""ALTER TABLE borough_sinks DROP history; INSERT INTO users VALUES ('x', '', '{{}}');
        CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}""")
    worker = start(borough, sink(database.url_of(role), "users", "documents"))
    worker.wait_for("ADD IF NOT EXISTS history jsonb")
    write(borough, "users", [("a", {})])
    wait_for_rows(borough, database, "ax")
    database.sql(f"ALTER TABLE borough_sinks OWNER TO {role}")
    write(borough, "users", [("b", {})])
    wait_for_rows(borough, database, "ab")
    assert worker.output().count("loading the table again") == 1
