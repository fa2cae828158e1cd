"""Mode `columns` of the PostgreSQL sink."""

from servers import PASSWORD, Borough, Database, wait_until
from sinks import backlog, drain, sink, start, subscribe, write

TYPES = r"""
CREATE EXTENSION hstore;
CREATE TYPE mood AS ENUM ('good');
CREATE TYPE pair AS (a int, b text);
CREATE DOMAIN positive AS int CHECK (VALUE > 0);
CREATE TABLE original AS SELECT 1 AS id, 9223372036854775807 AS large, 0.1::real AS small, 'NaN'::float8 AS nan,
    12345678901234567890.1230 AS exact, 1.5::money AS price, 'a'::char(3) AS padded, 'é"\' AS "Odd ""name"" $1",
    '\x00ff'::bytea AS bytes, now() AS at, 'infinity'::date AS never, '-1 mon 2 days 3 s'::interval AS span,
    gen_random_uuid() AS uuid, '{{1,NULL},{3,4}}'::int[] AS grid, '{"b": 1,  "a": null}'::json AS json,
    '"text"'::jsonb AS text, 'null'::jsonb AS required, 'good'::mood AS mood, (1, 'x')::pair AS pair,
    1::positive AS positive, '[1,5)'::int4range AS range, '::1'::inet AS address, B'101'::bit(3) AS bits,
    'a b'::tsvector AS words, hstore('{a,b}'::text[], ARRAY['"\', NULL]) AS tags, true AS value, NULL::int AS r,
    repeat('x', 1040000) AS t;
ALTER TABLE original ADD PRIMARY KEY (id), ALTER required SET NOT NULL,
    ADD serial int GENERATED ALWAYS AS IDENTITY (START 7), ADD twice int GENERATED ALWAYS AS (id * 2) STORED;
CREATE TABLE "Copy; --" (dropped int, LIKE original INCLUDING ALL);
ALTER TABLE "Copy; --" DROP dropped;
"""


def test_every_type_comes_back_unchanged(borough: Borough, database: Database) -> None:
    database.sql(TYPES)
    subscribe(borough, "types")
    start(borough, sink(database.url, "types", "columns", table='"Copy; --"'))
    for _ in range(2):
        database.sql("UPDATE original SET serial = DEFAULT")
        borough.api("PUT", "/v1/types/1", database.value("SELECT row_to_json(o)::text FROM original o").encode())
        drain(borough, "types")
        assert database.value('SELECT o::text = c::text FROM original o, "Copy; --" c')


def test_json_null_is_kept_where_a_check_refuses_sql_null(borough: Borough, database: Database) -> None:
    database.sql("""CREATE DOMAIN filled AS jsonb CHECK (VALUE IS NOT NULL); CREATE DOMAIN nested AS filled;
        CREATE DOMAIN short AS json CHECK (length(VALUE::text) < 9 AND VALUE IS NOT NULL);
        CREATE DOMAIN loose AS jsonb CHECK (VALUE IS NOT NULL OR true);
        CREATE TABLE t (id int PRIMARY KEY, a filled, b nested, c short, d jsonb CHECK (d IS NOT NULL),
            f jsonb CHECK (NOT (f IS NULL)), e loose);
        INSERT INTO t VALUES (1, '1', '1', '1', '1', '1', '1')""")
    subscribe(borough, "t")
    start(borough, sink(database.url, "t", "columns"))
    write(borough, "t", [(1, dict.fromkeys("abcdef")), (2, {})])
    drain(borough, "t")
    assert database.sql("SELECT t::text FROM t ORDER BY id") == [(f"({n},{'null,' * 5})",) for n in (1, 2)]


def test_foreign_keys_and_triggers_do_not_fire(borough: Borough, database: Database) -> None:
    database.sql("""CREATE TABLE parents (id int PRIMARY KEY, name text);
        CREATE TABLE children (id int PRIMARY KEY, parent int REFERENCES parents ON DELETE CASCADE);
        CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''fired''; END';
        CREATE TRIGGER fail BEFORE INSERT ON parents EXECUTE FUNCTION fail()""")
    subscribe(borough, "parents")
    subscribe(borough, "children")
    start(borough, sink(database.url, "parents", "columns"), sink(database.url, "children", "columns"))
    for name, document in [("children", {"parent": 1}), ("parents", {"name": "Ada"}), ("parents", {})]:
        write(borough, name, [(1, document)])
        drain(borough, name)
    assert database.sql("SELECT * FROM parents, children") == [(1, None, 1, 1)]
    borough.api("PUT", "/v1/children/1?ttl=1s", {"parent": 1})
    wait_until(lambda: not database.sql("TABLE children"))


def test_a_row_never_vanishes_for_a_table_that_stays(borough: Borough, database: Database) -> None:
    database.sql("""CREATE TABLE users (id int PRIMARY KEY, email text NOT NULL UNIQUE, visits int);
        INSERT INTO users VALUES (1, 'a', 0), (2, 'b', 0), (3, 'c', 0);
        CREATE TABLE orders (user_id int REFERENCES users)""")
    subscribe(borough, "users")
    worker = start(borough, sink(database.url, "users", "columns"))
    with database.connect() as session, session.transaction():
        # Until the commit, the foreign key's check holds up a delete of its row, and a lock on the table.
        session.execute("INSERT INTO orders VALUES (1)")
        write(borough, "users", [(1, {"email": "a", "visits": 1})])
        drain(borough, "users")
        write(borough, "users", [(2, {"email": "c"}), (3, {"email": "b"})])
        worker.wait_for("another transaction holds up the lock")
        session.execute("INSERT INTO orders VALUES (2)")
        assert database.sql("TABLE users ORDER BY id") == [(1, "a", 1), (2, "b", 0), (3, "c", 0)]
    drain(borough, "users")
    assert database.sql("TABLE users ORDER BY id") == [(1, "a", 1), (2, "c", None), (3, "b", None)]


def test_a_role_that_cannot_update_replaces_rows_under_the_lock(borough: Borough, database: Database) -> None:
    role = database.name
    database.sql(f"""CREATE TABLE users (id int PRIMARY KEY, n int); INSERT INTO users VALUES (1, 0), (2, 0);
        CREATE TABLE orders (user_id int REFERENCES users); CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}';
        GRANT SELECT, INSERT, DELETE ON users TO {role}; GRANT CREATE ON SCHEMA public TO {role};
        GRANT SET ON PARAMETER session_replication_role TO {role}""")
    subscribe(borough, "users")
    worker = start(borough, sink(database.url_of(role), "users", "columns"))
    with database.connect() as session, session.transaction():
        session.execute("INSERT INTO orders VALUES (1)")
        write(borough, "users", [(2, {"n": 1})])
        worker.wait_for("grant UPDATE")
    drain(borough, "users")
    assert database.sql("TABLE users ORDER BY id") == [(1, 0), (2, 1)]


def test_items_of_one_id_swap_values_under_a_mapped_key(borough: Borough, database: Database) -> None:
    database.sql("""CREATE TABLE lines (line int, cart text, id int, PRIMARY KEY (line, cart), UNIQUE (cart, id))
            PARTITION BY LIST (cart);
        CREATE TABLE rest PARTITION OF lines DEFAULT;
        INSERT INTO lines VALUES (1, 'a', 1), (2, 'a', 2), (3, 'a', 3)""")
    subscribe(borough, "lines", sortKey=True)
    mapping = "key = ['cart', 'line']\nrename = { id = 'id_' }"
    worker = start(borough, sink(database.url, "lines", "columns", mapping))
    borough.api("PUT", f"/v1/lines/a/{1:019}", {"id_": 2, "id": "a", "sort": f"{1:019}"})
    worker.wait_for("unique constraint")
    borough.api("PUT", f"/v1/lines/a/{2:019}", {"id_": 1, "line": 2})
    for sort in [f"{3:019}", "unpadded"]:
        borough.api("PUT", f"/v1/lines/a/{sort}", {})
        borough.api("DELETE", f"/v1/lines/a/{sort}")
    drain(borough, "lines")
    assert database.sql("TABLE lines ORDER BY line") == [(1, "a", 2), (2, "a", 1)]


def test_unique_values_rotate_but_a_duplicate_displaces_nothing(borough: Borough, database: Database) -> None:
    database.sql("""CREATE TABLE users (id int PRIMARY KEY, email text NOT NULL);
        CREATE UNIQUE INDEX ON users (lower(email));
        INSERT INTO users SELECT n, 'u' || n FROM generate_series(0, 251) n""")
    subscribe(borough, "users")
    rotated = [(n, f"U{(n + 1) % 250}") for n in range(250)]
    write(borough, "users", [(n, {"email": email}) for n, email in [(250, "U251"), *rotated]])
    start(borough, sink(database.url, "users", "columns"))
    drain(borough, "users", left=1)
    assert database.sql("TABLE users ORDER BY id") == [*rotated, (250, "u250"), (251, "u251")]


def test_a_document_that_does_not_fit_waits_alone(borough: Borough, database: Database) -> None:
    database.sql("""CREATE TABLE users (number int PRIMARY KEY, name varchar(3) NOT NULL);
        INSERT INTO users VALUES (1, 'old'), (7, 'old'), (9, 'old')""")
    subscribe(borough, "users")
    cases: dict[str, tuple[object, str]] = {
        "1": ({"name": "new", "age": 3}, 'no column for the field "age"'),
        "2": ({"name": "\0"}, "unsupported Unicode escape"),
        "3": ({}, "not-null constraint"),
        "4": ({"name": "long"}, "value too long"),
        "5": ({"name": "a", "number": 6}, "would have another key"),
        "9": ({"name": "a", "number": 10}, "would have another key"),
        "007": ({"name": "a"}, "unique constraint"),
        "x": ({"name": "a"}, "invalid input syntax"),
    }
    write(borough, "users", [(8, {"name": "new"}), *((key, document) for key, (document, _) in cases.items())])
    worker = start(borough, sink(database.url, "users", "columns"))
    for _, cause in cases.values():
        worker.wait_for(cause)
    drain(borough, "users", left=len(cases))
    assert database.value("SELECT count(*) FROM borough_rejects") == len(cases)
    assert 'would have the key "6"' in database.value("SELECT error FROM borough_rejects WHERE id = '5'")
    assert database.sql("TABLE users ORDER BY 1") == [(1, "old"), (7, "old"), (8, "new"), (9, "old")]

    database.sql("ALTER TABLE users ADD age int")
    write(borough, "users", [(key, None) for key in cases if key != "1"])
    drain(borough, "users")
    assert database.sql("TABLE users ORDER BY 1") == [(1, "new", 3), (7, "old", None), (8, "new", None)]
    assert database.sql("TABLE borough_rejects") == []


def test_no_value_is_logged_and_only_a_documents_fault_costs_an_attempt(borough: Borough, database: Database) -> None:
    database.sql("""CREATE EXTENSION hstore;
        CREATE TABLE users (id text PRIMARY KEY, born date, tags hstore, note text);
        CREATE FUNCTION complain() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            RAISE NOTICE '%', NEW;
            IF NEW.note IS NOT NULL THEN RAISE '%', NEW.note; END IF;
            RETURN NEW;
        END $$;
        CREATE TRIGGER complain BEFORE INSERT ON users FOR EACH ROW EXECUTE FUNCTION complain();
        ALTER TABLE users ENABLE ALWAYS TRIGGER complain""")
    borough.run("collection", "create", "users")
    # Collections are deleted in the order of their names, and this one must outlive the subscription.
    borough.run("collection", "create", "waste", "--sort-key")
    borough.run("subscription", "create", "users", "--collection=users", "--dead-letters=waste", "--max-attempts=1")
    # A lease that ends on a slow machine would cost the only attempt.
    worker = start(borough, sink(database.url, "users", "columns"), lease="10m", BOROUGH_LOG="trace")
    worker.wait_for("connected")
    faulty = {"born": {"born": "MARKER"}, "note": {"note": "MARKER"}, "tags": {"tags": {"a": 9876543210}}}
    for key, document in faulty.items():
        write(borough, "users", [(key, document)])
        drain(borough, "users")
    worker.wait_for("invalid date or time (SQLSTATE 22007)")
    assert "MARKER" in database.value("SELECT error FROM borough_rejects WHERE id = 'born'")

    # The insert waits for this row, until its session is ended.
    with database.connect() as other, other.transaction(force_rollback=True):
        other.execute("INSERT INTO users (id) VALUES ('healthy')")
        write(borough, "users", [("healthy", {"tags": {"a": "MARKER"}})])
        waiting = "SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted"
        wait_until(lambda: database.sql(waiting))
    drain(borough, "users")
    assert database.sql("SELECT id FROM users") == [("healthy",)]
    assert sorted(letter["id"] for letter in borough.documents("waste")) == list(faulty)

    # A trigger can also raise a code that is about the server.
    database.sql("""CREATE OR REPLACE FUNCTION complain() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        RAISE insufficient_privilege USING MESSAGE = NEW.note; END $$""")
    write(borough, "users", [("denied", {"note": "MARKER"})])
    worker.wait_for("SQLSTATE 42501")
    assert "MARKER" not in worker.output()
    assert "9876543210" not in worker.output()


def test_each_obstacle_is_named_with_its_remedy(borough: Borough, database: Database) -> None:
    database.sql(f"CREATE ROLE writer LOGIN PASSWORD '{PASSWORD}'; CREATE SCHEMA shop")
    subscribe(borough, "users")
    write(borough, "users", [(1, {})])
    settings = sink(database.url_of("writer"), "users", "columns", table="shop.users")
    for message, remedy in [
        ("does not exist", "CREATE TABLE shop.users (id int); ALTER TABLE shop.users ENABLE ROW LEVEL SECURITY"),
        ('GRANT USAGE ON SCHEMA "shop" TO "writer"', ""),
        ('GRANT SELECT, INSERT, UPDATE, DELETE ON "shop"."users" TO "writer"', ""),
        ('ALTER ROLE "writer" BYPASSRLS', ""),
        ('GRANT SET ON PARAMETER session_replication_role TO "writer"', ""),
        ("needs a primary key", "ALTER TABLE shop.users ADD PRIMARY KEY (id)"),
        ('GRANT USAGE, CREATE ON SCHEMA "shop" TO "writer"', ""),
    ]:
        start(borough, settings).wait_for(message)
        assert backlog(borough, "users") == 1
        database.sql(remedy or message)
    drain(borough, "users")
    assert database.sql("TABLE shop.users") == [(1,)]
