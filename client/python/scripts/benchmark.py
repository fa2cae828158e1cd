"""Compares the client's calls with bare keep-alive httpx calls that send and parse the same JSON.

Usage: PYTHONPATH=src python scripts/benchmark.py [BINARY]
"""

import asyncio
import itertools
import statistics
import sys
import time
from collections.abc import Awaitable, Callable

import httpx

from borough.testing import Cluster

ROUNDS, CALLS = 11, 50
DOCUMENT = {"name": "Ada", "email": "ada@example.com", "tags": ["a", "b", "c"], "about": "x" * 200}


async def compare(name: str, bare: Callable[[], object], ours: Callable[[], object]) -> None:
    """Alternates the two, and prints the medians over the rounds. The first round only warms up."""
    wall: list[list[float]] = [[], []]
    cpu: list[list[float]] = [[], []]
    for number in range(ROUNDS + 1):
        for side in (0, 1) if number % 2 else (1, 0):
            started, used = time.perf_counter(), time.process_time()
            for _ in range(CALLS):
                if isinstance(result := (bare, ours)[side](), Awaitable):
                    await result
            wall[side].append((time.perf_counter() - started) / CALLS * 1e6)
            cpu[side].append((time.process_time() - used) / CALLS * 1e6)
    columns = ([statistics.median(times[1:]) for times in measure] for measure in (wall, cpu))
    print(f"{name:10}", *(f"{first:9.0f} {second:9.0f} {second / first:6.2f}" for first, second in columns))


async def main(cluster: Cluster) -> None:
    url = f"{cluster.url}/v1/users/1"
    # The bare writes carry a key too, because the cluster's work for it is not the client's overhead.
    keys = ({"idempotency-key": f"{number:032}"} for number in itertools.count())
    print(f"{'µs a call':10}", *(f"{f'httpx{unit}':>9} {'borough':>9} {'ratio':>6}" for unit in ("", " CPU")))
    with httpx.Client(trust_env=False) as http, cluster.client() as db:
        users = db.collection("users")
        await compare(
            "put",
            lambda: http.put(url, json=DOCUMENT, headers=next(keys)).raise_for_status().json(),
            lambda: users.put("1", DOCUMENT),
        )
        await compare("get", lambda: http.get(url).raise_for_status().json(), lambda: users.get("1"))

    async def parsed(response: Awaitable[httpx.Response]) -> object:
        return (await response).raise_for_status().json()

    async with httpx.AsyncClient(trust_env=False) as async_http, cluster.async_client() as async_db:
        async_users = async_db.collection("users")
        await compare(
            "async put",
            lambda: parsed(async_http.put(url, json=DOCUMENT, headers=next(keys))),
            lambda: async_users.put("1", DOCUMENT),
        )
        await compare("async get", lambda: parsed(async_http.get(url)), lambda: async_users.get("1"))


if __name__ == "__main__":
    with Cluster(binary=sys.argv[1] if len(sys.argv) > 1 else None) as started_cluster:
        asyncio.run(main(started_cluster))
