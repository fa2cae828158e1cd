"""What `plan` reports, and what `run` refuses before it creates anything."""

import re

from migration import ITEMS, PARTITIONED, Migration
from servers import PASSWORD, Borough, Database


def apply_remedies(database: Database, message: str) -> None:
    for statement in re.findall(r"Run: (.*;)", message):
        database.sql(statement)


def test_unsafe_tables_are_refused_and_the_remedies_work(migration: Migration, database: Database) -> None:
    plan = migration.plan(f"""{PARTITIONED} ALTER TABLE low REPLICA IDENTITY NOTHING;
        CREATE TABLE keyless (id int);
        CREATE TABLE deferred (id int PRIMARY KEY DEFERRABLE);
        CREATE TABLE other (id int PRIMARY KEY, b int NOT NULL, CONSTRAINT b UNIQUE (b) INCLUDE (id));
        ALTER TABLE other REPLICA IDENTITY USING INDEX b;
        CREATE UNLOGGED TABLE volatile (id int PRIMARY KEY);
        CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE child () INHERITS (parent)""")
    before = migration.footprint()
    for table, cause in {
        "keyless": "no primary key", "deferred": "updates fail", "parts": "updates fail",
        "other": "does not cover", "volatile": "unlogged", "parent": "inheritance",
    }.items():
        assert re.search(f"Left out: public.{table}: .*{cause}", plan)
        migration.file.write_text(f'{plan}[collections.t]\ntable = "{table}"\nkey = ["id"]')
        assert cause in migration.refused("run")
    assert migration.footprint() == before
    apply_remedies(database, plan)
    assert migration.plan("DROP TABLE keyless, parent, child; CREATE TABLE log (n int)").count("Left out") == 1
    migration.follow()
    database.sql("INSERT INTO deferred VALUES (1), (2); UPDATE log SET n = 1")
    migration.catch_up()
    database.sql("UPDATE deferred SET id = id + 1; DELETE FROM parts WHERE id < 3")
    assert "public.log is not in the plan" in migration.status()
    migration.switch()


def test_a_generated_column_in_the_replica_identity_breaks_no_update(migration: Migration, database: Database) -> None:
    plan = migration.plan("""CREATE TABLE t (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (id * 2) STORED);
        ALTER TABLE t REPLICA IDENTITY FULL; INSERT INTO t VALUES (1)""")
    assert ("Left out" in plan) == (int(database.value("SHOW server_version_num")) >= 180000)
    apply_remedies(database, plan)
    migration.plan()
    migration.follow()
    database.sql("UPDATE t SET id = 2")
    migration.switch()


def test_the_plan_lists_losses_and_failures(migration: Migration) -> None:
    plan = migration.plan("""CREATE EXTENSION citext;
        CREATE TABLE t (code text PRIMARY KEY, id bigint CHECK (id > 0), score float8 DEFAULT 0, email citext UNIQUE,
                        parent text REFERENCES t, body text);
        CREATE INDEX by_score ON t (score DESC); CREATE UNIQUE INDEX lowered ON t (lower(code));
        CREATE INDEX few ON t (id) WHERE id > 1; CREATE VIEW v AS TABLE t;
        CREATE TRIGGER quiet BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
        INSERT INTO t VALUES ('nan', 9007199254740993, 'NaN', 'Ä@b');
        INSERT INTO t (code, body) VALUES ('big', repeat('x', 1 << 20)), (repeat('k', 257), ''), ('', '')""")
    for feature in ["foreign key", "check", "default of score", "trigger quiet", "view", "index few", "unique index"]:
        assert f"Not carried over: {feature}" in plan
    for text in ["by_score cannot hold NaN", '1 MiB (1 of 4 rows, such as "big")', "1024 (2 of 4 rows", "A to Z only",
                 'strings = ["id"]', "id is not the key", "ignoreCase = true", "SET max_slot_wal_keep_size"]:
        assert text in plan


def test_an_edited_plan_is_checked_and_followed(migration: Migration, database: Database, borough: Borough) -> None:
    migration.plan("""CREATE TABLE t (n int PRIMARY KEY, id bigint, owner text NOT NULL);
        INSERT INTO t VALUES (1, 9007199254740993, 'ada')""")
    migration.edit("rename", "#rename")
    assert "`id` must be the key" in migration.refused("run")
    migration.edit("#rename", 'strings = ["id"]\nrename')
    migration.edit('key = ["n"]', 'key = ["owner", "n"]')
    apply_remedies(database, migration.refused("run"))
    migration.follow()
    database.sql("UPDATE t SET owner = 'bob'")
    migration.run("cutover", "--no-verify")
    expected = {"id": "bob", "sort": f"{1:019}", "n": 1, "id_": "9007199254740993", "owner": "bob"}
    assert borough.documents("t") == [expected]
    migration.file.write_text(f'from = "{database.url}" oops')
    assert "line 1" in migration.refused("run")


def test_missing_rights_and_row_security_come_with_their_statements(migration: Migration, database: Database) -> None:
    role = database.name
    plan = migration.plan(f"""{ITEMS} CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}';
        CREATE SEQUENCE s; ALTER TABLE items ALTER n SET DEFAULT nextval('s');
        ALTER TABLE items ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY""", user=role)
    assert "REPLICATION;" in plan
    for statement in ["GRANT CREATE ON DATABASE", "OWNER TO", "BYPASSRLS", "GRANT SELECT, UPDATE"]:
        message = migration.refused("run")
        assert statement in message
        apply_remedies(database, message)
    migration.follow()
    migration.switch()
    migration.run("abort", "--go-back")


def test_documents_of_others_are_never_taken_over(migration: Migration, borough: Borough) -> None:
    migration.plan(ITEMS)
    borough.run("collection", "create", "items")
    borough.run("put", "items", "x", "{}")
    before = migration.footprint()
    assert "not empty" in migration.refused("run")
    borough.api("DELETE", "/admin/v1/collections/items")
    borough.api("PUT", "/admin/v1/collections/items", {"requirePreconditions": True})
    assert "required preconditions" in migration.refused("run")
    assert migration.footprint() == before
