"""Constraints become rules and partial indexes that accept the rows that PostgreSQL accepts."""

import json
import re
import tomllib

import psycopg

from cluster import call
from migration import Migration
from servers import Borough, Database, wait_until
from sinks import backlog

TIMES = ["2019-12-31", "2020-01-01", "2020-01-02", "infinity", "-infinity", "0044-03-15 BC", "12026-01-01"]
NUMBERS = ["-1.5", "0", "0.1", "7", "NaN", "Infinity", "-Infinity"]
# Each column's definition, and values to try besides NULL.
COLUMNS = {
    "required": ("text NOT NULL DEFAULT 'a' CHECK (required <> '')", ["", "b"]),
    "small": ("smallint CHECK (small BETWEEN -1 AND 2 AND small <> 1)", ["-2", "-1", "1", "2", "3"]),
    "price": ("numeric CHECK (0 <= price)", NUMBERS),
    "ratio": ("float8 CHECK (NOT (ratio > 0.1 OR ratio = 0))", NUMBERS),
    "state": ("varchar(9) CHECK (state IN ('new', 'it''s'))", ["new", "it's", "NEW"]),
    "mood": ("mood CHECK (mood NOT IN ('sad', 'bad'))", ["sad", "fine"]),
    "name": ("text CHECK (char_length(name) BETWEEN 1 AND 3)", ["", "é🦀a", "abcd"]),
    "a.b": (r"""text CHECK ("a.b" NOT LIKE '%\_"')""", ['a_"', 'ab"']),
    "not": ("""boolean CHECK ("not" IS NOT TRUE OR small IS NOT NULL)""", ["true", "false"]),
    "flag": ("boolean CHECK (NOT flag)", ["true", "false"]),
    "since": ("timestamptz CHECK (since >= '2020-01-01 00:00Z')", TIMES),
    "day": ("date CHECK (day < '2020-01-01')", TIMES),
}
# The kinds of unique index that Supabase's auth schema has.
USERS = """CREATE TABLE users (id int PRIMARY KEY, email varchar(255), is_sso boolean NOT NULL, token varchar(255),
        nick text, domain text, state text, at timestamptz);
    CREATE UNIQUE INDEX email ON users (email) WHERE is_sso = false;
    CREATE UNIQUE INDEX token ON users (token) WHERE token !~ '^[0-9 ]*$';
    CREATE UNIQUE INDEX nick ON users (nick) WHERE trim(nick) <> '';
    CREATE UNIQUE INDEX domain ON users (lower(domain));
    CREATE UNIQUE INDEX live ON users (at) WHERE state <> 'gone';
    INSERT INTO users SELECT i, 'u' || i, false, '123', ' ' FROM generate_series(1, 120) i;
    INSERT INTO users VALUES (200, 'u1', true, 'f00', 'Ada', 'a.org', 'new', '2026-01-01 12:00Z')"""


def put(borough: Borough, path: str, document: str) -> int:
    def send() -> int:
        status = call(f"{borough.url}/v1/{path}", "PUT", document.encode()).status
        return 0 if status == 503 else status

    return wait_until(send)


def test_rules_agree_with_their_constraints(migration: Migration, database: Database, borough: Borough) -> None:
    columns = ", ".join(f'"{name}" {definition}' for name, (definition, _) in COLUMNS.items())
    plan = migration.plan(f"""CREATE TYPE mood AS ENUM ('sad', 'bad', 'fine');
        CREATE TABLE t (id int PRIMARY KEY, {columns})""")
    assert len(tomllib.loads(plan)["collections"]["t"]["rules"]) == len(COLUMNS) + 1, plan
    migration.follow()
    migration.switch()
    with database.connect() as session:
        session.execute("SET TimeZone = 'UTC'; SET borough.sink = on")
        for name, (_, values) in COLUMNS.items():
            for value in [*values, None]:
                given = [json.dumps({"id": 1, "required": "a", name: value})]
                row = "json_populate_record(NULL::t, %s::json) r"
                ((document,),) = session.execute(f"SELECT to_json(r)::text FROM {row}", given)
                try:
                    session.execute(f"INSERT INTO t SELECT * FROM {row} ON CONFLICT DO NOTHING", given)
                    expected = [200, 201]
                except psycopg.errors.IntegrityError:
                    expected = [422]
                assert put(borough, "t/1", document) in expected, (name, value)
    # A value of another type is unequal to every constant, but PostgreSQL converts it first.
    for fields in [{"required": 7}, {"mood": 7}, {"small": "1"}]:
        assert put(borough, "t/1", json.dumps({"required": "a", **fields})) == 422, fields


def test_partial_unique_indexes_are_kept(migration: Migration, database: Database, borough: Borough) -> None:
    plan = migration.plan(USERS)
    assert "Not carried over: unique" not in plan
    assert re.findall(r"index (\w+) differs from the original", plan) == ["domain", "nick", "token"]
    migration.follow()
    # Rows exchange their values, and one takes a value that another leaves behind by leaving the index.
    database.sql("""UPDATE users SET email = NULL WHERE id < 200;
        UPDATE users SET email = 'u' || id % 120 + 1 WHERE id < 200;
        UPDATE users SET is_sso = true WHERE id = 120; UPDATE users SET is_sso = false WHERE id = 200""")
    migration.converge()
    assert "no such constraint" not in migration.status()
    migration.switch()
    same_time = "2026-01-01T14:00:00+02:00"
    for fields in [{"email": "u1"}, {"token": "f00"}, {"nick": "Ada"}, {"domain": "A.org"},
                   {"at": same_time, "state": "old"}]:
        assert put(borough, "users/300", json.dumps({"is_sso": False, **fields})) == 409, fields
    exempt = {"is_sso": True, "email": "u1", "token": "123", "nick": " ", "at": same_time}
    assert put(borough, "users/300", json.dumps(exempt)) == 201
    # Usual values of the inexact indexes are unique exactly where they are in PostgreSQL.
    tokens = [("token", value) for value in ["", "123456", "1 2", "0" * 55 + "c", "pkce_01", "ABC"]]
    nicks = [("nick", value) for value in ["", " " * 40, " Bo", "Bo ", " " * 16 + "!", "\tBo", "\u00a0", "é"]]
    predicates = {"token": "%s::text !~ '^[0-9 ]*$'", "nick": "trim(%s::text) <> ''"}
    with database.connect() as session:
        for name, value in tokens + nicks:
            ((is_unique,),) = session.execute(f"SELECT {predicates[name]}", [value])
            document = json.dumps({"is_sso": False, name: value})
            assert put(borough, "users/301", document) in (200, 201)
            assert (put(borough, "users/302", document) == 409) == is_unique, (name, value)


def test_a_key_column_that_a_unique_index_uses_is_required(migration: Migration) -> None:
    plan = migration.plan("""CREATE TABLE members (org int, usr int, role text, PRIMARY KEY (org, usr));
        CREATE UNIQUE INDEX ON members (org) WHERE role = 'owner';
        CREATE TABLE pairs (a int, b int UNIQUE, PRIMARY KEY (a, b)); CREATE INDEX ON pairs (a);
        CREATE TABLE tested (c int, d int, n int, PRIMARY KEY (c, d), UNIQUE (d, c, n));
        CREATE UNIQUE INDEX ON tested (n) WHERE c > 0""")
    assert sorted(re.findall(r'"not_null", # (.*)', plan)) == ["b != null", "c != null", "org != null"]


def test_a_timestamp_goes_back_in_utc(migration: Migration, database: Database, borough: Borough) -> None:
    migration.follow("""CREATE DOMAIN moment AS timestamp(3);
        CREATE TABLE t (id int PRIMARY KEY, a timestamp, b timestamp[], c moment, d moment[])""")
    sinks = borough.directory / "sinks.toml"
    sinks.write_text(migration.run("cutover").stdout)
    time = "2021-01-01T12:00:00+02:00"
    assert put(borough, "t/1", json.dumps({"id": 1, "a": time, "b": [time], "c": time, "d": [time]})) == 201
    borough.start("sink", "run", "--config", sinks)
    wait_until(lambda: not backlog(borough, "shop.t") and database.sql("SELECT id FROM t"))
    migration.run("abort", "--go-back")
    assert database.value("SELECT '2021-01-01 10:00' = ALL (ARRAY[a, b[1], c, d[1]]::timestamp[]) FROM t")


def test_what_has_no_exact_translation_is_named(migration: Migration) -> None:
    checks = ["a < b", "a + 1 > 0", "r > 0.1", "s < 'm'", "s ~ '^a'", "trim(s) <> ''", "s = NULL", "pad = 'a'",
              "doc IS NOT NULL", "a > 0.5::int", "never > now()"]
    plan = migration.plan(f"""CREATE TABLE t (id int PRIMARY KEY, a int, b int, r real, s text, pad char(3),
            doc jsonb NOT NULL, never timestamptz, at timestamp,
            {", ".join(f"CONSTRAINT c{n} CHECK ({check})" for n, check in enumerate(checks))});
        INSERT INTO t (id, r, doc, never) VALUES (1, 'NaN', '1', 'infinity');
        CREATE INDEX never ON t (never); CREATE INDEX at ON t (at); CREATE INDEX lowered ON t (lower(s));
        CREATE UNIQUE INDEX odd ON t (a) WHERE a % 2 = 1; CREATE INDEX nan ON t (r) WHERE a IS NULL;
        CREATE TABLE wide (id int PRIMARY KEY,
            {", ".join(f"c{n} int NOT NULL CHECK (c{n} > 0)" for n in range(17))})""")
    t, wide = tomllib.loads(plan)["collections"].values()
    types = {name: index["fields"][0]["type"] for name, index in t["indexes"].items()}
    assert (types, t.get("rules"), len(wide["rules"])) == ({"never": "string", "at": "timestamp"}, None, 16)
    for feature in [*(f"check c{n}\n" for n in range(len(checks))), "NOT NULL of doc", "index lowered", "index nan",
                    "unique index odd"]:
        assert f"Not carried over: {feature}" in plan
    assert "column never: its indexes compare times as strings" in plan
    assert plan.count("at most 16 rules") == 2
    assert "Will fail" not in plan


def test_rules_follow_the_schema_and_the_mapping(migration: Migration, database: Database, borough: Borough) -> None:
    def rules() -> object:
        return borough.api("GET", "/admin/v1/collections/t")["rules"]

    migration.plan("""CREATE TABLE t (id int PRIMARY KEY, a int NOT NULL CHECK (a > 0), b int NOT NULL,
        big bigint CHECK (big > 0)); INSERT INTO t VALUES (1, 1, 1, 1)""")
    migration.edit('key = ["id"]', 'key = ["id"]\nstrings = ["big"]\nrename = { a = "z" }')
    migration.follow()
    database.sql("ALTER TABLE t ALTER b DROP NOT NULL; INSERT INTO t VALUES (2, 2)")
    assert "rule t_big_check of t is left out" in migration.run("cutover").stderr
    assert rules() == {"not_null": "z != null", "t_a_check": "z > 0"}
    borough.api("PUT", "/admin/v1/collections/t", {"rules": {"own": "z > 1"}})
    migration.run("cutover")
    assert rules() == {"own": "z > 1"}


def test_constraints_added_since_the_plan_stop_the_cutover(migration: Migration, database: Database) -> None:
    def named(output: str) -> list[str]:
        return re.findall(r"public\.t: not in the plan, so not carried over: (.*)", output)

    worker = migration.follow("""CREATE TABLE s (id int PRIMARY KEY, a int, b int, CONSTRAINT ordered CHECK (a < b));
        CREATE TABLE t (id serial PRIMARY KEY, a int UNIQUE, b int REFERENCES s, email text, CHECK (a + b > 0));
        CREATE UNIQUE INDEX odd ON t (b) WHERE b % 2 = 1; CREATE UNIQUE INDEX live ON t (email) WHERE a > 0""")
    assert "not in the plan" not in migration.status()
    database.sql("""ALTER TABLE t ADD CONSTRAINT one_email UNIQUE (email), ADD CONSTRAINT implied UNIQUE (b, a),
        ADD CONSTRAINT ordered CHECK (a < b), ADD CONSTRAINT positive CHECK (a > 0), ALTER b SET NOT NULL,
        ADD CONSTRAINT parent FOREIGN KEY (a) REFERENCES s""")
    added = ["unique index one_email of public.t", "NOT NULL of b", "check ordered", "check positive",
             "foreign key parent"]
    assert named(migration.refused("status")) == added
    assert named(migration.refused("cutover")) == added
    worker.kill()
    migration.plan()
    migration.follow()
    migration.run("cutover")


def test_constraints_added_to_a_domain_are_named(migration: Migration, database: Database) -> None:
    migration.follow("""CREATE DOMAIN amount AS int CHECK (VALUE < 9); CREATE DOMAIN price AS amount;
        CREATE TABLE t (id int PRIMARY KEY, a price)""")
    database.sql("ALTER DOMAIN amount ADD CONSTRAINT positive CHECK (VALUE > 0); ALTER DOMAIN price SET NOT NULL")
    named = re.findall(r"not carried over: (.*) of the domain (?:public\.)?(\w+)", migration.status())
    assert sorted(named) == [("NOT NULL", "price"), ("check positive", "amount")]
