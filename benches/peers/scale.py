#!/usr/bin/env python3
"""Whether adding nodes adds throughput: clusters of 3, 6 and 12 nodes, in which each node has the same CPU quota.

The quota stands in for a small machine, so the nodes limit the rate, not the cores that they share. That holds while
the busiest node uses nearly all of its quota. Quotas need root and cgroup v1 or v2. Without them, compare the last
column instead: the requests that the cluster serves for each CPU second of its busiest node.

If the busiest node stays below its quota, lower --quota or raise --connections. A GET costs the router and the
generator more than the nodes, so on two cores GETs need the smallest quota. Small quotas understate the growth,
because an idle node takes about 1% of a core. Transfers grow more slowly than PUTs, because a node with more peers
sends smaller batches.

Each cluster first splits its shards as it would by default, which leaves shards of two widths. `--shards 8 16 32`
makes them equal. The loads `query`, `global-query` and `partition-query` read an author's latest 20 posts: by an index
of scope `collection`, by one of scope `global`, and from a sorted collection whose ids are the authors.

Needs Linux, Python 3.11 and wrk. Exits with 1 if anything failed.
"""

import argparse
import json
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

sys.dont_write_bytecode = True

import quota
import rounds
from processes import Servers, cpu_seconds
from rounds import number
from stores import wrk
from stores.borough import Borough
from stores.store import PAGE, Data, Load, Sample
from table import Column

# Longer than the pause between two automatic splits or moves.
SETTLED_SECONDS = 5
SETTINGS = {
    "BOROUGH_PLACEMENT__SETTLE": "1s",
    # A replaced shard costs CPU until it is deleted.
    "BOROUGH_PLACEMENT__KEEP_REPLACED": "2s",
    # The same in every cluster. It also keeps `borough dev` from pinning processes.
    "BOROUGH_THREADS": "1",
}
COLUMNS = (
    Column("perSecond", "requests/s", 0, ratio=True),
    Column("p99Ms", "p99, ms", 1),
    Column("nodesCpuUs", "CPU of all nodes, µs a request", 0, ratio=True),
    Column("busiestPercent", "busiest node, % of a core", 1),
    Column("unevenness", "busiest ÷ average node", 2),
    Column("perBusiestSecond", "requests per CPU second of the busiest node", 0, ratio=True),
)
LOADS = ("get", "put", "transfer", "query", "global-query", "partition-query")
WRITES = ("put", "transfer")


class Cluster(Borough):
    """`borough dev` with this many nodes. It holds the posts three times, once for each kind of query."""

    def __init__(self, options: argparse.Namespace, nodes: int, shards: int | None) -> None:
        super().__init__(options.borough, options.engine)
        self.options, self.nodes, self.shards = options, nodes, shards
        self.data = Data(options.users, options.wallets, options.authors, posts_per_author=PAGE, user_prefix="")
        self.flags += [f"--nodes={nodes}", *([f"--shards={shards}"] if shards else [])]
        self.settings |= SETTINGS
        if options.lease_reads:
            self.settings["BOROUGH_RAFT__LEASE_READS"] = "true"

    def version(self) -> str:
        led: Counter[int] = Counter()
        held: Counter[int] = Counter()
        for shard in self.status()["shards"]:
            first, last = (int(bound, 16) for bound in shard["range"])
            led[shard["leader"]] += last - first
            held.update(dict.fromkeys(shard["replicas"], last - first))
        most = [max(shares.values()) / 2**64 for shares in (led, held)]
        return f"{super().version()}; a node leads up to {most[0]:.1%} of the ids and holds up to {most[1]:.1%}"

    def fill(self, servers: Servers, data: Data) -> None:
        # A cluster of this size splits, moves replicas and transfers leaders by itself.
        self.settle(servers, SETTLED_SECONDS, self.shards or 2 * self.nodes)
        super().fill(servers, data)
        posts = list(data.tables()["posts"])
        self.command("collection", "create", "global-posts")
        self.store("global-posts", posts)
        self.index_posts("global-posts", "global")
        self.command("collection", "create", "sorted-posts", "--sort-key")
        items = ((str(post["author"]), {**post, "sort": f"{post['created']:09}"}) for _, post in posts)
        self.store("sorted-posts", items, "--sort", "sort")
        # Under a quota, filling the caches would take several rounds.
        for load in self.options.loads:
            if load not in WRITES:
                self.warm_up(servers, data, Load(load, self.options.connections, self.options.warm_up, 0))

    def sample(self, servers: Servers, request: str) -> Sample:
        options = self.options
        load = Load(request, options.connections * self.nodes, options.warm_up, options.seconds)
        return self.measure(servers, self.data, load)

    def send(self, servers: Servers, data: Data, load: Load) -> Sample:
        pids = [node["pid"] for node in json.loads(Path(servers.directory, "data/dev.json").read_text())["nodes"]]
        with ExitStack() as stack:
            for pid in pids if self.options.quota else []:
                stack.enter_context(quota.limited(pid, self.options.quota))
            self.warm_up(servers, data, load)
            before, start = [cpu_seconds(pid) for pid in pids], time.perf_counter()
            sample = self.run(servers, data, load).sample()
            used = [cpu_seconds(pid) - earlier for pid, earlier in zip(pids, before, strict=True)]
            elapsed = time.perf_counter() - start
        return sample | {
            "nodesCpuUs": sum(used) * 1e6 / sample["requests"],
            "busiestPercent": max(used) * 100 / elapsed,
            "unevenness": max(used) * len(used) / sum(used),
            "perBusiestSecond": sample["requests"] / max(used),
        }


def arguments() -> argparse.Namespace:
    parser = rounds.parser(__doc__, list(LOADS), seconds=10)
    sizes = number(int, 3, 64)
    parser.add_argument("--nodes", nargs="+", type=sizes, default=[3, 6, 12], help="ratios refer to the first")
    parser.add_argument("--shards", nargs="+", type=number(int, 0, 1024), help="for each size; 0 for automatic")
    parser.add_argument("--quota", type=number(float, 0, 1), default=0.06, help="cores for each node; 0 for no limit")
    parser.add_argument("--engine", choices=["sled", "fjall"], default="sled")
    parser.add_argument("--lease-reads", action="store_true", help="set raft.lease-reads")
    parser.add_argument("--connections", type=number(int, 1, 1000), default=32, help="for each node")
    parser.add_argument("--users", type=number(int, 1, 10**7), default=10_000)
    parser.add_argument("--wallets", type=number(int, 2, 10**7), default=50_000)
    parser.add_argument("--authors", type=number(int, 1, 10**5), default=500, help=f"of {PAGE} posts each")
    options = parser.parse_args()
    if options.shards and len(options.shards) != len(options.nodes):
        parser.error("--shards needs one number for each of --nodes")
    if 0 < options.quota < quota.CORES_MIN:
        parser.error(f"--quota must be 0, or at least {quota.CORES_MIN}")
    return options


def main() -> int:
    options = arguments()
    wrk.require()
    if options.quota and (obstacle := quota.obstacle()):
        print(f"This machine allows no CPU quotas: {obstacle}")
        options.quota = 0
    limit = f"Each node has {options.quota:.1%} of a core." if options.quota else "No quotas: compare the last column."
    print(limit, end="\n\n")
    entries = {}
    for nodes, shards in zip(options.nodes, options.shards or [0] * len(options.nodes), strict=True):
        cluster = Cluster(options, nodes, shards or None)
        name = f"{nodes} nodes" + (f", {shards} shards" if shards else "")
        entries[name] = rounds.Entry(cluster, cluster.data, list(LOADS), cluster.sample)
    connections = " / ".join(str(options.connections * nodes) for nodes in options.nodes)
    setup = {"connections": connections, "keys": options.users, "authors": options.authors, "quota": options.quota}
    return rounds.compare(options, entries, setup, COLUMNS)


if __name__ == "__main__":
    sys.exit(main())
