"""Takes three machines with one large shard through a repair, a failover, a backup, a split and more, under load.

Three `borough serve` run on this machine. The default size should fit into 64 GB of disk, and `--random-percent 100`
needs about 150 GB. `--size 20MB --rate 50` tries the script.

  load      fills the only shard
  repair    destroys a machine, and replaces it with a new one
  purge     deletes a document, and has every replica rewritten
  restart   kills the leader, and starts it with a cold page cache
  failover  sends PATCHes for ten seconds while it evicts all files from the page cache, and then kills the leader
  backup    takes a full backup, and verifies it
  split     makes the first split. Automatic splits are off, because the machines share a disk
  undo      takes a full backup, overwrites the 1,000 documents of one id, and restores that id to the time before
  export    compares every byte of every document, and the replicas with each other

The steps between the load and the export run under steady PUTs, and print their time and the longest write. The figure
`snapshots sent / data` should be about 1 for the repair, and 0 for the restart. For a failover with data on disk, `--set`
a small `cache-bytes` and `engine-cache-bytes`.
"""

import argparse
import contextlib
import dataclasses
import json
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import documents
import memory
import options
from cluster import call
from documents import Collection
from figures import Figures
from machines import Machines, number
from nodes import Failure, Node, expect
from steps import Data, Steps

STEPS = ["load", "repair", "purge", "restart", "failover", "backup", "split", "undo", "export"]
# One run of the load generator, after which it reports.
SLICE_SECONDS = 5
# The load writes to so many ids that it seldom repeats one, which is the worst case for a snapshot and a journal.
LOAD_KEYS = 2_000_000
PATCH_SECONDS = 10
TENANT_DOCUMENTS = 1000
# A step that is slower hangs.
BYTES_PER_SECOND_MIN = 1e6


class ShardSteps(Steps):
    cluster: Machines
    writes_per_second = 0
    victim: Node

    def run(self, step: str) -> None:
        self.cluster.allow(600)
        self.victim = self.cluster.leader() if step in ("restart", "failover") else self.cluster.nodes[-1]
        self.cluster.avoid(self.victim)
        super().run(step)

    @contextlib.contextmanager
    def probing(self) -> Iterator[None]:
        self.cluster.allow(600 + self.data.size() / BYTES_PER_SECOND_MIN)
        with super().probing(), contextlib.nullcontext() if self.step in ("load", "export") else self.writing():
            yield

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """PUTs at a fixed rate during the block, which begins once they flow."""
        cluster, stop = self.cluster, threading.Event()
        reports: list[Any] = []
        command = [str(cluster.binary), "bench", "--collection=traffic", f"--keys={LOAD_KEYS}", "--no-preload", "--json"]
        command += ["--mix=put=1", f"--rate={self.writes_per_second}", f"--seconds={SLICE_SECONDS}", "--warm-up=0"]

        def write() -> None:
            while not stop.is_set():
                seed = f"--seed={time.time_ns() % 2**32}"
                ended = subprocess.run([*command, seed], env=cluster.environment(), capture_output=True, check=False)
                if not ended.stdout:
                    raise Failure(f"the load failed: {ended.stderr[-1000:]!r}")
                reports.append(json.loads(ended.stdout))

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                cluster.wait("the load runs", lambda: reports or writer.done())
                if writer.done():
                    writer.result()
                yield
            finally:
                stop.set()
        writer.result()
        requests = sum(report["all"]["requests"] for report in reports)
        self.report("PUTs/s of the load", requests / sum(report["seconds"] for report in reports))
        self.report("their worst p99 in 5 s, ms", max(report["all"]["p99Us"] for report in reports) / 1e3)

    @contextlib.contextmanager
    def timed(self, name: str) -> Iterator[None]:
        started = time.monotonic()
        yield
        self.report(name, time.monotonic() - started)

    def snapshot_bytes(self, nodes: list[Node]) -> float:
        lines = (line for node in nodes for line in call(f"http://{node.admin}/metrics").text.splitlines())
        return sum(float(line.split()[1]) for line in lines if line.startswith('borough_moved_bytes_total{way="snap'))

    def load(self) -> None:
        with self.rate("MB/s", self.data.size() / 1e6):
            self.put(self.data.kept, self.data.kept.count)
        expect(len(self.cluster.status()["shards"]), 1, "the number of shards")

    def repair(self) -> None:
        """A machine is lost with its disk, and a new one takes its place."""
        cluster, lost = self.cluster, self.victim
        cluster.destroy(lost)
        others = list(cluster.nodes)
        before = self.snapshot_bytes(others)
        with self.timed("three copies again, s"):
            with cluster.command("cluster", "remove", lost.address, "--when-replaced", "--wait", stdout=subprocess.DEVNULL):
                cluster.add_node(after=number(lost.directory))
            cluster.wait("every machine has every shard", cluster.is_whole)
        self.report("snapshots sent / data", (self.snapshot_bytes(others) - before) / self.data.size())

    def purge(self) -> None:
        """After a deletion, so that every replica is rewritten."""
        kept = self.data.kept
        self.cluster.write(kept.name, [{"delete": {"id": documents.key(kept.count - 1)}}])
        kept.count -= 1
        self.data.save(self.directory / "data.json")
        with self.timed("until done, s"):
            self.cluster.run("cluster", "purge", "--wait")

    def restart(self) -> None:
        """`kill -9` of the leader, and a start with a cold page cache."""
        cluster, leader = self.cluster, self.victim
        others = [node for node in cluster.nodes if node is not leader]
        before = self.snapshot_bytes(others)
        leader.kill()
        memory.evict(leader.directory, sync=True)
        with self.timed("ready and caught up, s"):
            leader.start()
            cluster.wait_ready()
            cluster.wait("every machine has every shard", cluster.is_whole)
        self.report("snapshots sent / data", (self.snapshot_bytes(others) - before) / self.data.size())

    def failover(self) -> None:
        """A follower must apply the PATCHes before it can serve, and reads their documents from the disk for that."""
        cluster, leader, requests = self.cluster, self.victim, self.directory / "requests.json"
        # The documents keep their content.
        patch = {"method": "PATCH", "path": "/v1/kept/{key}", "body": {"version": 0}}
        patch["headers"] = {"content-type": "application/merge-patch+json"}
        requests.write_text(json.dumps({"patch": patch}))
        arguments = [f"--requests={requests}", "--mix=patch=1", f"--keys={self.data.kept.count}", "--preloaded", "--json"]
        arguments += ["--warm-up=0", f"--seconds={PATCH_SECONDS}", f"--seed={time.time_ns() % 2**32}"]
        memory.evict(cluster.directory, sync=True)
        usual, cluster.evicts_every = cluster.evicts_every, 0.1
        try:
            self.report("PATCHes/s", json.loads(cluster.run("bench", *arguments))["perSecond"])
        finally:
            cluster.evicts_every = usual
        leader.kill()
        with self.timed("until a write succeeds, s"):
            cluster.request("PUT", "/v1/probes/failover", {})
        cluster.request("DELETE", "/v1/probes/failover")
        leader.start()
        cluster.wait_ready()
        cluster.wait("every machine has every shard", cluster.is_whole)

    def backup(self) -> None:
        location = self.directory / "backup"
        shutil.rmtree(location, ignore_errors=True)
        with self.timed("until done, s"):
            self.cluster.run("backup", "run", f"--to={location}", "--one-off", "--full")
        self.cluster.run("backup", "verify", f"--from={location}")
        shutil.rmtree(location)

    def split(self) -> None:
        shards = self.cluster.status()["shards"]
        expect(len(shards), 1, "the number of shards")
        with self.timed("until done, s"):
            self.cluster.run("cluster", "split", str(shards[0]["id"]), "--wait")
        expect(len(self.cluster.status()["shards"]), 2, "the number of shards")

    def undo(self) -> None:
        """The tenant's documents are newer than the backup, so the command must first take an incremental one."""
        cluster, location = self.cluster, self.directory / "chain"
        right = Collection("tenants", self.data.kept.document_bytes, TENANT_DOCUMENTS)
        wrong = dataclasses.replace(right, overwritten=[TENANT_DOCUMENTS])

        def write(documents_of_tenant: Collection) -> list[str]:
            lines = documents_of_tenant.lines(TENANT_DOCUMENTS, b'"tenant":"acme",')
            cluster.run("import", "tenants", "-", "--replace", "--id=tenant", "--sort=id", lines=lines)
            return cluster.run("export", "tenants").splitlines()

        shutil.rmtree(location, ignore_errors=True)
        write(wrong)
        cluster.run("backup", "run", f"--to={location}", "--full")
        wanted = write(right)
        # `--at` takes whole seconds.
        before = int(time.time()) + 1
        cluster.wait("that second has passed", lambda: time.time() > before + 1)
        expect(write(wrong) == wanted, False, "the tenant's documents being right after the mistake")
        with self.timed("until done, s"):
            cluster.run("restore", f"--from={location}", "--partition=acme", f"--at={before}", "--yes")
        expect(cluster.run("export", "tenants").splitlines(), wanted, "the tenant's documents")

    def export(self) -> None:
        """Compares every byte with the model, and the replicas with each other."""
        super().export()
        self.cluster.run("cluster", "check")


def parse() -> argparse.Namespace:
    parser = options.parser(__doc__, "target/one-shard")
    add = parser.add_argument
    add("--size", type=options.size, default="17.2GB", help="of the documents (default: %(default)s, which is 16 GiB)")
    add("--document-bytes", type=int, default=4000, help="default: %(default)s")
    add("--random-percent", type=int, default=10, help="of each document; the rest compresses (default: %(default)s)")
    add("--rate", type=int, default=1000, help="PUTs a second during each step (default: %(default)s)")
    add("--steps", type=lambda text: text.split(","), default=STEPS, help=f"default: {','.join(STEPS)}")
    add("--keep", action="store_true", help="keep the data; a run with the same size and engine continues with it")
    args = parser.parse_args()
    if unknown := set(args.steps) - set(STEPS):
        parser.error(f"unknown steps: {', '.join(sorted(unknown))}")
    if not documents.BYTES_MIN <= args.document_bytes <= min(documents.BYTES_MAX, args.size // 100):
        parser.error(f"--document-bytes must be {documents.BYTES_MIN} to {documents.BYTES_MAX}, and 1% of --size at most")
    if not 0 <= args.random_percent <= 100 or args.rate < 1:
        parser.error("--random-percent must be 0 to 100, and --rate at least 1")
    return args


def main() -> int:
    args = parse()
    name = f"{args.engine}-{args.size / 1e6:g}MB-{args.document_bytes}"
    directory = args.dir.resolve() / name
    model = directory / "data.json"
    if loaded := model.exists():
        data = Data.open(model)
    else:
        shutil.rmtree(directory, ignore_errors=True)
        kept = Collection("kept", args.document_bytes, args.size // args.document_bytes, [], args.random_percent)
        data = Data(kept, Collection("dropped", args.document_bytes, 0))
    # The machines share a disk, so the shard would split early.
    settings = {"engine": args.engine, "placement.auto-split": "false", "router.drain-delay": "0s"} | dict(args.set)
    cluster = Machines(args.binary, directory / "nodes", directory.parent / "logs" / name, settings, None)
    steps = ShardSteps(cluster, directory, data, Figures(), 0)
    steps.writes_per_second = args.rate
    print(f"{data.size() / 2**30:.2f} GiB in {data.kept.count:,} documents on {args.engine}, logs in {cluster.logs}")
    print(f"Three copies on one disk; {data.kept.random_percent}% of each document is random, and the rest compresses")
    print(f"{args.rate} PUTs a second during each step but load and export", flush=True)
    step = "start"
    try:
        cluster.start()
        for step in ([] if loaded else ["load"]) + [step for step in args.steps if step != "load"]:
            steps.run(step)
            data.save(model)
    except (Failure, OSError) as failure:
        print(f"{step} FAILED: {failure}")
        return 1
    finally:
        cluster.stop()
        if not args.keep:
            shutil.rmtree(directory, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
