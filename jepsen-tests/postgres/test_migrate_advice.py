"""Faults that are reported early, with their remedy and without the password."""

import re

import psycopg
import pytest

from migration import ITEMS, Migration
from servers import PASSWORD, Borough, Database, Postgres


def test_the_plan_names_values_that_the_way_back_would_alter(migration: Migration) -> None:
    plan = migration.plan("""CREATE EXTENSION hstore; CREATE DOMAIN filled AS jsonb CHECK (VALUE IS NOT NULL);
        CREATE TABLE t (id int PRIMARY KEY, nullable jsonb, nested jsonb[], ragged jsonb[], bounds int[],
                        required jsonb NOT NULL DEFAULT 'null', plain int[] DEFAULT '{1}', h hstore DEFAULT 'a=>b',
                        maps hstore[] DEFAULT '{a=>b}', filled filled DEFAULT 'null');
        INSERT INTO t (id) SELECT generate_series(1, 9);
        UPDATE t SET nullable = 'null' WHERE id = 1; UPDATE t SET nested = '{[1],[2]}' WHERE id = 4;
        UPDATE t SET ragged = '{[1],"[2,3]"}' WHERE id = 6; UPDATE t SET bounds = '[0:1]={5,6}' WHERE id = 9;
        UPDATE t SET maps = '[0:0]={a=>b}' WHERE id = 2""")
    found = re.findall(r'column (\w+): its value does not survive .* such as "(\d)"', plan)
    assert found == [("nullable", "1"), ("nested", "4"), ("ragged", "6"), ("bounds", "9"), ("maps", "2")]


def test_the_rights_of_the_sink_are_needed_before_the_switch(migration: Migration, database: Database) -> None:
    role = database.name
    right = "SET ON PARAMETER session_replication_role"
    plan = migration.plan(f"""{ITEMS} CREATE ROLE {role} LOGIN REPLICATION PASSWORD '{PASSWORD}';
        ALTER TABLE items OWNER TO {role}; GRANT CREATE ON DATABASE {role} TO {role}""", user=role)
    assert "Warning: without guard-schema" in plan
    migration.edit("way-back = true", "way-back = false")
    migration.edit("\nguard-schema = false", "\nguard-schema = true")
    assert "the role cannot create event triggers" in migration.refused("run")
    migration.edit("\nguard-schema = true", "\nguard-schema = false")
    migration.follow().kill()
    migration.edit("\nway-back = false", "\nway-back = true")
    for message in [plan, migration.refused("status"), migration.refused("cutover")]:
        assert f"GRANT {right} TO {role};" in message
        assert f"GRANT CREATE ON SCHEMA public TO {role};" in message
    database.sql(f"DELETE FROM items WHERE id = 1; GRANT {right} TO {role}; GRANT CREATE ON SCHEMA public TO {role}")
    migration.switch()
    migration.borough.api("DELETE", "/v1/items/2")
    migration.start("abort", "--go-back").wait_for("the sink's log or the table borough_rejects")


def test_a_cascade_is_refused_only_if_it_reaches_a_fenced_row(migration: Migration, database: Database) -> None:
    plan = migration.plan("""CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent VALUES (1), (2), (3);
        CREATE TABLE child (id int PRIMARY KEY, a int REFERENCES parent ON DELETE CASCADE,
                            b int REFERENCES parent ON DELETE SET NULL);
        INSERT INTO child VALUES (1, 1, 2)""")
    assert "public.child: if public.parent stays in PostgreSQL" in plan
    migration.file.write_text(plan.split("[collections.parent]")[0])
    migration.follow()
    migration.switch()
    database.sql("DELETE FROM parent WHERE id = 3")
    for write in ["DELETE FROM parent WHERE id = 1", "DELETE FROM parent WHERE id = 2", "TRUNCATE parent CASCADE"]:
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            database.sql(write)
    migration.compare()


def test_a_misplaced_password_is_masked(borough: Borough) -> None:
    for database in [f"postgres://app:{PASSWORD}@localhost/db", f"user=app password = 'a {PASSWORD}'",
                     f"postgres://localhost:1/db?password=a@{PASSWORD}"]:
        for command, code in [(["status"], 1), (["plan"], 2), ([], 2)]:
            result = borough.run("migrate", *command, database, check=False)
            assert (result.returncode, "***" in result.stderr) == (code, True), result
    assert "password=x" in borough.run("get", "migrate", "1", "password=x", check=False).stderr


def test_unfit_tables_and_numbers_come_with_a_remedy(migration: Migration) -> None:
    plan = migration.plan("""CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE kid () INHERITS (t);
        CREATE TABLE wide (id int PRIMARY KEY, n numeric); INSERT INTO wide VALUES (1, 1e400)""")
    assert "NO INHERIT" in plan
    assert "List its column in the plan's `strings`" in plan


def test_another_database_with_latin_1_and_a_taken_name(migration: Migration, postgres: Postgres) -> None:
    migration.follow(ITEMS).kill()
    other = Migration(migration.borough, Database(postgres.port, "latin"))
    postgres.admin.sql("CREATE DATABASE latin ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0")
    try:
        plan = other.plan(r"CREATE TABLE t (id int PRIMARY KEY, c text); INSERT INTO t VALUES (1, E'caf\xe9')")
        (remedy,) = re.findall(r"convert_from.*'SQL_ASCII'\)", plan)
        assert "Will fail: public.t" not in other.plan(f"UPDATE t SET c = {remedy}")
        message = other.refused("abort", "--force")
        assert "change the plan's name" in message
        assert "--force" not in message
    finally:
        postgres.admin.sql("DROP DATABASE latin WITH (FORCE)")
