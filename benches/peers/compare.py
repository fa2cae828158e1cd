#!/usr/bin/env python3
"""An application's requests on PostgreSQL, Citus and Borough, from pgbench, wrk and the client libraries.

Each store keeps three copies on loopback, below TMPDIR, and acknowledges a write once two have synced it. The peers:

  postgresql-tls  a primary and two standbys with `ANY 1`, and TLS to clients and standbys. Compare `serve` with it.
                  A quarter of each server's memory is `shared_buffers`
  postgresql      the same without TLS. Compare `borough dev` with it
  citus           a coordinator and two workers, each with two such standbys, and 8 shards. It takes part if the
                  PostgreSQL whose `initdb` is on the PATH has the extension, in version 11.2 or later
  defaults        `borough dev`: sled, 8 shards and a separate router
  serve           `borough serve` on three addresses, with TLS and tokens
  serve-split     the same after `borough cluster split`
  best            `borough dev --start-small --embedded-router` on fjall, with leader leases and no automatic splits
  best-8-shards   the same with 8 shards

Every server is sized for a machine with 4 GiB, and the output lists the settings. All stores run at once and take
turns. Before the first turn, every copy reads all its data. Before each, the store's files are read into the page
cache, and after each write load the store may finish its background work. A round of writes lasts 100 seconds,
because fjall compacts after about every 300,000 writes; below 3,000 a second, raise --write-seconds. PostgreSQL's
checkpoints are minutes apart, and need `long-put`.

Requests choose uniformly among the users, wallets and authors. They all go to one router, which is the leader's if one
node leads every shard. Writes to Borough carry idempotency keys, as its client libraries send them. A load whose name
starts with `lone-` uses two connections, and `long-put` runs for minutes.

In a load whose name starts with `node-` or `python-`, one program makes as many concurrent calls as there are
connections, and its CPU time is shown too. It uses one Borough client with the default settings, or pg or psycopg with
prepared statements and a connection for each concurrent call. Python uses asyncio. These loads warm up for at least
three seconds, and have no latencies. Only their `get` and `query` run by default.

`disk-get` and `disk-put` follow with new stores, one at a time. A cgroup limits each server's memory, page cache
included, and there is ten times as much data. They need root, and are for `postgresql` and `serve` with their variants.

wrk corrects latencies for the requests that a waiting connection could not send, and this script corrects pgbench's
log in the same way. The range of a ratio compares each round with the same round of the first peer.

Errors and refusals do not count as requests. Every query must return 20 posts, transfers must keep the wallets' sum,
and every acknowledged sign-up must have its account. Exits with 1 if anything failed or was left out.
"""

import argparse
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path

sys.dont_write_bytecode = True

import memory
import picture
import rounds
import table
from processes import Servers, runs
from rounds import number
from stores import application, wrk
from stores.borough import BestBorough, Borough
from stores.citus import Citus
from stores.postgres import Postgres
from stores.serve import Serve
from stores.store import DOCUMENT_BYTES, POSTS_PER_AUTHOR, Data, Load, Sample, Store, warm_files

LONE_CONNECTIONS = 2
# Larger documents load faster, but from 2 kB on PostgreSQL would move them to a second table.
LARGE_USER_BYTES = 1000
# With more, Borough's write buffers grow, and it compacts only every few minutes.
SERVER_MEMORY_BYTES = 4 << 30
DATA_PER_MEMORY = 10
WRITES = ("put", "sign-up", "transfer")
DISK_LOADS = {"disk-get": "Read a document from disk", "disk-put": "Overwrite a document on disk"}
REQUESTS = {
    "get": "Read a document",
    "put": "Write a document",
    "mix": "95% reads, 5% writes",
    "sign-up": "Sign up with a unique email",
    "transfer": "Transfer between two wallets",
    "query": "An author's latest 20 posts",
}
# The title and the interface of each.
LANGUAGES = {"node": ("Node.js", "typescript"), "python": ("Python", "asyncio")}
PROGRAM_LOADS = {
    f"{prefix}-{name}": f"{title}, from {language}"
    for prefix, (language, _) in LANGUAGES.items()
    for name, title in REQUESTS.items()
}
LOADS = {
    **REQUESTS,
    **{f"lone-{name}": f"{title}, two connections" for name, title in REQUESTS.items()},
    **PROGRAM_LOADS,
    "long-put": "Write a document, sustained",
    **DISK_LOADS,
}
USUAL_LOADS = [*REQUESTS, "lone-get", "lone-query", "node-get", "node-query", "python-get", "python-query"]
# Each has a title, and is made from the path of Borough's binary.
PEERS: dict[str, tuple[str, Callable[[str], Store]]] = {
    "postgresql": ("PostgreSQL", lambda _: Postgres()),
    "postgresql-tls": ("PostgreSQL with TLS", lambda _: Postgres(has_tls=True)),
    "citus": ("Citus", lambda _: Citus()),
    "defaults": ("Defaults", lambda binary: Borough(binary, "sled")),
    "serve": ("`borough serve`", Serve),
    "serve-split": ("`serve` after a split", lambda binary: Serve(binary, is_split=True)),
    "best": ("Best settings", BestBorough),
    "best-8-shards": ("Best with 8 shards", lambda binary: BestBorough(binary, shards=8)),
}
USUAL_PEERS = ["postgresql-tls", "serve", "serve-split", "postgresql", "citus", "defaults", "best", "best-8-shards"]
LARGE_PEERS = ["postgresql-tls", "serve", "postgresql", "best"]
# A table leaves out the rows whose cell is empty.
TABLES: dict[str, Callable[[table.Row], str]] = {
    "Requests a second": table.rate,
    "Requests a second, with the servers' CPU in µs": lambda row: f"{table.rate(row)} ({row['cpuUs']['median']:,.0f})",
    "CPU of a call in µs, as servers + client": lambda row: (
        f"{row['cpuUs']['median']:,.0f} + {row['generatorCpuUs']['median']:,.0f}" * (row["load"] in PROGRAM_LOADS)
    ),
    "Times the first column, with the range of the rounds": lambda row: table.times(row["ratio"]["perSecond"]),
    "p50 / p99 / longest, in ms": lambda row: (
        f"{row['p50Ms']['median']:,.2f} / {row['p99Ms']['median']:,.1f} / {row['maxMs']['max']:,.0f}"
        if "p50Ms" in row
        else ""
    ),
}


def store_of(peer: str, binary: str) -> Store:
    """`peer` is a name, which for Borough may be followed by another binary and by settings, with commas between."""
    name, *words = peer.split(",")
    if name not in PEERS:
        raise ValueError(f"{name!r} is none of {', '.join(PEERS)}")
    store = PEERS[name][1](binary)
    if not isinstance(store, Borough):
        if words:
            raise ValueError(f"{name} takes no binary or settings")
        return store
    for word in words:
        if setting := re.fullmatch(r"(BOROUGH_\w+)=(.*)", word):
            store.settings[setting[1]] = setting[2]
        elif runs(path := os.path.abspath(os.path.expanduser(word))):
            store.binary = path
        else:
            raise ValueError(f"{word!r} is neither BOROUGH_SETTING=VALUE nor a program")
    return store


def arguments() -> argparse.Namespace:
    parser = rounds.parser(__doc__, list(LOADS), seconds=5)
    parser.set_defaults(loads=None, rounds=3, warm_up=1, rest=1800)
    add = parser.add_argument
    add("--peers", nargs="+", metavar="NAME[,BINARY][,SETTING=VALUE]", help=f"{', '.join(PEERS)}; ratios to the first")
    add("--connections", type=number(int, LONE_CONNECTIONS, 90), default=64)
    size = parser.add_mutually_exclusive_group()
    size.add_argument("--users", type=number(int, 1, 10**8), default=300_000)
    size.add_argument("--gigabytes", type=number(float, 0.001, 10**5), help="of users; measures one peer at a time")
    add("--wallets", type=number(int, 2, 10**7), default=10_000)
    add("--authors", type=number(int, 1, 10**5), default=500, help=f"of {POSTS_PER_AUTHOR} posts each")
    add("--write-seconds", type=number(int, 1, 3600), default=100, help="in place of --seconds, for loads of writes")
    add("--memory", type=number(int, 256, 10**6), default=512, help="MiB of each server, for the disk- loads")
    add("--disk-users", type=number(int, 1, 10**9), help="for the disk- loads; default: ten times the memory")
    add("--long-seconds", type=number(int, 1, 3600), default=300, help="of long-put, all rounds together")
    add("--picture", metavar="FILE", help="draw the rates and p99 as SVG")
    options = parser.parse_args()
    usual = [name for name in USUAL_PEERS if name != "citus" or not Citus().missing()]
    large = ["long-put"] if options.gigabytes else DISK_LOADS if os.geteuid() == 0 else []
    options.loads = options.loads or [*USUAL_LOADS, *large]
    try:
        peers = options.peers or (LARGE_PEERS if options.gigabytes else usual)
        options.stores = {peer: store_of(peer, options.borough) for peer in peers}
    except ValueError as error:
        parser.error(f"--peers: {error}")
    for file in filter(None, (options.json, options.picture)):
        if not Path(file).parent.is_dir():
            parser.error(f"the folder of {file} does not exist")
    return options


def load_of(options: argparse.Namespace, name: str) -> Load:
    request = re.sub(f"^(lone|long|disk|{'|'.join(LANGUAGES)})-", "", name)
    if name.startswith("lone-"):
        return Load(request, LONE_CONNECTIONS, options.warm_up, options.seconds)
    seconds = options.write_seconds if request in WRITES else options.seconds
    if name.startswith("long-"):
        seconds = max(1, options.long_seconds // options.rounds)
    interface = LANGUAGES[name.split("-")[0]][1] if name in PROGRAM_LOADS else ""
    return Load(request, options.connections, options.warm_up, seconds, interface)


def entry(options: argparse.Namespace, store: Store, data: Data) -> rounds.Entry:
    takes_turns = not options.gigabytes

    def measure(servers: Servers, name: str) -> Sample:
        if takes_turns:
            warm_files(servers.directory)
        sample = store.measure(servers, data, load := load_of(options, name))
        if takes_turns and load.request in WRITES and (name in WRITES or load.interface):
            servers.rest(options.rest)
        return sample

    if takes_turns:
        store.memory_bytes = SERVER_MEMORY_BYTES
    loads = [name for name in LOADS if name not in DISK_LOADS]
    if isinstance(store, Citus):
        # Its transfer is a script of pgbench.
        loads = [name for name in loads if name not in ("node-transfer", "python-transfer")]
    return rounds.Entry(store, data, loads, measure, lambda _: store.warm_caches())


def disk_entry(options: argparse.Namespace, store: Store) -> rounds.Entry:
    store.memory_bytes = limit = options.memory << 20
    users = options.disk_users or DATA_PER_MEMORY * limit // LARGE_USER_BYTES
    data = Data(users, wallets=2, authors=1, user_bytes=LARGE_USER_BYTES, user_prefix="")

    def measure(servers: Servers, name: str) -> Sample:
        return store.measure(servers, data, load_of(options, name))

    def evict(servers: Servers) -> None:
        # The pages that other processes have written do not count towards a server's limit.
        memory.evict(Path(servers.directory), sync=True)

    return rounds.Entry(store, data, list(DISK_LOADS), measure, evict, limit)


def main() -> int:
    options = arguments()
    wrk.require()
    for interface in {load_of(options, name).interface for name in options.loads} - {""}:
        for store in options.stores.values():
            application.require(store, interface)
    users, user_bytes = options.users, DOCUMENT_BYTES
    if options.gigabytes:
        users, user_bytes = round(options.gigabytes * 1e9 / LARGE_USER_BYTES), LARGE_USER_BYTES
    data = Data(users, options.wallets, options.authors, user_bytes=user_bytes, user_prefix="")
    setup = {name: getattr(options, name) for name in ("connections", "wallets", "authors", "write_seconds", "long_seconds")}
    entries = {peer: entry(options, store, data) for peer, store in options.stores.items()}
    setup |= {"keys": users, "value_bytes": user_bytes}
    alone = [(peer, entries.pop(peer)) for peer in options.stores if options.gigabytes]
    # The nodes of `borough dev` cannot be limited one by one.
    limited = [peer for peer in options.stores if peer.startswith(("postgresql", "serve"))]
    alone += [(peer, disk_entry(options, store_of(peer, options.borough))) for peer in limited]
    told = rounds.collect(options, entries, setup, alone=alone)
    if told["rows"]:
        titles = LOADS | {name: title for name, (title, _) in PEERS.items()}
        for caption, cell in TABLES.items():
            if rows := list(filter(cell, told["rows"])):
                print(f"\n{caption}:\n\n{table.by_peer(rows, titles, cell)}")
        if options.picture:
            Path(options.picture).write_text(picture.draw(told) + "\n", encoding="utf-8")
    return 1 if told["failures"] else 0


if __name__ == "__main__":
    sys.exit(main())
