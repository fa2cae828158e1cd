"""Compares generated writes by filter with PostgreSQL's, while nodes are killed and shards split and merge.

Every update adds to a counter, so a document that changes twice shows. Most also move documents within an index.
Steps are repeated, and others overwrite some matches after they were found. After each write, both systems must have
changed as many documents, and have the same ones.
"""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from random import Random

import data
import meaning
from check import PAGE_SIZE_MAX, PAGES_MAX, Reader, expect_in
from exact import loads, number
from faults import Faults, three_nodes
from generate import Generator
from ids import with_ids
from model import Collection, Comparison, Document, Field, Index, Key, Query, comparisons, filter_text, steps
from psql import Sql, postgres
from times import with_times
from trial import Coverage, Json, WriteMany, check_replicas, expect, kind_of, parser_of

SHARDS = 2
# The documents of a generated collection.
SIZE = 100
# More documents than one step changes.
MANY = 1100
BALANCE, SERIAL, BRANCH = Field("balance", "number"), Field("serial", "number"), Field("branch")
# An overwritten document keeps these.
OWN = ("id", "serial")
COVERED = [
    *["kill", "split", "merge", "update", "delete", "scan", "index", "partition", "several steps", "repeated step"],
    *["set", "append", "add", "moved in its index", "unique value", "no longer matches", "still matches"],
    *[f"{when} a {fault}" for when in ("during", "paused across") for fault in ("kill", "split", "merge")],
]


def ledger(random: Random, name: str, size: int, *indexes: Index, note_bytes: int = 0) -> Collection:
    """Has small numbers, to which any amount can be added."""
    documents: dict[Key, Document] = {
        (f"a{serial}", ""): {
            "balance": number(str(random.randrange(100))),
            "serial": number(str(serial)),
            "branch": random.choice("abcdefgh"),
            "note": "x" * note_bytes,
        }
        for serial in range(size)
    }
    return Collection(name, False, [Index((BALANCE,)), *indexes], documents)


def changed(update: Json) -> str:
    """What an update of top-level fields makes of `document`."""
    members = [(name, meaning.jsonb(value)) for name, value in update.get("set", {}).items()]
    for name, amount in update["add"].items():
        members.append((name, f"coalesce({meaning.typed(meaning.value_at(name), 'number')}, 0) + {amount}"))
    for name, values in update.get("append", {}).items():
        members.append((name, f"coalesce(nullif({meaning.value_at(name)}, 'null'), '[]') || {meaning.jsonb(values)}"))
    return f"document || jsonb_build_object({', '.join(f'{meaning.text(name)}, {value}' for name, value in members)})"


@dataclass
class Started:
    """A write that PostgreSQL has made, and Borough has begun."""

    write: WriteMany
    changed: list[Key]
    covers: list[str]


class Run:
    """One collection in both systems."""

    def __init__(self, faults: Faults, sql: Sql, random: Random, collection: Collection) -> None:
        self.borough, self.coverage, self.sql, self.random = faults.borough, faults.coverage, sql, random
        self.collection, self.generator = collection, Generator(random, collection)

    def create(self) -> None:
        collection = self.collection
        self.borough.require("PUT", f"/admin/v1/collections/{collection.name}", {"sortKey": collection.sorted})
        for path in [self.borough.create_index(collection, index) for index in collection.indexes]:
            self.borough.wait(path, "ready")
        self.put(collection.documents)

    def put(self, documents: dict[Key, Document]) -> None:
        self.borough.write(self.collection, documents, escape=False)
        written = replace(self.collection, documents=documents)
        keys = [", ".join(map(meaning.text, (written.name, *key))) for key in documents]
        rows = ", ".join(f"({at}, {meaning.jsonb(written.shown(key))})" for at, key in zip(keys, documents, strict=True))
        self.sql(f"""INSERT INTO documents VALUES {rows}
            ON CONFLICT (collection, id, sort) DO UPDATE SET document = excluded.document; SELECT 1""")

    def keys(self, statement: str) -> list[Key]:
        rows = loads(self.sql(f"WITH rows AS ({statement}) SELECT to_jsonb(ARRAY(SELECT ARRAY[id, sort] FROM rows))"))
        return sorted((id_, sort) for id_, sort in rows)

    def query(self) -> Query:
        generator = self.generator
        ways: list[Callable[[], Query]] = [generator.unordered] * 5 + [generator.reported_ids]
        ways.append(lambda: generator.alternatives(self.random.choice(self.collection.indexes)))
        ways += [generator.in_partition] * 2 * self.collection.sorted
        query = replace(self.random.choice(ways)(), order=())
        return query if query.filter or query.scan or query.partition else replace(query, scan=True)

    def update(self, query: Query) -> Json:
        """Prefers a field that the filter tests."""
        random = self.random
        fields = [it for index in self.collection.indexes for it in index.fields if steps(it.path) == [it.path]]
        fields = [field for field in fields if field.path != "id"]
        tested = {term.path for term in comparisons(query.filter)}
        field = random.choice([field for field in fields if field.path in tested] * 10 + fields)
        update: Json = {"add": {"visits": number("1")}}
        if field == SERIAL:
            update["add"][field.path] = number(str(MANY))
        elif field == BALANCE:
            update["add"][field.path] = number(random.choice(["-30", "1", "7.5", "40"]))
        elif field.array:
            update["append"] = {field.path: [random.choice(data.VALUES[field.type])]}
        else:
            update["set"] = {field.path: data.indexable(random, field)}
        return update

    def overwrite(self, keys: list[Key]) -> None:
        """Gives each the fields of another document."""
        originals, documents = self.collection.documents, {}
        for key in keys:
            other = originals[self.random.choice(self.generator.keys)]
            documents[key] = {name: value for name, value in other.items() if name not in OWN}
            documents[key] |= {name: value for name, value in originals[key].items() if name in OWN}
        self.put(documents)

    def start(self, query: Query, update: Json | None) -> Started | None:
        """None if no index serves the filter."""
        query = with_ids(with_times(query, self.collection), self.collection)
        members = {"filter": query.filter and filter_text(query.filter), "scan": query.scan, "update": update}
        members |= {"start": query.start, "end": query.end}
        body: Json = {name: value for name, value in members.items() if value} | {"strict": False}
        write = WriteMany(self.borough, "/".join(filter(None, ["/v1", query.collection, query.partition])), body)
        if write.problem and query.refusable and kind_of(write.problem) == "no-index":
            return None
        expect(write.problem, None, write)
        matches = meaning.matches(query)
        found = self.keys(f"SELECT id, sort FROM {matches}")
        # A deletion reads an index page by page, so it may miss a document that others move.
        most = self.random.choice([0, 0, 5]) if update or query.scan else 0
        overwritten = self.random.sample(found, min(len(found), most))
        if overwritten:
            self.overwrite(overwritten)
        action = f"UPDATE documents SET document = {changed(update)}" if update else "DELETE FROM documents"
        keys = self.keys(f"{action} WHERE ctid IN (SELECT ctid FROM {matches}) RETURNING id, sort")
        fields = {name for members in (update or {}).values() for name in members}
        has = {
            "update" if update else "delete": True,
            "partition" if query.partition else "scan" if query.scan else "index": True,
            "moved in its index": not query.scan and any(term.path in fields for term in comparisons(query.filter)),
            "unique value": SERIAL.path in fields,
            "no longer matches": set(overwritten) - set(keys),
            "still matches": set(overwritten) & set(keys),
        }
        return Started(write, keys, [*(update or {}), *(name for name, present in has.items() if present)])

    def finish(self, started: Started) -> None:
        write = started.write
        count = write.finish()
        expect((write.problem, count), (None, len(started.changed)), write)
        if count and self.random.random() < 0.3:
            write.repeat()
            self.coverage.add("repeated step")
        self.compare(f"after {write}")
        if count:
            self.coverage.add(*started.covers, *["several steps"] * (sum(n > 0 for _, n in write.sent) > 1))
            # Otherwise the documents would run out, or become alike.
            if "update" not in write.body or ("set" in write.body["update"] and count > SIZE // 4):
                self.put({key: self.collection.documents[key] for key in started.changed})

    def compare(self, when: str) -> None:
        expected = expect_in(self.collection, Query(self.collection.name, "query", None, scan=True), self.sql)
        reader = Reader(self.borough, expected.query, PAGE_SIZE_MAX)
        reader.read(PAGES_MAX)
        expect(reader.error and reader.error.text, None, f"the scan {when}")
        expect(expected.fault(reader.result), None, when)

    def write(self) -> None:
        query = self.query()
        if started := self.start(query, self.update(query) if self.random.random() < 0.75 else None):
            self.finish(started)

    def raise_balances(self) -> Started:
        """Moves all of a ledger ahead in the index that finds it."""
        query = Query(self.collection.name, "query", Comparison(BALANCE.path, ">=", (number("0"),)))
        started = self.start(query, {"add": {"visits": number("1"), BALANCE.path: number("3")}})
        assert started is not None
        return started


def under_fault(name: str, fault: Callable[[], None], paused: Run, writers: list[Callable[[], None]]) -> None:
    """One write waits out the fault between its steps, and the others go on."""
    started, done = paused.raise_balances(), threading.Event()
    started.write.step()
    paused.coverage.add(*[f"paused across a {name}"] * bool(started.write.steps))

    def keep_writing(write: Callable[[], None]) -> None:
        while not done.is_set():
            write()
            paused.coverage.add(f"during a {name}")

    with ThreadPoolExecutor(len(writers)) as pool:
        running = [pool.submit(keep_writing, write) for write in writers]
        try:
            fault()
        finally:
            done.set()
    for writer in running:
        writer.result()
    started.write.repeat()
    paused.finish(started)


def compare(faults: Faults, sql: Sql, seed: int, writes: int) -> None:
    random = Random(seed)
    collections = [data.generated(random, name) for name in random.choice([("things", "entries"), ("events", "items")])]
    collections = [replace(it, documents=dict(islice(it.documents.items(), SIZE))) for it in collections]
    collections.append(ledger(random, "accounts", SIZE, Index((BRANCH, BALANCE)), Index((SERIAL,), unique=True)))
    ledgers = [ledger(random, "busy", 500), ledger(random, "paused", MANY), ledger(random, "large", 32, note_bytes=200_000)]
    runs = [Run(faults, sql, Random(f"{seed} {it.name}"), it) for it in collections + ledgers]
    *generated, busy, paused, large = runs

    def prepare(run: Run) -> None:
        run.create()
        for _ in range(writes if run in generated else 0):
            run.write()

    # The faults come last, because the seed does not decide how many writes they take.
    with ThreadPoolExecutor(len(runs)) as pool:
        list(pool.map(prepare, runs))
    kill = partial(faults.kill_leader, random)
    writers = [*(run.write for run in generated), lambda: busy.finish(busy.raise_balances())]
    under_fault("kill", kill, paused, writers)
    # What one log entry was to change then lies in two shards, and is too much for an entry of either.
    started = large.raise_balances()
    under_fault("split", partial(faults.reshard, "split", SHARDS + 1, random.choice([None, kill])), paused, writers)
    large.finish(started)
    under_fault("merge", partial(faults.reshard, "merge", SHARDS, random.choice([None, kill])), paused, writers)


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--writes", type=int, default=20, help="to a collection before the faults; default: %(default)s")
    options = parser.parse_args()
    print(f"--seed {options.seed} --writes {options.writes} --engine {options.engine}", flush=True)
    coverage = Coverage(COVERED)
    with postgres() as sql, three_nodes(options.borough, options.engine, SHARDS, coverage) as faults:
        sql(f"{meaning.SCHEMA}; ALTER TABLE documents ADD PRIMARY KEY (collection, id, sort); SELECT 1")
        compare(faults, sql, options.seed, options.writes)
        for flags in [], ["--indexes"]:
            check_replicas(options.borough, faults.borough, *flags)
    coverage.finish()


if __name__ == "__main__":
    main()
