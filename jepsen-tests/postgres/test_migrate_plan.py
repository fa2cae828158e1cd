"""What `plan` reports, and what `run` refuses before it creates anything."""

import re
import tomllib

import pytest

from migration import ITEMS, PARTITIONED, Migration
from servers import PASSWORD, Borough, Database, wait_until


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
    for feature in ["foreign key", "default of score", "trigger quiet", "view"]:
        assert f"Not carried over: {feature}" in plan
    for text in ["by_score cannot hold NaN", '1 MiB (1 of 4 rows, such as "big")', "1024 (2 of 4 rows", "ignore case too",
                 'strings = ["id"]', "id is not the key", "ignoreCase = true", "SET max_slot_wal_keep_size",
                 'where = "id_ > 1"', "# id_ = null OR id_ > 0", "index lowered differs"]:
        assert text in plan


def test_the_plan_names_rules_wherever_they_are(migration: Migration) -> None:
    plan = migration.plan(f"""{PARTITIONED} CREATE EXTENSION citext; CREATE TYPE mood AS ENUM ('fine');
        CREATE UNIQUE INDEX only_low ON low (n); ALTER TABLE high ADD CONSTRAINT only_high CHECK (n > 0);
        CREATE INDEX everywhere ON parts (n); ALTER TABLE parts ADD CONSTRAINT odd CHECK (n % 2 = 1) NOT VALID;
        CREATE TABLE t (code citext PRIMARY KEY, name varchar(9) NOT NULL, mood mood, part int REFERENCES parts,
                        twice int NOT NULL GENERATED ALWAYS AS (part * 2) STORED);
        CREATE TABLE few (id int PRIMARY KEY, m int) PARTITION BY LIST (id);
        CREATE TABLE first PARTITION OF few (m NOT NULL) FOR VALUES IN (1);
        CREATE FUNCTION one() RETURNS int RETURN 1; CREATE PUBLICATION outbound FOR TABLE t""")
    for feature in ["unique index only_low of partition", "check only_high of partition", "check odd",
                    "the limits of name character varying(9), mood", "foreign key t_part_fkey of public.t",
                    "function public.one", "extension citext", "publication outbound",
                    "NOT NULL of m of partition", "formula of twice (it is NOT NULL"]:
        assert plan.count(f"Not carried over: {feature}") == 1, plan
    assert plan.count("odd is NOT VALID") == plan.count("Not carried over: function") == 1
    assert "Not carried over: index" not in plan
    assert "column code: keys are case-sensitive" in plan
    assert "fits no partition cannot go back" in plan


def test_indexes_follow_their_collation_and_have_no_twins(migration: Migration) -> None:
    plan = migration.plan("""
        CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
        CREATE COLLATION cased (provider = icu, locale = 'und', deterministic = false);
        CREATE TABLE t (id int PRIMARY KEY, email text COLLATE caseless UNIQUE, name text COLLATE cased UNIQUE,
                        nick text, slug text UNIQUE, tag text);
        CREATE UNIQUE INDEX nick ON t (nick COLLATE caseless); CREATE INDEX tag ON t (tag);
        CREATE INDEX slug_like ON t (slug text_pattern_ops); CREATE INDEX tag_like ON t (tag text_pattern_ops)""")
    indexes = tomllib.loads(plan)["collections"]["t"]["indexes"]
    assert {name: index["fields"][0].get("ignoreCase", False) for name, index in indexes.items()} == {
        "t_email_key": True, "t_name_key": False, "nick": True, "t_slug_key": False, "tag": False,
    }
    assert re.findall(r"does not compare the column (\w+) by its collation", plan) == ["email", "name", "nick"]


def test_keys_of_postgresql_18_come_with_a_remedy(migration: Migration, database: Database) -> None:
    if int(database.value("SHOW server_version_num")) < 180000:
        pytest.skip("needs PostgreSQL 18")
    plan = migration.plan("""
        CREATE TABLE stays (room int4range, during daterange, PRIMARY KEY (room, during WITHOUT OVERLAPS));
        INSERT INTO stays VALUES ('[1,2)', '[2026-01-01,2026-01-05)');
        CREATE TABLE late (n int UNIQUE); INSERT INTO late VALUES (1), (NULL); ALTER TABLE late REPLICA IDENTITY FULL;
        ALTER TABLE late ADD CONSTRAINT filled NOT NULL n NOT VALID""")
    assert "Left out: public.stays: its primary key is WITHOUT OVERLAPS" in plan
    assert "Left out: public.late" in plan
    assert "filled is NOT VALID, so its column cannot be in a key" in plan
    database.sql("DELETE FROM late WHERE n IS NULL")
    apply_remedies(database, plan)
    plan = migration.plan()
    assert "Left out" not in plan
    assert "Not carried over: WITHOUT OVERLAPS of stays_pkey" in plan
    migration.follow()
    database.sql("UPDATE stays SET during = '[2026-01-02,2026-01-05)'")
    migration.switch()


@pytest.mark.parametrize(("tables", "cause"), [
    (0, "the plan has no collections"),
    pytest.param(257, "way-back allows at most 256 collections", marks=pytest.mark.slow),
])
def test_a_plan_that_would_be_refused_says_so(migration: Migration, tables: int, cause: str) -> None:
    plan = migration.plan("".join(f"CREATE TABLE t{n} (id int PRIMARY KEY);" for n in range(tables)))
    assert f"Will fail: {cause}" in plan
    assert cause in migration.refused("status")


def test_an_edited_plan_is_checked_and_followed(migration: Migration, database: Database, borough: Borough) -> None:
    migration.plan("""CREATE TABLE t (n int PRIMARY KEY, id bigint, owner text NOT NULL);
        INSERT INTO t VALUES (1, 9007199254740993, 'ada')""")
    migration.edit("rename", "#rename")
    assert "`id` must be the key" in migration.refused("run")
    migration.edit("#rename", 'strings = ["id"]\nrename')
    migration.edit('key = ["n"]', 'key = ["owner", "n"]\n# Not carried over: unique index t_pkey of public.t')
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


def test_keys_are_spelled_as_the_plan_says(migration: Migration, borough: Borough) -> None:
    plan = migration.plan("""CREATE TABLE t (code char(4), at timestamptz, local timestamp, n int, m int, flag bool,
            price numeric(4, 2), PRIMARY KEY (code, at, local, n, m, flag, price));
        INSERT INTO t VALUES ('ab', '2026-01-01 12:00:00.50+02', '2026-01-01 10:00:00.50', 7, -1, true, 1.5);
        CREATE TABLE usual (id int, name text, day date, PRIMARY KEY (id, name))""")
    spellings = dict(re.findall(r"column (\w+): the (?:id|sort key) spells it (.*)", plan))
    assert list(spellings) == ["at", "local", "n", "m", "flag", "price"]
    assert "column code: char(n) stays padded with spaces" in plan
    migration.follow()
    (document,) = borough.documents("t")
    assert document["id"] == "ab  "
    for part, spelling in zip(document["sort"].split("/"), spellings.values(), strict=True):
        assert part in re.split(r",? (?:like|as|or|and|in|with) |^(?:like|as) ", spelling), (part, spelling)


TENANTS = """CREATE TABLE orgs (id int PRIMARY KEY, slug text UNIQUE); CREATE TABLE users (id uuid PRIMARY KEY);
    CREATE TABLE teams (org int CONSTRAINT owner REFERENCES orgs ON DELETE CASCADE, code text, PRIMARY KEY (org, code));
    CREATE TABLE tickets (org int, number int, team text, author_id uuid CONSTRAINT author REFERENCES users,
        PRIMARY KEY (org, number),
        CONSTRAINT team FOREIGN KEY (team, org) REFERENCES teams (code, org) ON DELETE SET NULL (team));"""


def test_foreign_keys_become_references_or_get_a_reason(migration: Migration) -> None:
    plan = migration.plan(f"""{TENANTS} CREATE TABLE keyless (id int UNIQUE); CREATE TABLE prices (p numeric PRIMARY KEY);
        CREATE TABLE details (org int, number int, PRIMARY KEY (org, number),
            CONSTRAINT extends FOREIGN KEY (org, number) REFERENCES tickets);
        CREATE TABLE odd (org int, n int, ticket int, other int, a text, b text, slug text, p numeric, PRIMARY KEY (org, n),
            CONSTRAINT padded FOREIGN KEY (org, ticket) REFERENCES tickets,
            CONSTRAINT elsewhere FOREIGN KEY (other, a) REFERENCES teams,
            CONSTRAINT clears FOREIGN KEY (org, a) REFERENCES teams ON DELETE SET NULL,
            CONSTRAINT resets FOREIGN KEY (org, b) REFERENCES teams ON DELETE SET DEFAULT,
            CONSTRAINT by_slug FOREIGN KEY (slug) REFERENCES orgs (slug),
            CONSTRAINT scaled FOREIGN KEY (p) REFERENCES prices,
            CONSTRAINT stays FOREIGN KEY (other) REFERENCES keyless (id));
        ALTER TABLE odd ADD CONSTRAINT late FOREIGN KEY (org) REFERENCES orgs NOT VALID""")
    collections = tomllib.loads(plan)["collections"]
    assert {name: mapping["references"] for name, mapping in collections.items() if "references" in mapping} == {
        "teams": {"orgs": {"field": "id", "to": "orgs", "onDelete": "cascade"}},
        "tickets": {"team": {"field": "team", "to": "teams", "onDelete": "unset"},
                    "author": {"field": "author_id", "to": "users"}},
        "details": {"tickets": {"field": "sort", "to": "tickets", "onDelete": "restrict"}},
        "odd": {"a": {"field": "a", "to": "teams"}, "b": {"field": "b", "to": "teams"},
                "orgs": {"field": "id", "to": "orgs"}},
    }
    reasons = dict(re.findall(r"Not carried over: foreign key (\w+) \((.*)\)", plan))
    expected = {"author": "different ids", "padded": "with 19 digits", "elsewhere": "the same id", "clears": "SET NULL",
                "resets": "SET DEFAULT", "by_slug": "its target's key", "scaled": "differ as text",
                "stays": "not migrated", "late": "NOT VALID"}
    assert reasons.keys() == expected.keys()
    assert all(expected[name] in reason for name, reason in reasons.items()), reasons
    assert not re.search(r"Not carried over: foreign key (owner|team|extends)\b", plan)
    assert "Will fail" not in plan


def test_references_are_enforced_only_after_the_switch(migration: Migration, database: Database, borough: Borough) -> None:
    def states(collection: str) -> dict[str, str]:
        items = borough.api("GET", f"/admin/v1/collections/{collection}/references")["items"]
        return {item["name"]: item["state"] for item in items}

    migration.plan(f"""{TENANTS} INSERT INTO orgs VALUES (1), (2), (3); INSERT INTO teams SELECT id, 'a' FROM orgs;
        INSERT INTO tickets SELECT id, 1, 'a' FROM orgs""")
    migration.edit('to = "users"', 'to = "users", onDelete = "cascade"')
    assert "reference author" in migration.refused("run")
    migration.edit('to = "users", onDelete = "cascade"', 'to = "users"')
    migration.follow()
    assert "not in the plan" not in migration.status()
    migration.edit("references.orgs", "#references.orgs")
    migration.edit('"author_id", to', '"writer", to')
    status = migration.status()
    assert "public.teams: not in the plan, so not carried over: foreign key owner" in status
    assert "reference author of tickets is left out" in status
    migration.edit("#references.orgs", "references.orgs")
    database.sql("DELETE FROM orgs WHERE id = 1")
    migration.converge()
    assert states("teams") == {}
    migration.switch()
    wait_until(lambda: states("teams") | states("tickets") == {"orgs": "enforced", "team": "enforced"})
    borough.api("DELETE", "/v1/orgs/2")
    assert [team["org"] for team in borough.documents("teams")] == [3]
    assert {ticket["org"]: ticket.get("team") for ticket in borough.documents("tickets")} == {1: None, 2: None, 3: "a"}
