"""Compares the results of generated queries with those of PostgreSQL, while shards split and merge between pages."""

import argparse
import sys
import tempfile
import time
import urllib.parse
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any

import data
import meaning
from cluster import Response, call, dev
from exact import dumps, loads
from generate import Generator
from model import Collection, Document, Index, Key, Query, filter_text, order_text
from psql import Sql, postgres

WAIT_SECONDS = 180
BATCH_SIZE = 100
PAGE_SIZE_MAX = 1000
PAGES_MAX = 1000
# Shard 0 becomes 1 and 2, then 1 becomes 3 and 4, which merge into 5, and so on.
RESHARDING = ["0:split", "1:split", "3:merge", "2:split"]
FAULTS_SHOWN = 10
# A run proves too little unless it has each of these.
COVERED = [
    *["query", "get", "count", "IN", "OR", "NOT", "order", "partition", "fields", "skip", "total", "scan"],
    *["paged across a split", "paged across a merge", "corruptions noticed"],
]


class Borough:
    def __init__(self, url: str) -> None:
        self.url = url

    def send(self, method: str, path: str, body: object = None, escape: bool = False) -> Response:
        """Repeats the request while the cluster is too busy. All requests here are idempotent."""
        content = None if body is None else dumps(body, escape).encode()
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            response = call(self.url + path, method, content, {"Borough-Timeout-Ms": "20000"})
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
        path = f"/admin/v1/collections/{collection.name}/indexes/i{collection.indexes.index(index)}"
        fields = [
            {"field": f.path, "type": f.type, "array": f.array, "descending": f.descending, "ignoreCase": f.ignore_case}
            for f in index.fields
        ]
        scope = "partition" if index.partition else "global" if index.is_global else "collection"
        self.require("PUT", path, {"fields": fields, "unique": index.unique, "scope": scope})
        return path


def load(borough: Borough, sql: Sql, random: Random) -> list[Collection]:
    """Gives both systems the same documents. Index rows come from first writes, overwrites and index builds."""
    generated = [data.generated(random, "things", False), data.generated(random, "items", True)]
    collections = [*generated, *data.samples()]
    indexes, rows = [], []
    for collection in collections:
        borough.require("PUT", f"/admin/v1/collections/{collection.name}", {"sortKey": collection.sorted})
        early = [index for index in collection.indexes if random.random() < 0.6]
        indexes += [borough.create_index(collection, index) for index in early]
        if collection in generated:
            replaced = random.sample(list(collection.documents), BATCH_SIZE)
            borough.write(collection, {key: data.document(random) for key in replaced}, escape=False)
        borough.write(collection, collection.documents, escape=random.random() < 0.5)
        indexes += [borough.create_index(collection, index) for index in collection.indexes if index not in early]
        for key in collection.documents:
            names = ", ".join(map(meaning.text, (collection.name, *key)))
            rows.append(f"({names}, {meaning.jsonb(collection.shown(key))})")
    sql(f"{meaning.TABLE}; INSERT INTO documents VALUES {', '.join(rows)}; SELECT 1")
    for path in indexes:
        borough.wait(path, "ready")
    return collections


@dataclass
class Result:
    items: list[tuple[Key, Document]] = field(default_factory=list)
    totals: list[int] = field(default_factory=list)


class Expected:
    """PostgreSQL's result."""

    def __init__(self, query: Query, selected: Any) -> None:
        self.query = query
        self.matches = {(row["id"], row["sort"]): row for row in selected["matches"]}
        self.ranks = selected["ranks"]

    def fault(self, result: Result) -> str | None:
        query, keys = self.query, [key for key, _ in result.items]
        if (query.total or query.route == "count") and set(result.totals) != {len(self.matches)}:
            return f"the total is {result.totals}, not {len(self.matches)}"
        if query.route == "count":
            return None
        if repeated := [key for key, times in Counter(keys).items() if times > 1]:
            return f"{repeated[0]} is repeated"
        for key, document in result.items:
            if key not in self.matches:
                return f"{key} does not match: {dumps(document)}"
            if document != self.matches[key]["document"]:
                return f"{key} is {dumps(document)}, not {dumps(self.matches[key]['document'])}"
        if len(keys) != len(self.ranks):
            absent = [row for key, row in self.matches.items() if key not in keys]
            return f"{len(keys)} documents, not {len(self.ranks)}; one that is absent: {dumps(absent[:1])}"
        for position, (key, rank) in enumerate(zip(keys, self.ranks, strict=True)):
            if self.matches[key]["rank"] != rank:
                return f"{key} has rank {self.matches[key]['rank']}, but position {position} needs rank {rank}"
        return None

    def corruptions(self, right: Result) -> Iterator[tuple[str, Result]]:
        """Wrong variants of a right result, all of which `fault` must notice."""
        if right.totals:
            yield "total", replace(right, totals=[right.totals[0] + 1])
        if right.items:
            (key, document), *rest = right.items
            yield "lost", replace(right, items=rest)
            yield "foreign", replace(right, items=[(("foreign", ""), document), *rest])
            yield "changed", replace(right, items=[(key, document | {"extra": None}), *rest])
            if rest:
                yield "repeated", replace(right, items=[(key, document), *right.items[:-1]])
            if self.ranks[0] != self.ranks[-1]:
                yield "reversed", replace(right, items=right.items[::-1])


class Reader:
    """Reads a query's result from Borough, one page at a time."""

    def __init__(self, borough: Borough, query: Query, page_size: int) -> None:
        self.borough, self.query, self.page_size = borough, query, page_size
        self.result = Result()
        self.token: str | None = None
        self.pages = 0
        self.error: Response | None = None

    def request(self) -> tuple[str, str, object]:
        query = self.query
        path = f"/v1/{query.collection}" + ("" if query.partition is None else f"/{query.partition}")
        members: dict[str, object] = {
            "filter": query.filter and filter_text(query.filter),
            "orderBy": order_text(query.order),
            "pageSize": query.route != "count" and self.page_size,
            "pageToken": self.token,
            "fields": list(query.fields),
            "skip": self.token is None and query.skip,
            "totalSize": query.total,
            "scan": query.scan,
        }
        members = {name: value for name, value in members.items() if value}
        if query.route == "query":
            return "POST", f"{path}:query", members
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
            if response.status != 200:
                self.error = response
                return
            page = loads(response.text)
            self.pages += 1
            self.token = page.get("nextPageToken")
            self.result.totals += [int(page[name].value) for name in ("count", "totalSize") if name in page]
            self.result.items += [((i["id"], i.get("sort", "")), i["document"]) for i in page.get("items", [])]


def judge(reader: Reader, expected: Expected, seen: Counter[str]) -> str | None:
    """Returns what is wrong with a finished reader's result, and counts what the query has covered."""
    query, error = reader.query, reader.error
    if error is not None:
        # In a URL, a query that no single range of an index could serve is a bad parameter.
        refusals = ["no-index"] if query.route == "query" else ["no-index", "bad-parameter"]
        if query.refusable and reader.pages == 0 and error.json()["type"].rpartition(":")[2] in refusals:
            seen["refused"] += 1
            return None
        return f"page {reader.pages + 1} got {error.text.strip()}"
    if reader.has_more():
        return f"more than {PAGES_MAX} pages"
    if fault := expected.fault(reader.result):
        return fault
    for name, wrong in expected.corruptions(reader.result):
        if expected.fault(wrong) is None:
            return f"the comparison did not notice a corrupted result ({name})"
        seen["corruptions noticed"] += 1
    seen["equal"] += 1
    if expected.ranks:
        text = filter_text(query.filter) if query.filter else ""
        seen.update([query.route, *(word for word in ("IN", "OR", "NOT") if f"{word} " in text)])
        seen.update(name for name in ("order", "partition", "fields", "skip", "total", "scan") if getattr(query, name))
    return None


def compare(borough: Borough, sql: Sql, random: Random, queries: int) -> tuple[list[str], Counter[str]]:
    """Each round starts its queries, reads a page of each during a split or merge, and finishes them after it."""
    generators = [Generator(random, collection) for collection in load(borough, sql, random)]
    # The generated collections have the hard cases.
    weights = [8 if generator.collection.name in ("things", "items") else 1 for generator in generators]
    faults: list[str] = []
    seen: Counter[str] = Counter()
    for step in RESHARDING:
        cases = []
        for generator in random.choices(generators, weights, k=queries // len(RESHARDING)):
            query = generator.query()
            expected = Expected(query, loads(sql(meaning.select(query))))
            page_size = min(len(expected.ranks) // random.choice([1, 2, 3, 6]) + random.randrange(2), PAGE_SIZE_MAX)
            reader = Reader(borough, query, max(page_size, 1))
            cases.append((reader, expected, reader.request()))
            reader.read(random.randint(1, 2))
        operation = borough.require("POST", f"/admin/v1/shards/{step}" + "?force=true" * step.endswith("split"))
        for reader, _, _ in cases[::2]:
            reader.read(1)
        borough.wait(f"/admin/v1/operations/{operation['id']}", "done")
        for reader, expected, (method, path, body) in cases:
            seen[f"paged across a {step.partition(':')[2]}"] += reader.has_more()
            reader.read(PAGES_MAX)
            if fault := judge(reader, expected, seen):
                faults.append(f"{method} {urllib.parse.unquote_plus(path)} {dumps(body)}\n  at {step}: {fault}")
    return faults, seen


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=Path, help="the binary under test")
    parser.add_argument("--seed", type=int, default=Random().randrange(10**6), help="default: a random one")
    parser.add_argument("--queries", type=int, default=800, help="default: %(default)s")
    parser.add_argument("--engine", choices=["sled", "fjall"], default="sled")
    arguments = parser.parse_args()
    print(f"--seed {arguments.seed} --queries {arguments.queries} --engine {arguments.engine}", flush=True)
    options = ["--nodes", "1", "--shards", "1"]
    with (
        postgres() as sql,
        tempfile.TemporaryDirectory() as temporary,
        dev(arguments.borough.resolve(), Path(temporary, "data"), arguments.engine, options) as url,
    ):
        faults, seen = compare(Borough(url), sql, Random(arguments.seed), arguments.queries)
    print(*(f"{name}: {times}" for name, times in sorted(seen.items())), sep=", ")
    faults += [f"no query with matches covered: {name}" for name in COVERED if not seen[name]]
    print(*faults[:FAULTS_SHOWN], f"{len(faults)} faults", sep="\n")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
