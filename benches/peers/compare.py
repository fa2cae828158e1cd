#!/usr/bin/env python3
"""An application's requests on Borough, PostgreSQL, Citus and MongoDB, each with three durable copies.

All stores run at once on loopback, with their data below TMPDIR, and take turns under the load. Citus takes part if
PostgreSQL has its extension. Any other store that is not installed is named and left out. Needs Linux and Python 3.11.
Exits with 1 if anything failed or was left out.
"""

import argparse
import dataclasses
import sys
from contextlib import ExitStack

sys.dont_write_bytecode = True

import rounds
from generator import number
from processes import Servers
from stores import loop
from stores.borough import BestBorough, Borough
from stores.citus import Citus
from stores.mongodb import MongoDB
from stores.postgres import Postgres
from stores.store import POSTS_PER_AUTHOR, Data, Store

LONE_CONNECTIONS = 2
LOADS = {
    "get": loop.get,
    "put": loop.put,
    "mix": loop.mix,
    "sign-up": loop.sign_up,
    "transfer": loop.transfer,
    "query": loop.latest,
    "lone-get": loop.get,
    "lone-cached-get": loop.cached_get,
    "lone-put": loop.put,
}
# These differ from `borough-sled` only in how posts are indexed and sharded, so they hold and serve nothing else.
QUERY_VARIANTS = {
    "borough-global": ("global", None),
    "borough-64-shards": ("collection", 64),
    "borough-global-64-shards": ("global", 64),
}
PEERS = ["postgresql", "citus", "mongodb", "borough-sled", "borough-fjall", "borough-best", *QUERY_VARIANTS]


def arguments() -> argparse.Namespace:
    parser = rounds.parser(__doc__, list(LOADS), seconds=10.0)
    usual = [name for name in PEERS if name != "citus" or not Citus().missing()]
    parser.add_argument("--peers", nargs="+", choices=PEERS, default=usual, help="ratios refer to the first")
    parser.add_argument("--connections", type=number(int, LONE_CONNECTIONS, 90), default=64)
    parser.add_argument("--users", type=number(int, 1, 10**8), default=500_000)
    parser.add_argument("--wallets", type=number(int, 2, 10**7), default=10_000)
    parser.add_argument("--authors", type=number(int, 1, 10**5), default=500, help=f"of {POSTS_PER_AUTHOR} posts each")
    return parser.parse_args()


def store_of(name: str, binary: str) -> Store:
    if name in QUERY_VARIANTS:
        return Borough(binary, "sled", *QUERY_VARIANTS[name])
    if name == "borough-best":
        return BestBorough(binary)
    if name.startswith("borough-"):
        return Borough(binary, name.removeprefix("borough-"))
    if name == "mongodb":
        return MongoDB()
    return Citus() if name == "citus" else Postgres()


def entry(options: argparse.Namespace, name: str) -> rounds.Entry:
    store, data = store_of(name, options.borough), Data(options.users, options.wallets, options.authors)

    def measure(servers: Servers, load: str) -> rounds.Sample:
        connections = LONE_CONNECTIONS if load.startswith("lone-") else options.connections
        with ExitStack() as stack:
            return rounds.warmed_up(stack, options, store, connections, LOADS[load], data)(servers)

    if name in QUERY_VARIANTS:
        return rounds.Entry(store, dataclasses.replace(data, users=0, wallets=0), ["query"], measure)
    return rounds.Entry(store, data, list(LOADS), measure)


def main() -> int:
    options = arguments()
    setup = {name: getattr(options, name) for name in ("connections", "wallets", "authors")} | {"keys": options.users}
    return rounds.compare(options, {name: entry(options, name) for name in options.peers}, setup)


if __name__ == "__main__":
    sys.exit(main())
