"""Measures sorted scans and aggregates against PostgreSQL, their effect on other callers, and a search for users."""

import argparse
import contextlib
import http.client
import json
import statistics
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any

import meaning
from check import BATCH_SIZE, Borough
from cluster import dev
from exact import dumps, loads, number
from psql import Sql, postgres

USERS = 2000
RUNS = 15
GET_ROUNDS = 7
GET_SECONDS = 4
HOT_DOCUMENTS = 1000


@dataclass(frozen=True)
class Case:
    name: str
    path: str
    body: dict[str, object]
    # Selects what `items` must be, without ETags.
    sql: str


SORT = Case(
    "sorted scan",
    "/v1/orders:query",
    {"orderBy": "total desc", "pageSize": 20, "scan": True},
    """SELECT jsonb_agg(page) FROM (
        SELECT id, document FROM orders ORDER BY (document -> 'total')::numeric DESC LIMIT 20) page""",
)
AGGREGATE = Case(
    "aggregate",
    "/v1/orders:aggregate",
    {
        "groupBy": ["status"],
        "select": {"n": {"count": True}, "revenue": {"sum": "total"}, "largest": {"max": "total"}},
        "scan": True,
    },
    """SELECT jsonb_agg(groups) FROM (
        SELECT jsonb_build_object('status', document ->> 'status') AS group, jsonb_build_object(
            'n', count(*),
            'revenue', sum((document -> 'total')::numeric),
            'largest', max((document -> 'total')::numeric)) AS values
        FROM orders GROUP BY document ->> 'status' ORDER BY document ->> 'status') groups""",
)
SEARCH = Case(
    "search",
    "/v1/users:query",
    {"filter": 'email ILIKE "%ada%"', "orderBy": "createdAt desc", "pageSize": 10, "totalSize": True, "scan": True},
    """SELECT jsonb_agg(page) FROM (
        SELECT id, document FROM users WHERE document ->> 'email' ILIKE '%ada%'
        ORDER BY document ->> 'createdAt' DESC LIMIT 10) page""",
)


def moment(serial: int) -> str:
    return (datetime(2026, 1, 1, tzinfo=UTC) + timedelta(minutes=serial)).isoformat()


def orders(random: Random, count: int) -> list[dict[str, Any]]:
    """No two have the same total, so that both systems must return the same page."""
    return [
        {
            "id": f"o{serial}",
            "shop": f"shop{random.randrange(100)}",
            "status": random.choice(["cancelled", "delivered", "new", "paid", "sent"]),
            "createdAt": moment(serial),
            "lines": [{"sku": f"sku{random.randrange(5000)}", "qty": random.randint(1, 5)} for _ in range(3)],
            "note": random.randbytes(40).hex(),
            "total": number(f"{cents // 100}.{cents % 100:02}"),
        }
        for serial, cents in enumerate(random.sample(range(count * 10), count))
    ]


def users(random: Random) -> list[dict[str, Any]]:
    """Like those of Better Auth with its admin plugin."""
    return [
        {
            "id": random.randbytes(16).hex(),
            "name": f"{name} {serial}",
            "email": f"{name}{serial}@example.com",
            "emailVerified": True,
            "role": "user",
            "banned": False,
            "createdAt": moment(serial),
            "updatedAt": moment(serial),
        }
        for serial, name in enumerate(random.choices(["Ada", "Alan", "Barbara", "Edsger", "Grace"], k=USERS))
    ]


def load(borough: Borough, sql: Sql, name: str, documents: list[dict[str, Any]]) -> None:
    def write(batch: list[dict[str, Any]]) -> None:
        body = {"writes": [{"put": {"id": document["id"], "document": document}} for document in batch]}
        if any(item["status"] >= 300 for item in borough.require("POST", f"/v1/{name}:batchWrite", body)["items"]):
            raise RuntimeError(f"a write to {name} failed")

    borough.require("PUT", f"/admin/v1/collections/{name}", {})
    sql(f"CREATE TABLE {name} (id text PRIMARY KEY, document jsonb); SELECT 1")
    batches = [documents[start : start + BATCH_SIZE] for start in range(0, len(documents), BATCH_SIZE)]
    for batch in batches:
        sql(f"INSERT INTO {name} SELECT d ->> 'id', d FROM jsonb_array_elements({meaning.jsonb(batch)}) d; SELECT 1")
    sql(f"VACUUM ANALYZE {name}; CHECKPOINT; SELECT 1")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, batches))


class Caller:
    """Keeps one connection open, as psql does, and never retries."""

    def __init__(self, url: str) -> None:
        self.connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=60)
        self.requests = self.bytes = 0

    def close(self) -> None:
        self.connection.close()

    def send(self, path: str, body: object = None) -> str:
        content = b"" if body is None else dumps(body).encode()
        method = "POST" if content else "GET"
        self.connection.request(method, path, content or None, {"Content-Type": "application/json"})
        response = self.connection.getresponse()
        reply = response.read()
        if response.status != 200:
            raise RuntimeError(f"{path}: {reply.decode()}")
        self.requests += 1
        self.bytes += len(content) + len(response.headers.as_bytes()) + len(reply)
        return reply.decode()

    def run(self, case: Case, right: list[object]) -> Any:
        """Reads pages until it has as many items as `right`, which they must equal. Returns the first page."""
        pages = [loads(self.send(case.path, case.body))]
        while sum(len(page["items"]) for page in pages) < len(right) and (token := pages[-1].get("nextPageToken")):
            pages.append(loads(self.send(case.path, case.body | {"pageToken": token})))
        items = [{k: v for k, v in item.items() if k != "etag"} for page in pages for item in page["items"]]
        if items[: len(right)] != right:
            raise RuntimeError(f"{case.name}: Borough has {dumps(items)}, but PostgreSQL {dumps(right)}")
        return pages[0]


def milliseconds(action: Callable[[], object]) -> float:
    started = time.perf_counter()
    action()
    return (time.perf_counter() - started) * 1000


def summary(times: list[float]) -> str:
    return f"{statistics.median(times):.2f} ms ({min(times):.2f} to {max(times):.2f})"


def against_postgres(caller: Caller, sql: Sql, case: Case) -> None:
    right = loads(sql(case.sql))
    first = milliseconds(lambda: caller.run(case, right))
    ours, theirs = [], []
    for _ in range(RUNS):
        ours.append(milliseconds(lambda: caller.run(case, right)))
        theirs.append(milliseconds(lambda: loads(sql(case.sql))))
    ratio = statistics.median(ours) / statistics.median(theirs)
    print(f"{case.name}: Borough {summary(ours)}, first run {first:.0f} ms; PostgreSQL {summary(theirs)}")
    print(f"  ratio of medians: {ratio:.2f} (aim: at most 3)", flush=True)


def p99_of_gets(caller: Caller, documents: list[dict[str, Any]], rate: int) -> float:
    """Sends at a fixed rate. A request that the previous one has delayed counts from when it was due."""
    latencies, started = [], time.perf_counter()
    for serial, document in zip(range(GET_SECONDS * rate), cycle(documents)):
        due = started + serial / rate
        if (early := due - time.perf_counter()) > 0:
            time.sleep(early)
            due = time.perf_counter()
        reply = caller.send(f"/v1/orders/{document['id']}")
        latencies.append((time.perf_counter() - due) * 1000)
        if json.loads(reply)["note"] != document["note"]:
            raise RuntimeError(f"{document['id']} is {reply}")
    return statistics.quantiles(latencies, n=100)[98]


def beside_scans(url: str, caller: Caller, sql: Sql, documents: list[dict[str, Any]], scanners: int, rate: int) -> None:
    cases = [(case, loads(sql(case.sql))) for case in (SORT, AGGREGATE)]
    done = threading.Event()

    def scan() -> int:
        with contextlib.closing(Caller(url)) as scanner:
            while not done.is_set():
                scanner.run(*cases[scanner.requests % len(cases)])
            return scanner.requests

    p99_of_gets(caller, documents, rate)
    alone, beside, scans = [], [], 0
    for _ in range(GET_ROUNDS):
        alone.append(p99_of_gets(caller, documents, rate))
        done.clear()
        with ThreadPoolExecutor(scanners) as pool:
            running = [pool.submit(scan) for _ in range(scanners)]
            try:
                beside.append(p99_of_gets(caller, documents, rate))
            finally:
                done.set()
        scans += sum(future.result() for future in running)
    ratio = statistics.median(beside) / statistics.median(alone)
    print(f"p99 of {rate} GETs a second: alone {summary(alone)}; beside {scans} scans {summary(beside)}")
    print(f"  ratio of medians: {ratio:.2f} (aim: at most 1.5)", flush=True)


def search(url: str, sql: Sql) -> None:
    with contextlib.closing(Caller(url)) as caller:
        total = caller.run(SEARCH, loads(sql(SEARCH.sql)))["totalSize"]
    if total != loads(sql("SELECT count(*) FROM users WHERE document ->> 'email' ILIKE '%ada%'")):
        raise RuntimeError(f"the search has a wrong total: {total}")
    print(f"search of {USERS} users for the newest 10 of {total} matches, and their number:")
    print(f"  {caller.requests} requests, {caller.bytes} bytes of bodies and response headers (aim: 1, under 10,000)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=Path, help="a release build")
    parser.add_argument("--documents", type=int, default=100_000, help="default: %(default)s")
    parser.add_argument("--scanners", type=int, default=1, help="callers that scan without a pause; default: 1")
    parser.add_argument("--rate", type=int, default=500, help="GETs a second, on one connection; default: 500")
    arguments = parser.parse_args()
    random = Random(1)
    documents = orders(random, arguments.documents)
    with (
        postgres(settings=()) as sql,
        tempfile.TemporaryDirectory() as temporary,
        dev(arguments.borough.resolve(), Path(temporary, "data")) as url,
        contextlib.closing(Caller(url)) as caller,
    ):
        print(f"{len(documents)} documents of about {len(dumps(documents[-1]))} bytes", flush=True)
        print(f"PostgreSQL {sql('SHOW server_version').strip()}")
        load(Borough(url), sql, "orders", documents)
        load(Borough(url), sql, "users", users(random))
        # Python's garbage collector would otherwise walk all of them while it times requests.
        del documents[HOT_DOCUMENTS:]
        search(url, sql)
        for case in (SORT, AGGREGATE):
            against_postgres(caller, sql, case)
        beside_scans(url, caller, sql, documents, arguments.scanners, arguments.rate)


if __name__ == "__main__":
    main()
