#!/usr/bin/env python3
"""What a request costs an application: Borough's Python and Node.js clients beside those of PostgreSQL and Redis.

Each measurement is a new process of the folder `drivers`, which sends one request at a time and decodes every reply.
A `stale-get` accepts a result that is a minute old, which Borough's clients serve from their cache. benches/README.md
says what to install. Exits with 1 if anything failed or was left out.
"""

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path

sys.dont_write_bytecode = True

import rounds
from cluster import environment
from processes import Failed, Servers
from stores.borough import BestBorough, Borough
from stores.postgres import Postgres
from stores.redis import Redis
from stores.store import CACHED_USERS, Data, Peer
from table import Column

HERE = Path(__file__).resolve().parent
DRIVERS = {
    "python": [sys.executable, "-B", str(HERE / "drivers/driver.py")],
    "node": ["node", str(HERE / "drivers/build/driver.js")],
}
LOADS = [f"{language}-{request}" for language in DRIVERS for request in ("get", "put", "stale-get")]
PEERS = ["postgresql", "redis", "borough-sled", "borough-best"]
COLUMNS = (
    Column("perSecond", "requests/s", 0, ratio=True),
    Column("p50Ms", "p50, ms", 3),
    Column("generatorCpuUs", "client CPU, µs a request", 1, ratio=True),
    Column("cpuUs", "server CPU, µs a request", 0),
)


def peer_of(name: str, binary: str) -> Peer:
    if name.startswith("borough-"):
        return BestBorough(binary) if name == "borough-best" else Borough(binary, "sled")
    return Redis() if name == "redis" else Postgres()


def entry(options: argparse.Namespace, name: str) -> rounds.Entry:
    peer = peer_of(name, options.borough)

    def measure(servers: Servers, load: str) -> rounds.Sample:
        language, request = load.split("-", 1)
        arguments = [peer.address(), request, CACHED_USERS, options.warm_up, options.seconds]
        command = [*DRIVERS[language], *map(str, arguments)]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=environment()) as driver:
            assert driver.stdout
            # The driver prints a line when it has warmed up, and then its results. It ends when its input does.
            driver.stdout.readline()
            before = servers.cpu_seconds()
            results = driver.stdout.readline()
            cpu = servers.cpu_seconds() - before
        if driver.returncode != 0:
            raise Failed(f"the driver exited with {driver.returncode}")
        found: rounds.Sample = json.loads(results)
        return found | {"cpuUs": cpu * 1e6 / found["requests"], "load1": os.getloadavg()[0]}

    # PostgreSQL's clients have no cache, so the ratios of `stale-get` refer to Redis.
    loads = [load for load in LOADS if name != "postgresql" or not load.endswith("stale-get")]
    return rounds.Entry(peer, Data(CACHED_USERS, wallets=0, authors=0), loads, measure)


def main() -> int:
    parser = rounds.parser(__doc__, LOADS, seconds=5.0)
    parser.add_argument("--peers", nargs="+", choices=PEERS, default=PEERS, help="ratios refer to the first")
    options = parser.parse_args()
    entries = {name: entry(options, name) for name in options.peers}
    return rounds.compare(options, entries, {"connections": 1, "keys": CACHED_USERS}, COLUMNS)


if __name__ == "__main__":
    sys.exit(main())
