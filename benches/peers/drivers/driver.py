"""Sends one request at a time with the Python client that fits the URL. `clients.py` runs it.

usage: driver.py URL get|put|stale-get USERS WARM_UP_SECONDS SECONDS
"""

import json
import sys
import time
from collections.abc import Callable
from typing import Any

import borough
import psycopg
import redis
from psycopg.types.json import Jsonb

STALE_SECONDS = 60
CACHE_BYTES = 32_000_000
USER = {"text": "x" * 289}

# Each takes an id. `get` returns the decoded document.
Get = Callable[[str], Any]
Put = Callable[[str], object]


def with_borough(url: str, is_stale: bool) -> tuple[Get, Put]:
    users = borough.Client(url, cache_bytes=CACHE_BYTES if is_stale else 0).collection("users")
    max_stale = STALE_SECONDS if is_stale else None
    return lambda key: (user := users.get(key, max_stale=max_stale)) and user.data, lambda key: users.put(key, USER)


def with_psycopg(url: str) -> tuple[Get, Put]:
    database = psycopg.connect(url, autocommit=True, prepare_threshold=0)
    select = "SELECT document FROM users WHERE id = %s"
    upsert = "INSERT INTO users VALUES (%s, %s) ON CONFLICT (id) DO UPDATE SET document = excluded.document"
    return (
        lambda key: (row := database.execute(select, [key]).fetchone()) and row[0],
        lambda key: database.execute(upsert, [key, Jsonb(USER)]),
    )


def with_redis(url: str) -> tuple[Get, Put]:
    cache: Any = redis.Redis.from_url(url)
    return lambda key: json.loads(cache.get(key)), lambda key: cache.set(key, json.dumps(USER))


def run(call: Callable[[str], object], keys: list[str], seconds: float) -> list[float]:
    """Goes round the keys, and returns the latencies."""
    latencies: list[float] = []
    now = time.perf_counter()
    end = now + seconds
    while now < end:
        call(keys[len(latencies) % len(keys)])
        start, now = now, time.perf_counter()
        latencies.append(now - start)
    return latencies


def main() -> None:
    url, request, users, warm_up, seconds = sys.argv[1:]
    others = {"postgresql": with_psycopg, "redis": with_redis}
    scheme = url.partition(":")[0]
    get, put = others[scheme](url) if scheme in others else with_borough(url, request == "stale-get")

    def checked_get(key: str) -> None:
        if len(get(key)["text"]) != len(USER["text"]):
            sys.exit(f"wrong document for {key}")

    call = put if request == "put" else checked_get
    keys = [f"u{n}" for n in range(int(users))]
    # However short the warm-up, it fills the cache.
    for key in keys if request == "stale-get" else []:
        get(key)
    run(call, keys, float(warm_up))
    print("warm", flush=True)
    cpu = time.process_time()
    latencies = run(call, keys, float(seconds))
    cpu, count = time.process_time() - cpu, len(latencies)
    latencies.sort()
    results = {
        "requests": count,
        "perSecond": count / sum(latencies),
        "p50Ms": latencies[count // 2] * 1e3,
        "p99Ms": latencies[count * 99 // 100] * 1e3,
        "generatorCpuUs": cpu * 1e6 / count,
    }
    print(json.dumps(results), flush=True)
    # PostgreSQL's process for this connection ends with it, so it stays open until that CPU time has been read.
    sys.stdin.read()


if __name__ == "__main__":
    main()
