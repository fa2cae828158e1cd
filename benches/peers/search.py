#!/usr/bin/env python3
"""Measures a search for a rare word against PostgreSQL with a GIN index, and a page with and without `expand`.

Every text has about a dozen common words, and one word that five texts share. Both systems return those five, and treat
the word as a prefix. A page has 20 comments of one id, each by another author. The requests take turns in every round.
wrk and pgbench check each result. CPU time is that of the servers.
"""

import argparse
import json
import re
import statistics
import string
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, islice
from pathlib import Path
from random import Random
from typing import Any

import cluster
import postgres
from processes import INTERRUPTS, Failed, Servers, output
from stores import wrk

SCRIPT = Path(__file__).with_name("search.lua")
MATCHES = 5
PAGE = 20
ORGS = 200
BATCH = 100
AIM = 2
# Text n has the rare word n modulo their number. Unless the last row is the right one, the division ends the run.
SEARCH = rf"""
\set word random(0, :words - 1)
\set id -1
SELECT id, text FROM texts WHERE words @@ to_tsquery('simple', 'rare' || :word || 'x:*') ORDER BY id \aset
\set is_right 1 / CASE WHEN :id = :word + :words * {MATCHES - 1} THEN 1 ELSE 0 END
"""


@dataclass(frozen=True)
class Sample:
    requests: int
    seconds: float
    cpu_seconds: float

    @property
    def cpu_us(self) -> float:
        return 1e6 * self.cpu_seconds / self.requests


def texts(count: int) -> Iterator[str]:
    """The common words follow Zipf's law."""
    random = Random(1)
    common = ["".join(random.choices(string.ascii_lowercase, k=random.randint(3, 9))) for _ in range(20_000)]
    weights = list(accumulate(1 / rank for rank in range(1, len(common) + 1)))
    for number in range(count):
        words = random.choices(common, cum_weights=weights, k=random.randint(6, 16))
        words.insert(random.randrange(len(words)), f"rare{number % (count // MATCHES)}x")
        yield " ".join(words).capitalize()


class Borough:
    def __init__(self, servers: Servers, url: str, connections: int) -> None:
        self.servers, self.url, self.connections = servers, url, connections

    def require(self, method: str, path: str, body: Any = None) -> Any:
        response = cluster.call(self.url + path, method, body, {"Borough-Timeout-Ms": "25000"})
        if response.status >= 300:
            raise Failed(f"{method} {path}: {response.text}")
        return response.json()

    def define(self, path: str, body: Any, state: str) -> None:
        self.require("PUT", path, body)
        self.servers.wait(path, lambda: self.require("GET", path)["state"] == state)

    def put_all(self, collection: str, puts: Iterable[dict[str, Any]]) -> None:
        def write(batch: list[dict[str, Any]]) -> None:
            def is_written() -> bool:
                body = {"writes": [{"put": put} for put in batch]}
                return all(
                    it["status"] < 300 for it in self.require("POST", f"/v1/{collection}:batchWrite", body)["items"]
                )

            self.servers.wait(f"a batch of {collection}", is_written)

        rest = iter(puts)
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(write, iter(lambda: list(islice(rest, BATCH)), [])))

    def load(self, documents: list[str]) -> None:
        for name in "texts", "members", "comments":
            self.require("PUT", f"/admin/v1/collections/{name}", {"sortKey": name != "texts"})
        index = {"fields": [{"field": "text", "type": "words"}], "scope": "collection"}
        self.define("/admin/v1/collections/texts/indexes/words", index, "ready")
        self.put_all("texts", ({"id": str(n), "document": {"text": text}} for n, text in enumerate(documents)))
        self.require("PUT", "/admin/v1/collections/people", {})
        keys = [{"id": f"org{org}", "sort": f"k{n}"} for org in range(ORGS) for n in range(PAGE)]
        person = {"name": "Ada Lovelace", "email": "ada@example.com", "role": "agent"}
        self.put_all("members", (key | {"document": person} for key in keys))
        self.put_all("people", ({"id": key["id"] + key["sort"], "document": person} for key in keys))
        comments = [
            {"member": key["sort"], "person": key["id"] + key["sort"], "text": documents[0] * 3} for key in keys
        ]
        self.put_all("comments", (key | {"document": it} for key, it in zip(keys, comments, strict=True)))
        for field, target in ("member", "members"), ("person", "people"):
            self.define(
                f"/admin/v1/collections/comments/references/{field}", {"field": field, "to": target}, "declared"
            )

    def run(self, path: str, body: Any, numbers: int, marker: str, markers: int, seconds: int) -> Sample:
        """`@` stands for a number below `numbers`. Each response must have `marker` that many times."""
        flags = ["--threads=1", f"--connections={self.connections}", f"--duration={seconds}s", "--timeout=30s"]
        arguments = [Random().getrandbits(31), path, json.dumps(body), numbers, marker, markers]
        before = self.servers.cpu_seconds()
        printed = output("wrk", *flags, f"--script={SCRIPT}", self.url, "--", *arguments)
        requests, failed, microseconds = map(int, printed.splitlines()[-1].split())
        if failed or not requests:
            raise Failed(f"{failed} of {requests} requests failed or had a wrong result: {path} {body}")
        return Sample(requests, microseconds / 1e6, self.servers.cpu_seconds() - before)


class Postgres:
    def __init__(self, servers: Servers, connections: int) -> None:
        self.servers, self.connections = servers, connections
        self.server = servers.enter(postgres.Server("shared_buffers = 1GB", "jit = off", spawn=servers.spawn))

    def load(self, documents: list[str]) -> None:
        self.server.sql("""CREATE TABLE texts (id int PRIMARY KEY, text text,
            words tsvector GENERATED ALWAYS AS (to_tsvector('simple', text)) STORED)""")
        self.server.sql("COPY texts (id, text) FROM STDIN", "".join(f"{n}\t{it}\n" for n, it in enumerate(documents)))
        for statement in "CREATE INDEX ON texts USING gin (words)", "VACUUM ANALYZE", "CHECKPOINT":
            self.server.sql(statement)

    def run(self, words: int, seconds: int) -> Sample:
        flags = ["--no-vacuum", "--protocol=prepared", f"--client={self.connections}", f"--time={seconds}"]
        before = self.servers.cpu_seconds()
        printed = self.server.run("pgbench", *flags, f"--define=words={words}", "--file=-", stdin=SEARCH)
        found = re.search(r"actually processed: ([1-9]\d*)", printed)
        if not found:
            raise Failed(f"pgbench did nothing: {printed}")
        return Sample(int(found[1]), seconds, self.servers.cpu_seconds() - before)


def spread(values: list[float], digits: int) -> str:
    return f"{statistics.median(values):,.{digits}f} ({min(values):,.{digits}f} to {max(values):,.{digits}f})"


def compare(cases: Mapping[str, Callable[[int], Sample]], rounds: int, seconds: int) -> None:
    """The first case is the baseline. The ratios are those within each round, and a first round warms up."""
    samples: dict[str, list[Sample]] = {name: [] for name in cases}
    for number in range(rounds + 1):
        for name in list(cases)[:: -1 if number % 2 else 1]:
            samples[name].append(cases[name](seconds))
    baseline = next(iter(samples.values()))[1:]
    print(f"\n| | Requests a second | CPU µs a request | Ratio of CPU (aim: at most {AIM}) |\n|---|--:|--:|--:|")
    for name, (_, *taken) in samples.items():
        rates, costs = [it.requests / it.seconds for it in taken], [it.cpu_us for it in taken]
        ratios = [it.cpu_us / base.cpu_us for it, base in zip(taken, baseline, strict=True)]
        print(f"| {name} | {spread(rates, 0)} | {spread(costs, 0)} | {spread(ratios, 2)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=lambda text: Path(text).resolve(), help="a release build")
    parser.add_argument("--texts", type=int, default=500_000, help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--seconds", type=int, default=3, help="of each run; default: %(default)s")
    parser.add_argument("--connections", type=int, default=16, help="default: %(default)s")
    parser.add_argument("--engine", choices=["sled", "fjall"], default="sled")
    parser.add_argument("--dev", default="", help="options of `borough dev`, as in --dev='--start-small'")
    options = parser.parse_args()
    wrk.require()
    INTERRUPTS.install()
    words = options.texts // MATCHES
    documents = list(texts(words * MATCHES))
    with tempfile.TemporaryDirectory() as folder, Servers(folder) as ours, Servers(folder) as theirs:
        launcher = cluster.dev(
            options.borough, Path(folder, "data"), options.engine, options.dev.split(), spawn=ours.spawn
        )
        borough, peer = Borough(ours, ours.enter(launcher), options.connections), Postgres(theirs, options.connections)
        borough.load(documents)
        peer.load(documents)
        ours.rest(300)
        print(f"{len(documents):,} texts, {options.connections} connections, {options.engine} {options.dev}")
        print(f"PostgreSQL {peer.server.sql('SHOW server_version')}")
        search = {"filter": 'WORDS(text) MATCH "rare@x"'}
        searches = {
            "PostgreSQL, GIN index": partial(peer.run, words),
            "Borough, word index": partial(borough.run, "/v1/texts:query", search, words, '"text"', MATCHES),
        }
        compare(searches, options.rounds, options.seconds)

        def page(marker: str, **body: Any) -> Callable[[int], Sample]:
            return partial(borough.run, "/v1/comments/org@:query", {"pageSize": PAGE} | body, ORGS, marker, PAGE)

        pages = {
            f"Page of {PAGE}": page('"text"'),
            "Expanded under its id": page('"email"', expand={"member": True}),
            "Expanded under its id, one field": page('"name"', expand={"member": ["name"]}),
            "Expanded across ids": page('"email"', expand={"person": True}),
        }
        compare(pages, options.rounds, options.seconds)


if __name__ == "__main__":
    main()
