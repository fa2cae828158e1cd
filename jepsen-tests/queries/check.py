"""Compares the results of generated queries with those of PostgreSQL, while shards split and merge between pages.

Afterwards, it repeats each query without an index, and with each fitting index alone.
"""

import argparse
import functools
import json
import re
import sys
import tempfile
import threading
import time
import urllib.parse
from collections import Counter
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import count, cycle
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import data
import meaning
import variants
from cluster import Response, call, dev
from exact import dumps, loads
from expected import Expected, Groups, Result, expect
from generate import Generator
from ids import with_ids
from model import Collection, Document, Index, Junction, Key, Query, Time, comparisons, filter_text, order_text, steps
from psql import Sql, postgres
from times import with_times

WAIT_SECONDS = 180
BATCH_SIZE = 100
PAGE_SIZE_MAX = 1000
PAGES_MAX = 1000
# Shard 0 becomes 1 and 2, then 1 becomes 3 and 4, which merge into 5, and so on.
RESHARDING = ["0:split", "1:split", "3:merge", "2:split"]
# For each kind of query, so that one bug does not hide the others.
FAULTS_SHOWN = 3
RESULT_CHARACTERS = 1500
# A query that was generated to fit an index must succeed. Any other query may be refused, but its result must
# not be wrong. No documents change while the queries run, because the chaos workload `indexed` covers that.
# A run proves too little unless each of these had matches, and was answered more often than refused.
COVERED = [
    *["query", "get", "count", "IN", "OR", "NOT", "order", "partition", "fields", "skip", "total", "scan"],
    *["LIKE", "ILIKE", "ILIKE beyond ASCII", "escape", "prefix", "IS", "TIMESTAMP", "position", "[]", "quoted member"],
    *["by id", "OR across indexes", "sorted scan", "sorted range", "descending", "sorted with skip"],
    *["time index", "dotted index", "partial index", "implied condition"],
    *["implied time", "sorted by time", "first and last time", "dotted I"],
    *["aggregate", "group", "distinct", "select count", "select sum", "select avg", "select min", "select max"],
    *["group by elements", "measure elements", "measure the grouped element", "ordered groups", "limited groups"],
    *["paged across a split", "paged across a merge", "sorted across a split", "aggregate during a split"],
    *["paged by id", "ordered partition", "one partition", "key range", "without an index", "with one index"],
    *["reported id", "right spelling shown", "number as text refused", "order alone", "corruptions noticed"],
]


class Borough:
    def __init__(self, url: str) -> None:
        self.url = url
        self.index_numbers = count()

    def send(self, method: str, path: str, body: object = None, escape: bool = False, key: str = "") -> Response:
        """Repeats the request while the cluster is too busy, so it must be idempotent or have an idempotency key."""
        content = None if body is None else dumps(body, escape).encode()
        headers = {"Borough-Timeout-Ms": "20000"} | ({"Idempotency-Key": key} if key else {})
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            response = call(self.url + path, method, content, headers)
            if response.status not in (503, 504) or time.monotonic() > deadline:
                return response
            time.sleep(0.1)

    def require(self, method: str, path: str, body: object = None, escape: bool = False) -> Any:
        response = self.send(method, path, body, escape)
        if response.status >= 300:
            raise RuntimeError(f"{method} {path}: {response.text}")
        return response.json()

    def wait(self, path: str, state: str) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while (found := self.require("GET", path))["state"] != state:
            if time.monotonic() > deadline or found["state"] == "failed":
                raise RuntimeError(f"{path} is not {state}: {found}")
            time.sleep(0.1)

    def write(self, collection: Collection, documents: dict[Key, Document], escape: bool) -> None:
        writes = [
            {"put": {"id": id_, "document": document} | ({"sort": sort} if collection.sorted else {})}
            for (id_, sort), document in documents.items()
        ]
        for start in range(0, len(writes), BATCH_SIZE):
            body = {"writes": writes[start : start + BATCH_SIZE]}
            items = self.require("POST", f"/v1/{collection.name}:batchWrite", body, escape)["items"]
            if failed := [item for item in items if item["status"] >= 300]:
                raise RuntimeError(f"writing to {collection.name}: {failed[0]}")

    def create_index(self, collection: Collection, index: Index) -> str:
        path = f"/admin/v1/collections/{collection.name}/indexes/i{next(self.index_numbers)}"
        fields = [
            {"field": f.path, "type": f.type, "array": f.array, "descending": f.descending, "ignoreCase": f.ignore_case}
            for f in index.fields
        ]
        scope = "partition" if index.partition else "global" if index.is_global else "collection"
        where = {"where": filter_text(Junction("AND", index.where))} if index.where else {}
        self.require("PUT", path, {"fields": fields, "unique": index.unique, "scope": scope, **where})
        return path

    def delete(self, path: str) -> None:
        response = self.send("DELETE", path)
        if response.status not in (204, 404):
            raise RuntimeError(f"DELETE {path}: {response.text}")

    def set_indexes(self, collection: Collection, kept: int) -> None:
        """Keeps the `kept` oldest indexes, which the collection starts with, and replaces the others."""
        path = f"/admin/v1/collections/{collection.name}/indexes"
        old = [f"{path}/{index['name']}" for index in self.require("GET", path)["items"][kept:]]
        with ThreadPoolExecutor(max(len(old), 1)) as pool:
            deletions = [pool.submit(self.delete, index) for index in old]
            # Beside many old indexes, the limits may leave no room.
            futures.wait(deletions if len(old) > 1 else [])
            for created in [self.create_index(collection, index) for index in collection.indexes[kept:]]:
                self.wait(created, "ready")
        for deletion in deletions:
            deletion.result()


def load(borough: Borough, sql: Sql, random: Random) -> list[Collection]:
    """Gives both systems the same documents. Index rows come from first writes, overwrites and index builds."""
    generated = [data.generated(random, name) for name in data.GENERATED]
    collections = [*generated, *data.samples()]
    indexes, rows = [], []
    for collection in collections:
        borough.require("PUT", f"/admin/v1/collections/{collection.name}", {"sortKey": collection.sorted})
        early = [index for index in collection.indexes if random.random() < 0.6]
        indexes += [borough.create_index(collection, index) for index in early]
        if collection in generated:
            replaced = random.sample(list(collection.documents), BATCH_SIZE)
            *_, make = data.GENERATED[collection.name]
            borough.write(collection, {key: make(random) for key in replaced}, escape=False)
        borough.write(collection, collection.documents, escape=random.random() < 0.5)
        indexes += [borough.create_index(collection, index) for index in collection.indexes if index not in early]
        for key in collection.documents:
            names = ", ".join(map(meaning.text, (collection.name, *key)))
            rows.append(f"({names}, {meaning.jsonb(collection.shown(key))})")
    sql(f"{meaning.SCHEMA}; INSERT INTO documents VALUES {', '.join(rows)}; SELECT 1")
    for path in indexes:
        borough.wait(path, "ready")
    return collections


def is_mistake(response: Response) -> bool:
    """Whether it refuses a filter that compares a field with another type than it has."""
    return response.status == 400 and "pass strict: false" in response.text


class Reader:
    """Reads a query's result from Borough, one page at a time."""

    def __init__(self, borough: Borough, query: Query, page_size: int) -> None:
        self.borough, self.query, self.page_size = borough, query, page_size
        self.result = Result()
        self.token: str | None = None
        self.pages = 0
        self.error: Response | None = None
        # Borough has taken the filter for a mistake, so the query is repeated with `strict` turned off.
        self.is_lenient = False
        # What happened to the shards while it read, or which indexes it had.
        self.events: list[str] = []

    def request(self) -> tuple[str, str, object]:
        query = self.query
        path = f"/v1/{query.collection}" + ("" if query.partition is None else f"/{query.partition}")
        members: dict[str, object] = {
            "filter": query.filter and filter_text(query.filter),
            "orderBy": order_text(query.order or query.group_order),
            "limit": query.limit,
            "start": query.start,
            "end": query.end,
            "pageSize": query.route in ("query", "get") and self.page_size,
            "pageToken": self.token,
            "fields": list(query.fields),
            "skip": self.token is None and query.skip,
            "totalSize": query.total,
            "scan": query.scan,
            "strict": bool(query.misspelling),
            "groupBy": [field.path for field in query.group],
            "select": {f"v{n}": {m.function: m.field.path if m.field else True} for n, m in enumerate(query.select)},
        }
        members = {name: value for name, value in members.items() if value}
        if self.is_lenient:
            members["strict"] = False
        if query.misspelling:
            members = json.loads(json.dumps(members).replace(*query.misspelling))
        if query.route in ("query", "aggregate"):
            return "POST", f"{path}:{query.route}", members
        if query.route == "count":
            return "GET", f"{path}:count?{urllib.parse.urlencode(members)}", None
        return "GET", f"{path}?keys=true&{urllib.parse.urlencode(members)}", None

    def has_more(self) -> bool:
        return self.error is None and (self.pages == 0 or self.token is not None)

    def read(self, pages: int) -> None:
        for _ in range(pages):
            if not self.has_more():
                return
            response = self.borough.send(*self.request())
            if self.pages == 0 and is_mistake(response) and not self.query.misspelling:
                self.is_lenient = self.query.route in ("query", "aggregate")
                response = self.borough.send(*self.request())
            if response.status != 200:
                self.error = response
                return
            page = loads(response.text)
            self.pages += 1
            self.token = page.get("nextPageToken")
            self.result.totals += [int(page[name].value) for name in ("count", "totalSize") if name in page]
            if self.query.route == "aggregate":
                self.result.groups += page["items"]
            else:
                self.result.items += [((i["id"], i.get("sort", "")), i["document"]) for i in page.get("items", [])]


def kinds(query: Query) -> set[str]:
    """The names in `COVERED` that the query has."""
    text, terms = filter_text(query.filter) if query.filter else "", comparisons(query.filter)
    paths = [term.path for term in terms] + [field.path for field in query.order + query.group]
    path_steps = [step for path in paths for step in steps(path)]
    patterns = [(term.operator, str(term.values[0])) for term in terms if term.operator.endswith("LIKE")]
    has = {
        **{word: f"{word} " in text for word in ("OR", "NOT")},
        **{name: getattr(query, name) for name in ("order", "partition", "fields", "skip", "total", "scan", "group")},
        "ILIKE beyond ASCII": any(operator == "ILIKE" and not pattern.isascii() for operator, pattern in patterns),
        "escape": any("\\" in pattern for _, pattern in patterns),
        "TIMESTAMP": any(isinstance(value, Time) for term in terms for value in term.values),
        "implied time": any(isinstance(value, Time) and value.is_implied for term in terms for value in term.values),
        "position": any(isinstance(step, int) for step in path_steps),
        "[]": ... in path_steps,
        "quoted member": any(isinstance(step, str) and "." in step for step in path_steps),
        "descending": is_sorted(query) and any(field.descending for field in query.order),
        "sorted with skip": is_sorted(query) and query.skip,
        "order alone": query.order and not (query.filter or query.scan or query.partition),
        "distinct": query.group and not query.select,
    }
    found = {query.route, *query.aims, *(t.operator for t in terms), *(f"select {m.function}" for m in query.select)}
    return (found | {name for name, present in has.items() if present}).intersection(COVERED)


def is_sorted(query: Query) -> bool:
    """Whether its order was chosen without regard to the indexes."""
    return any(aim.startswith("sorted") for aim in query.aims)


class Report:
    def __init__(self) -> None:
        self.seen: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        self.faults: dict[str, list[str]] = {}

    def judge(self, reader: Reader, expected: Expected) -> str | None:
        """Returns what is wrong with a finished reader's result, and counts what the query has covered."""
        query, error = reader.query, reader.error
        if error is not None:
            # In a URL, a likely mistake is a bad parameter.
            refusals = ["no-index", "bad-parameter"] if query.route in ("get", "count") else ["no-index"]
            kind = error.json()["type"].rpartition(":")[2]
            # The advice fits the first document that has the array, whose elements may be arrays too.
            advice = re.sub(r"\](\[\])+", "]", error.json().get("detail", ""))
            if query.misspelling and kind == "bad-parameter" and f" {query.misspelling[0]}" in advice:
                self.seen["right spelling shown"] += 1
                return None
            if kind == "bad-parameter" and isinstance(expected, Groups) and expected.is_refused_by(advice):
                self.seen["number as text refused"] += 1
                return None
            # A URL cannot turn `strict` off.
            is_empty_mistake = is_mistake(error) and query.route in ("get", "count") and not expected.ranks
            if (query.refusable or is_empty_mistake) and reader.pages == 0 and kind in refusals:
                self.seen["refused"] += 1
                self.refused.update(kinds(query) if expected.ranks else ())
                return None
            return f"page {reader.pages + 1} got {error.text.strip()}"
        if reader.has_more():
            return f"more than {PAGES_MAX} pages"
        if fault := expected.fault(reader.result):
            return fault
        for name, wrong in expected.corruptions(reader.result):
            if expected.fault(wrong) is None:
                return f"the comparison did not notice a corrupted result ({name})"
            self.seen["corruptions noticed"] += 1
        self.seen["equal"] += 1
        if expected.ranks:
            self.seen.update([*kinds(query), *reader.events])
        return None

    def add(self, reader: Reader, expected: Expected, when: str) -> None:
        if fault := self.judge(reader, expected):
            query, result = reader.query, reader.result
            method, path, body = Reader(reader.borough, query, reader.page_size).request()
            found = result.groups or [{"id": k[0], "sort": k[1], "document": d} for k, d in result.items]
            self.faults.setdefault(" ".join([query.route, *query.aims[-1:]]), []).append(
                f"{method} {urllib.parse.unquote_plus(path)} {dumps(body)}\n  {when}: {fault}\n"
                f"  Borough ({len(found)}): {dumps(found)[:RESULT_CHARACTERS]}\n"
                f"  PostgreSQL ({len(expected.rows)}): {dumps(expected.rows)[:RESULT_CHARACTERS]}"
            )

    def finish(self, arguments: str) -> bool:
        """Prints the faults with the shortest requests, and returns whether the run passed."""
        print(*(f"{name}: {times}" for name, times in sorted(self.seen.items())), sep=", ")
        for kind, faults in self.faults.items():
            shortest = sorted(set(faults), key=lambda fault: (fault.index("\n"), fault))[:FAULTS_SHOWN]
            print(f"\n{len(faults)} faults in: {kind}", *shortest, sep="\n")
        gaps = [name for name in COVERED if self.seen[name] <= self.refused[name]]
        for name in gaps:
            print(f"not covered: {name} had {self.seen[name]} results with matches and {self.refused[name]} refusals")
        print(f"{sum(map(len, self.faults.values())) + len(gaps)} faults with {arguments}")
        return not self.faults and not gaps


def repeat(cases: list[tuple[Reader, Expected]], done: threading.Event) -> list[tuple[Reader, Expected]]:
    """Sends the queries again in turn until `done`, because a request without pages must meet a split as it runs."""
    repeated = []
    for first, expected in cycle(cases):
        reader = Reader(first.borough, first.query, first.page_size)
        reader.read(1)
        repeated.append((reader, expected))
        if done.wait(0.05):
            break
    return repeated


class Varied(NamedTuple):
    reader: Reader
    expected: Expected
    when: str


def expect_in(collection: Collection, query: Query, sql: Sql) -> Expected:
    return expect(with_ids(with_times(query, collection), collection), sql)


def vary_indexes(borough: Borough, sql: Sql, collection: Collection, queries: list[Query]) -> list[Varied]:
    """Takes away all indexes that serve queries, and then gives the collection one of them at a time."""
    declared, results = variants.declarations(collection), []
    for index in [None, *collection.indexes]:
        sent = [variants.with_index(query, index) if index else variants.without_index(query) for query in queries]
        if not any(sent):
            continue
        changed = replace(collection, indexes=[*declared, index] if index else declared)
        borough.set_indexes(changed, kept=len(declared) if index else 0)
        for query in filter(None, sent):
            expected = expect_in(changed, query, sql)
            reader = Reader(borough, expected.query, min(len(expected.ranks) // 2 + 50, PAGE_SIZE_MAX))
            reader.events.append("with one index" if index else "without an index")
            reader.read(PAGES_MAX)
            # Mentioning an index's field is not enough to fit it.
            if not (query.refusable and reader.pages == 0 and reader.error and reader.error.status == 400):
                results.append(Varied(reader, expected, f"with only {index}" if index else "without an index"))
    return results


def compare(borough: Borough, sql: Sql, random: Random, queries: int, report: Report) -> None:
    """Each round starts its queries, reads a page of each during a split or merge, and finishes them after it."""
    generators = [Generator(random, collection) for collection in load(borough, sql, random)]
    asked: dict[str, list[Query]] = {generator.collection.name: [] for generator in generators}
    # A query with other indexes mostly has the same SQL.
    sql = functools.cache(sql)
    # The generated collections have the hard cases.
    weights = [10 if generator.collection.name in data.GENERATED else 1 for generator in generators]
    for step in RESHARDING:
        change = step.partition(":")[2]
        cases = []
        for generator in random.choices(generators, weights, k=queries // len(RESHARDING)):
            query = generator.query()
            asked[query.collection].append(query)
            expected = expect_in(generator.collection, query, sql)
            page_size = min(len(expected.ranks) // random.choice([1, 2, 3, 6]) + random.randrange(2), PAGE_SIZE_MAX)
            reader = Reader(borough, expected.query, max(page_size, 1))
            cases.append((reader, expected))
            reader.read(random.randint(1, 2))
        done = threading.Event()
        with ThreadPoolExecutor() as pool:
            operation = borough.require("POST", f"/admin/v1/shards/{step}" + "?force=true" * (change == "split"))
            aggregates = [case for case in cases if case[0].query.route == "aggregate" and case[1].ranks]
            repeated = pool.submit(repeat, aggregates, done)
            try:
                for reader, _ in cases[::2]:
                    reader.read(1)
                borough.wait(f"/admin/v1/operations/{operation['id']}", "done")
            finally:
                done.set()
        for reader, expected in repeated.result():
            reader.events.append(f"aggregate during a {change}")
            report.add(reader, expected, f"during {step}")
        for reader, expected in cases:
            if reader.has_more():
                reader.events += [f"paged across a {change}"] + [f"sorted across a {change}"] * is_sorted(reader.query)
            reader.read(PAGES_MAX)
            report.add(reader, expected, f"at {step}")
    # Each collection mostly waits for its builds.
    with ThreadPoolExecutor(len(generators)) as pool:
        runs = [pool.submit(vary_indexes, borough, sql, g.collection, asked[g.collection.name]) for g in generators]
    for run in runs:
        for varied in run.result():
            report.add(*varied)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=Path, help="the binary under test")
    parser.add_argument("--seed", type=int, default=Random().randrange(10**6), help="default: a random one")
    parser.add_argument("--queries", type=int, default=1000, help="default: %(default)s")
    parser.add_argument("--engine", choices=["sled", "fjall"], default="sled")
    arguments = parser.parse_args()
    repeatable = f"--seed {arguments.seed} --queries {arguments.queries} --engine {arguments.engine}"
    print(repeatable, flush=True)
    report = Report()
    options = ["--nodes", "1", "--shards", "1"]
    with (
        postgres() as sql,
        tempfile.TemporaryDirectory() as temporary,
        dev(arguments.borough.resolve(), Path(temporary, "data"), arguments.engine, options) as url,
    ):
        try:
            compare(Borough(url), sql, Random(arguments.seed), arguments.queries, report)
        finally:
            passed = report.finish(repeatable)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
