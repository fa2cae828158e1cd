"""Generated schemas go through plan, cutover and back. `SEED` repeats the slow cases."""

import os
import random
import re
import tomllib

import pytest

from migration import Migration
from schemas import Schema, identifier
from servers import Borough, Database, wait_until
from sinks import backlog

FIRST_SEED = int(os.environ.get("SEED", random.randrange(2**32)))
SLOW = [pytest.param(FIRST_SEED + number, 12, marks=pytest.mark.slow) for number in range(10)]


def values(database: Database, schema: Schema) -> dict[tuple[str, str], object]:
    """The text of each column, in the order of the rows."""
    found = {}
    with database.connect() as session:
        for table, columns in schema.tables.items():
            texts = ", ".join(f"ROW(t.{identifier(name)})::text" for name in [*columns, "serial"])
            rows = session.execute(f"SELECT {texts} FROM {table} t ORDER BY t.serial".encode()).fetchall()
            found |= {(table, name): [row[n] for row in rows] for n, name in enumerate([*columns, "serial"])}
    return found


def drop_named_columns(migration: Migration, schema: Schema) -> None:
    """The plan must name every column that would change, and none of a type that cannot."""
    plan = migration.plan(";".join(schema.statements))
    assert not re.findall("(?:Will fail|Left out).*", plan)
    for table, column in re.findall(r"Warning: (.*), column (.*): its value does not survive", plan):
        assert schema.tables[table].pop(column).is_ambiguous, (table, column)
        migration.database.sql(f"ALTER TABLE {table} DROP {identifier(column)}")


@pytest.mark.generated
@pytest.mark.parametrize(("seed", "tables"), [(1, 3), pytest.param(1, None, marks=pytest.mark.slow), *SLOW])
def test_a_generated_schema_comes_back_unchanged(
    migration: Migration, database: Database, borough: Borough, seed: int, tables: int | None
) -> None:
    schema = Schema(seed, tables)
    drop_named_columns(migration, schema)
    migration.plan()
    before = values(database, schema)
    migration.follow()
    # These reach the collections through the slot, which spells their keys itself.
    database.sql("".join(f"UPDATE {table} SET seen = now();" for table in schema.tables))
    sinks = borough.directory / "sinks.toml"
    sinks.write_text(migration.run("cutover", "--no-verify").stdout)

    # The sink must insert half of the rows, and update the others.
    deletes = "".join(f"DELETE FROM {table} WHERE serial % 2 = 0;" for table in schema.tables)
    database.sql(f"SET borough.sink = on; {deletes}")
    collections = tomllib.loads(migration.file.read_text())["collections"]
    for name in collections:
        items = borough.api("GET", f"/v1/{name}?keys=true")["items"]
        assert all(item["document"]["seen"] for item in items), name
        # PostgreSQL spells this time differently, so going back must compare the values.
        keys = [{part: item[part] for part in ["id", "sort"] if item.get(part)} for item in items]
        writes = [{"patch": key | {"merge": {"seen": "2026-02-01T00:00:00Z"}}} for key in keys]
        written = borough.api("POST", f"/v1/{name}:batchWrite", {"writes": writes})["items"]
        assert all(item["status"] == 200 for item in written), written
    borough.api("POST", "/v1/shop-sequences/public.numbers:add", {"add": {"value": 1}})
    sink = borough.start("sink", "run", "--config", sinks)

    def is_drained() -> bool:
        assert "the event is kept" not in sink.output()
        return not any(backlog(borough, f"shop.{name}") for name in collections)

    wait_until(is_drained, sink.output)
    migration.run("abort", "--go-back")
    after = values(database, schema)
    assert {column: texts for column, texts in after.items() if texts != before[column]} == {}
    assert database.value("SELECT nextval('numbers')") == 43
