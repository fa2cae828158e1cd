"""PostgreSQL: a table of jsonb for each collection, with prepared statements, called through psycopg, pg and psql."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg
from psycopg.types.json import Jsonb

import postgres
from features.data import ITEMS, NUMBERS, TEXT_FIELDS, Index, Json
from features.system import Commands, Driver, Local, System, Table, lines
from processes import Servers
from program import POSTGRES_DRIVERS

# Parallel workers and compilation save time at the cost of CPU. The calls that leave many dead rows vacuum them.
SETTINGS = (
    "shared_buffers = 1GB",
    "work_mem = 64MB",
    "maintenance_work_mem = 256MB",
    "max_wal_size = 16GB",
    "checkpoint_timeout = 1d",
    "random_page_cost = 1.1",
    "max_parallel_workers_per_gather = 0",
    "max_parallel_maintenance_workers = 0",
    "jit = off",
    "autovacuum = off",
)
VECTOR = " || ".join(
    f"setweight(to_tsvector('simple', doc ->> '{field}'), '{weight}')"
    for field, weight in zip(TEXT_FIELDS, "AB", strict=True)
)
PAGE = 100

# Its text and its parameters. Each row that it returns is one JSON value.
Statement = tuple[str, list[Any]]


def column(field: str) -> str:
    *parents, last = field.removeprefix(ITEMS).split(".")
    path = " -> ".join(["item" if field.startswith(ITEMS) else "t.doc", *(f"'{parent}'" for parent in parents)])
    return f"(({path} -> '{last}')::numeric)" if field in NUMBERS else f"({path} ->> '{last}')"


def pairs(values: dict[str, str]) -> str:
    return "jsonb_build_object({})".format(", ".join(f"'{name}', {value}" for name, value in values.items()))


def picked(document: str, fields: list[str]) -> str:
    return pairs({field: f"{document} -> '{field}'" for field in fields})


def vector(table: Table) -> str:
    """A table that starts with a word index stores its words, which makes ranking much faster."""
    return "words" if any(index.kind == "words" for index in table.collection.indexes) else f"({VECTOR})"


def create_index(table: Table, index: Index, option: str = "") -> str:
    keys = {
        "words": f"USING gin ({vector(table)})",
        "array": f"USING gin ((doc -> '{index.fields[0]}') jsonb_path_ops)",
    }
    plain = f"({', '.join(map(column, index.fields))})".replace("t.doc", "doc")
    return f"CREATE {'UNIQUE ' * (index.kind == 'unique')}INDEX {option} ON {table.name} {keys.get(index.kind, plain)}"


def copy(table: Table, file: Path) -> str:
    """A command of psql. No document has a backslash or a tab."""
    return f"\\copy {table.name} (doc) FROM '{file}'"


class Sql:
    """Translates one call."""

    def __init__(self, table: Table, call: Json) -> None:
        self.table, self.call, self.search = table, call, ""
        self.parameters: list[Any] = []

    def bind(self, value: Any) -> str:
        self.parameters.append(value)
        kind = "text" if isinstance(value, str) else "jsonb" if isinstance(value, dict | list) else "numeric"
        return f"${len(self.parameters)}::{kind}"

    def test(self, field: str, operator: str, value: Any) -> str:
        match operator:
            case "in":
                return f"{column(field)} IN ({', '.join(map(self.bind, value))})"
            case "contains":
                return f"t.doc -> '{field}' @> {self.bind([value])}"
            case "words":
                self.search = f"to_tsquery('simple', {self.bind(' & '.join(value.split()) + ':*')})"
                return f"{vector(self.table)} @@ {self.search}"
        return f"{column(field)} {operator} {self.bind(value)}"

    def where(self) -> str:
        tests = [self.test(*test) for test in self.call.get("where", [])]
        if keys := self.call.get("ids") or ([self.call["id"]] if "id" in self.call else []):
            tests.append(f"t.id IN ({', '.join(map(self.bind, keys))})")
        return f"WHERE {' AND '.join(tests)}" if tests else ""

    def order(self, key: str, *ties: str) -> str:
        """The last clauses of a query."""
        keys = [key + " DESC" * self.call.get("descending", False), *ties]
        text = f"ORDER BY {', '.join(keys)}" if key else ""
        return f"{text} LIMIT {self.call.get('limit', 'ALL')} OFFSET {self.call.get('skip', 0)}"

    def query(self) -> str:
        call, where, field = self.call, self.where(), self.call.get("order_by")
        value = picked("t.doc", call["fields"]) if "fields" in call else "t.doc"
        if "expand" in call:
            depot = f"(SELECT {picked('d.doc', call['expand']['depot'])} FROM {self.table.depots} d WHERE d.id = {column('depot')})"
            value = f"jsonb_build_array({value}, {pairs({'depot': depot})})"
        key = f"ts_rank({vector(self.table)}, {self.search})" if field == "MATCH" else column(field) if field else ""
        return f"SELECT {value} FROM {self.table.name} t {where} {self.order(key)}"

    def aggregate(self) -> str:
        groups = {field: column(field) for field in self.call.get("group_by", [])}
        values = {
            name: f"{function}({'*' if field is True else column(field)})"
            for name, value in self.call["select"].items()
            for function, field in value.items()
        }
        items = ", jsonb_array_elements(t.doc -> 'items') item" * any(field.startswith(ITEMS) for field in groups)
        order = self.order(values.get(self.call.get("order_by", ""), ""), *groups.values())
        rest = f"{self.table.name} t{items} {self.where()} GROUP BY {', '.join(groups.values()) or '()'} {order}"
        return f"SELECT {pairs({'group': pairs(groups), 'values': pairs(values)})} FROM {rest}"

    def statements(self) -> list[Statement]:
        call, name = self.call, self.table.name
        upsert = f"INSERT INTO {name} (doc) {{}} ON CONFLICT (id) DO UPDATE SET doc = excluded.doc"
        after = [f"VACUUM {name}"] * (call["op"] in ("update_many", "delete_many", "expire"))
        match call["op"]:
            case "get" | "batch_get" | "list" | "query":
                text = self.query()
                if "page_size" in call and "limit" in call:
                    return self.pages(text, call["limit"], call["page_size"])
            case "watch":
                # The table stands for an outbox.
                return self.pages(f"SELECT doc FROM {name} t ORDER BY {column('seq')}", call["count"], PAGE)
            case "count":
                text = f"SELECT to_jsonb(count(*)) FROM {name} t {self.where()}"
            case "aggregate":
                text = self.aggregate()
            case "put":
                text = upsert.format(f"VALUES ({self.bind(call['document'])})")
            case "batch_write":
                text = upsert.format(
                    f"SELECT jsonb_array_elements({self.bind([put['document'] for put in call['writes']])})"
                )
            case "patch":
                text = f"UPDATE {name} t SET doc = doc || {self.bind(call['merge'])} {self.where()}"
            case "add" | "edit" | "update_many":
                total = pairs({call["field"]: f"{column(call['field'])} + {self.bind(call['amount'])}"})
                text = f"UPDATE {name} t SET doc = doc || {total} {self.where()}"
            case "delete" | "delete_all" | "delete_many":
                text = f"DELETE FROM {name} t {self.where()}"
            case "expire":
                text = f"DELETE FROM {name} t WHERE {column('seq')} < {self.table.collection.count}"
            case "index":
                text = create_index(self.table, call["index"], "CONCURRENTLY")
            case "transact":
                # The writes add the same amount, so one statement makes them all.
                return Sql(
                    self.table, call["writes"][0] | {"ids": [write["id"] for write in call["writes"]]}
                ).statements()
            case "transaction":
                return self.transaction()
            case "work":
                return self.work()
        return [(text, self.parameters), *((statement, []) for statement in after)]

    def pages(self, text: str, count: int, size: int) -> list[Statement]:
        fetches: list[Statement] = [(f"FETCH {size} FROM pages", [])] * -(-count // size)
        return [("BEGIN", []), (f"DECLARE pages CURSOR FOR {text}", self.parameters), *fetches, ("COMMIT", [])]

    def transaction(self) -> list[Statement]:
        """Reads a counter, raises it, and stores its old value in a new document."""
        name, field, (edit, put) = self.table.name, self.call["field"], self.call["writes"]
        read = (f"SELECT doc FROM {name} t {self.where()} FOR UPDATE", self.parameters)
        insert = (
            f"INSERT INTO {name} (doc) SELECT $1::jsonb || {picked('doc', [field])} FROM {name} WHERE id = $2::text"
        )
        writes = [(insert, [put["document"], edit["id"]]), *Sql(self.table, edit).statements()]
        return [("BEGIN", []), read, *writes, ("COMMIT", [])]

    def work(self) -> list[Statement]:
        """Leases ten jobs, and then acknowledges them."""
        name = self.table.name
        free = f"SELECT id FROM {name} t WHERE state = 0 ORDER BY {column('seq')} LIMIT 10 FOR UPDATE SKIP LOCKED"
        lease = f"UPDATE {name} SET state = 1 WHERE id = ANY (ARRAY({free})) RETURNING doc"
        steps: list[Statement] = [(lease, []), (f"UPDATE {name} SET state = 2 WHERE state = 1", [])]
        return steps * -(-int(self.call["count"]) // 10)


class Psycopg(Local):
    lacks = frozenset({"import", "export"})

    def __init__(self, servers: Servers, url: str) -> None:
        self.servers, self.url = servers, url
        self.cursors: dict[int, psycopg.RawCursor[Any]] = {}

    def translate(self, table: Table, call: Json, lane: int) -> Callable[[], Any]:
        if lane not in self.cursors:
            connection = self.servers.enter(psycopg.connect(self.url, autocommit=True, prepare_threshold=0))
            self.cursors[lane] = psycopg.RawCursor(connection)
        cursor, statements = self.cursors[lane], Sql(table, call).statements()

        def run() -> list[Any]:
            rows: list[Any] = []
            for text, parameters in statements:
                cursor.execute(text, [Jsonb(one) if isinstance(one, dict | list) else one for one in parameters])
                if cursor.rownumber is not None:
                    rows += [value for (value,) in cursor.fetchall()]
            return rows

        return run


class Pg(Driver):
    lacks = Psycopg.lacks

    def translate(self, table: Table, call: Json) -> Json:
        return {"statements": Sql(table, call).statements()}


class Psql(Commands):
    def __init__(self, url: str, files: Path) -> None:
        self.command, self.files = [postgres.programs() / "psql", "-XAtq", "-v", "ON_ERROR_STOP=1", url], files

    def translate(self, table: Table, call: Json, lane: int) -> Callable[[], Any]:
        def filled(text: str, parameters: list[Any]) -> str:
            values = [one if isinstance(one, str) else json.dumps(one) for one in parameters]
            return re.sub(r"\$(\d+)", lambda number: f"'{values[int(number[1]) - 1]}'", text)

        if call["op"] == "export":
            return lambda: [len(lines(self.command, f"COPY {table.name} (doc) TO STDOUT"))]
        if call["op"] == "import":
            script = copy(table, call["source"].file(self.files))
        else:
            script = ";\n".join(filled(*statement) for statement in Sql(table, call).statements())
        return lambda: list(map(json.loads, lines(self.command, script)))


class Postgresql(System):
    def __init__(self, servers: Servers, files: Path) -> None:
        super().__init__("PostgreSQL", servers, files)
        server = servers.enter(postgres.Server(*SETTINGS, parent=servers.directory, spawn=servers.spawn))
        url = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
        self.psql = Psql(url, files)
        self.clients = dict.fromkeys(self.INTERFACES, Psycopg(servers, url))
        pg = Pg(servers, [*POSTGRES_DRIVERS["typescript"], url], {})
        self.clients |= {"typescript": pg, "cli": self.psql}

    def fill(self, table: Table) -> None:
        name, collection = table.name, table.collection
        keys = ["id", "sort"] if collection.is_sorted else ["id"]
        columns = ["doc jsonb", *(f"{key} text GENERATED ALWAYS AS (doc ->> '{key}') STORED" for key in keys)]
        indexes = [create_index(table, index) for index in collection.indexes]
        if vector(table) == "words":
            columns.append(f"words tsvector GENERATED ALWAYS AS ({VECTOR}) STORED")
        if collection.is_queue:
            columns.append("state int DEFAULT 0")
            indexes = [f"{indexes[0]} WHERE state = 0", f"CREATE INDEX ON {name} (state) WHERE state = 1"]
        create = f"CREATE TABLE {name} ({', '.join(columns)}, PRIMARY KEY ({', '.join(keys)}))"
        # With the statistics of an empty table, prepared statements would keep scanning it.
        rest = [*indexes, *[f"VACUUM ANALYZE {name}"] * bool(collection.count)]
        lines(self.psql.command, f"{create};\n{copy(table, collection.file(self.files))}\n{';'.join(rest)}")
