"""Sends a load from a program, through a store's usual client library.

The program gets its calls in batches. Only the time in which it makes them counts, for the rate and for its own CPU.
"""

import math
import random
import subprocess
import sys
import time
from typing import NamedTuple

from processes import Servers
from program import Json, Program
from stores import generator
from stores.store import PAGE, Data, Load, Sample, Store

# Longer batches take more memory. In shorter ones, the end weighs more, when some lanes have no calls left.
BATCH_SECONDS = 2
# Node.js compiles the busy code only while it runs.
WARM_UP_SECONDS_MIN = 3


class Totals(NamedTuple):
    calls: int = 0
    wrong: int = 0
    seconds: float = 0
    cpu_seconds: float = 0


def require(store: Store, interface: str) -> None:
    """Without input, a driver only loads its libraries."""
    command = ["env", *map(str, store.DRIVERS[interface])]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"{done.stderr}\nA client is missing. Install it as benches/README.md shows, or choose other --loads.")


def draw(rng: random.Random, data: Data, request: str) -> tuple[str, Json]:
    """A request, with the values that pgbench's statement for it names."""
    match request:
        case "mix":
            return draw(rng, data, "put" if rng.randrange(20) == 0 else "get")
        case "get":
            return request, {"id": str(rng.randrange(data.users))}
        case "put":
            return request, {"id": str(rng.randrange(data.users)), "document": data.user(rng)}
        case "sign-up":
            return request, {"name": str(rng.randrange(10**18))}
        case "transfer":
            return request, dict(zip(("payer", "payee"), rng.sample(range(data.wallets), 2), strict=True))
    return request, {"wanted": rng.randrange(data.authors)}


def batch(program: Program, store: Store, data: Data, load: Load, calls_per_lane: int) -> Totals:
    rng = random.Random()
    requests = [draw(rng, data, load.request) for _ in range(load.connections * calls_per_lane)]
    calls = [store.translate(*request) for request in requests]
    program.hold([calls[first : first + calls_per_lane] for first in range(0, len(calls), calls_per_lane)])
    sign_ups = len(calls) * (load.request == "sign-up")
    store.sign_ups_sent += sign_ups
    cpu, start = program.cpu_seconds(), time.perf_counter()
    program.run()
    seconds, cpu = time.perf_counter() - start, program.cpu_seconds() - cpu
    store.sign_ups_acknowledged += sign_ups
    wrong = sum(
        (request == "get" and not result) or (request == "query" and len(result) != PAGE)
        for (request, _), result in zip(requests, program.results(), strict=True)
    )
    return Totals(len(calls), wrong, seconds, cpu)


def run(servers: Servers, store: Store, data: Data, load: Load) -> Sample:
    """Warms up and measures in one process. A call that ends with an error fails the measurement."""
    with Servers(servers.directory) as lifetime:
        program = store.program(lifetime, load.interface)
        last = batch(program, store, data, load, 1)
        for seconds in (max(load.warm_up, WARM_UP_SECONDS_MIN), load.seconds):
            # The servers' time between batches counts too, because they may put work off until then.
            total, cpu = Totals(), servers.cpu_seconds()
            while (left := seconds - total.seconds) > seconds / 10:
                calls = last.calls / last.seconds * min(left, BATCH_SECONDS)
                last = batch(program, store, data, load, math.ceil(calls / load.connections))
                total = Totals._make(map(sum, zip(total, last, strict=True)))
        used = [servers.cpu_seconds() - cpu, total.cpu_seconds]
    return generator.sample(requests=total.calls - total.wrong, failed=total.wrong, seconds=total.seconds, cpu=used)
