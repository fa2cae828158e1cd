#!/usr/bin/env python3
"""An application's requests on Borough, PostgreSQL and MongoDB, each with three durable copies.

All stores run at once on loopback, with their data below TMPDIR, and take turns under the load. A store that is not
installed is named and left out. Needs Linux and Python 3.11. Exits with 1 if anything failed or was left out.
"""

import argparse
import dataclasses
import json
import os
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

sys.dont_write_bytecode = True

import facts
import table
from generator import number
from processes import INTERRUPTS, Failed, Servers
from stores import loop
from stores.borough import Borough
from stores.mongodb import MongoDB
from stores.postgres import Postgres
from stores.store import DOCUMENT_BYTES, POSTS_PER_AUTHOR, Data, Store

LONE_CONNECTIONS = 2
LOADS = {
    "get": loop.get,
    "put": loop.put,
    "mix": loop.mix,
    "sign-up": loop.sign_up,
    "transfer": loop.transfer,
    "query": loop.latest,
    "lone-get": loop.get,
    "lone-put": loop.put,
}
# These differ from `borough-sled` only in how posts are indexed and sharded, so they hold and serve nothing else.
QUERY_VARIANTS = {
    "borough-global": ("global", None),
    "borough-64-shards": ("collection", 64),
    "borough-global-64-shards": ("global", 64),
}
PEERS = ["postgresql", "mongodb", "borough-sled", "borough-fjall", *QUERY_VARIANTS]

Sample = dict[str, Any]


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    binary = Path(__file__).resolve().parents[2] / "target/release/borough"
    parser.add_argument("--borough", default=str(binary), help="its binary (default: target/release/borough)")
    parser.add_argument("--peers", nargs="+", choices=PEERS, default=PEERS, help="ratios refer to the first")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--rounds", type=number(int, 1, 100), default=3)
    parser.add_argument("--seconds", type=number(float, 0.1, 3600), default=5.0, help="of each measurement")
    parser.add_argument("--warm-up", type=number(float, 0.1, 3600), default=1.0, help="seconds before each")
    parser.add_argument("--connections", type=number(int, LONE_CONNECTIONS, 90), default=64)
    parser.add_argument("--users", type=number(int, 1, 10**8), default=500_000)
    parser.add_argument("--wallets", type=number(int, 2, 10**7), default=10_000)
    parser.add_argument("--authors", type=number(int, 1, 10**5), default=500, help=f"of {POSTS_PER_AUTHOR} posts each")
    parser.add_argument("--json", metavar="FILE", help="write all samples, for picture.py")
    return parser.parse_args()


def store_of(name: str, binary: str) -> Store:
    if name in QUERY_VARIANTS:
        return Borough(binary, "sled", *QUERY_VARIANTS[name])
    if name.startswith("borough-"):
        return Borough(binary, name.removeprefix("borough-"))
    return Postgres() if name == "postgresql" else MongoDB()


def megabytes(directory: str) -> int:
    """The disk space below `directory`. Files may vanish meanwhile."""
    blocks = 0
    for folder, _, files in os.walk(directory):
        for file in files:
            try:
                blocks += os.lstat(os.path.join(folder, file)).st_blocks
            except FileNotFoundError:
                continue
    return round(blocks * 512 / 1e6)


def measure(options: argparse.Namespace, store: Store, servers: Servers, load: str, data: Data) -> Sample:
    with ExitStack() as stack:
        sessions = []
        for _ in range(LONE_CONNECTIONS if load.startswith("lone-") else options.connections):
            sessions.append(store.connect())
            stack.enter_context(sessions[-1].socket)
        loop.run(sessions, LOADS[load], data, options.warm_up)
        cpu, own, start = servers.cpu_seconds(), time.process_time(), time.perf_counter()
        latencies = sorted(loop.run(sessions, LOADS[load], data, options.seconds))
        elapsed, own = time.perf_counter() - start, time.process_time() - own
        cpu = servers.cpu_seconds() - cpu
    count = len(latencies)
    return {
        "requests": count,
        "perSecond": count / elapsed,
        "p50Ms": latencies[count // 2] * 1e3,
        "p99Ms": latencies[count * 99 // 100] * 1e3,
        "cpuUs": cpu * 1e6 / count,
        "generatorCpuUs": own * 1e6 / count,
        "load1": os.getloadavg()[0],
    }


def run(options: argparse.Namespace, stores: dict[str, Store], told: dict[str, Any]) -> None:
    """Starts the stores together, so that they take turns within seconds, and adds the results to `told`."""
    data = Data(options.users, options.wallets, options.authors)
    with ExitStack() as stack:
        running = {}
        for name, store in stores.items():
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="borough-peers-"))
            # PostgreSQL may run as another user.
            os.chmod(directory, 0o711)
            running[name] = stack.enter_context(Servers(directory))
            start = time.monotonic()
            store.start(running[name], dataclasses.replace(data, users=0, wallets=0) if name in QUERY_VARIANTS else data)
            loaded = f"loaded in {time.monotonic() - start:.0f} s, then {megabytes(directory):,} MB with all logs"
            told["peers"][name] = f"{store.version()}; {loaded}"
            print(f"{name}: {loaded}", file=sys.stderr)
        for load in options.loads:
            names = [name for name in stores if load == "query" or name not in QUERY_VARIANTS]
            for turn in range(options.rounds):
                for name in names[turn % max(1, len(names)) :] + names[: turn % max(1, len(names))]:
                    try:
                        sample = measure(options, stores[name], running[name], load, data)
                    except (Failed, OSError) as failure:
                        told["failures"].append(f"round {turn + 1}, {name}, {load}: {failure}")
                        continue
                    told["samples"].append({"round": turn + 1, "peer": name, "load": load, **sample})
                    print(f"{load}, {name}: {sample['perSecond']:.0f}/s, {sample['cpuUs']:.0f} µs", file=sys.stderr)


def main() -> int:
    options = arguments()
    INTERRUPTS.install()
    stores = {name: store_of(name, options.borough) for name in options.peers}
    skipped = {name: store.missing() for name, store in stores.items() if store.missing()}
    chosen = {name: getattr(options, name) for name in ("rounds", "seconds", "connections", "wallets", "authors")}
    told: dict[str, Any] = {
        "machine": facts.machine(),
        "options": {**chosen, "keys": options.users, "value_bytes": DOCUMENT_BYTES, "batch": 0},
        "peers": {},
        "samples": [],
        "skipped": skipped,
        "failures": [],
    }
    installed = {name: store for name, store in stores.items() if name not in skipped}
    try:
        run(options, installed, told)
    except (Failed, OSError) as failure:
        told["failures"].append(str(failure))
    except KeyboardInterrupt:
        told["failures"].append("interrupted; the table has what was measured until then")
    told["rows"] = table.summary(told["samples"], list(installed), options.loads)
    print(table.markdown(told))
    if options.json:
        Path(options.json).write_text(json.dumps(told, indent=1), encoding="utf-8")
    return 1 if told["failures"] or skipped else 0


if __name__ == "__main__":
    sys.exit(main())
