"""The steps of the large run. Each changes or reads the data, checks the result, and reports its figures."""

import contextlib
import dataclasses
import json
import random
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import memory
from documents import GROUP_DOCUMENTS, Collection, key
from figures import Aim, Figures
from nodes import Cluster, Failure, disk_bytes, expect

# In this order every step starts with the full data, and only the backup is a second copy of it.
STEPS = ["load", "read", "overwrite", "expire", "index", "kill", "split"]
STEPS += ["backup", "delete", "restore", "join", "export"]
KILLING_STEPS = ("kill", "repair", "restart", "failover")
HALF_THE_RATE = Aim("ratio at least 0.5", lambda ratio: ratio >= 0.5, of_ratio=True)
NO_STALL = Aim("below 1 s", lambda seconds: seconds < 1)
SERVING = Aim("at most 10 s", lambda seconds: seconds <= 10)
TWICE_THE_DATA = Aim("at most 2", lambda times: times <= 2)
# Enough to keep two cores busy. With more, the longest write would measure the import's queue.
REQUESTS_AT_ONCE = 8
PROBES = 256
SAMPLED_DOCUMENTS = 500
# A node that writes less in this time is not compacting.
QUIET_SECONDS, QUIET_BYTES = 5, 10_000_000


@dataclasses.dataclass
class Data:
    """Two halves. `kept` is overwritten and indexed, and `dropped` is deleted whole."""

    kept: Collection
    dropped: Collection

    def collections(self) -> list[Collection]:
        return [collection for collection in (self.kept, self.dropped) if collection.count]

    def size(self) -> int:
        return self.kept.size() + self.dropped.size()

    def save(self, path: Path) -> None:
        path.write_text(json.dumps(dataclasses.astuple(self)))

    @staticmethod
    def open(path: Path) -> "Data":
        return Data(*(Collection(*fields) for fields in json.loads(path.read_text())))


class Steps:
    def __init__(self, cluster: Cluster, directory: Path, data: Data, figures: Figures, seconds: float) -> None:
        self.cluster, self.directory, self.data, self.figures, self.seconds = cluster, directory, data, figures, seconds
        self.step = ""

    def run(self, step: str) -> None:
        cluster, started = self.cluster, time.monotonic()
        self.step, cluster.samples = step, []
        # Only a step that hangs is this slow.
        cluster.allow(600 + self.data.size() / 5e6)
        # A restore replaces the nodes.
        before = {} if step == "restore" else cluster.used()
        with contextlib.nullcontext() if step == "restore" else self.probing():
            getattr(self, step)()
        cluster.watch()
        used = cluster.used()
        used.subtract(before)
        self.report("whole step, s", time.monotonic() - started)
        self.report("CPU of the nodes, s", used["cpu"])
        self.report("read from disk, MB", used["read_bytes"] / 1e6)
        self.report("written to disk, MB", used["write_bytes"] / 1e6)
        peak = {name: max(sample[name] for sample in cluster.samples) for name in cluster.samples[0]}
        self.report("peak disk use, MB", peak["disk"] / 1e6)
        self.report("peak memory of a node, MB", peak["memory"] / 1e6)
        self.report("peak open files of a node", peak["files"])
        self.check()

    def report(self, name: str, value: float, aim: Aim | None = None) -> None:
        self.figures.add(f"{self.step}: {name}", value, aim)

    @contextlib.contextmanager
    def rate(self, name: str, amount: float, aim: Aim | None = None) -> Iterator[None]:
        started = time.monotonic()
        yield
        self.report(name, amount / (time.monotonic() - started), aim)

    @contextlib.contextmanager
    def probing(self) -> Iterator[None]:
        """Writes small documents in turn during the block, to find stalls and lost writes."""
        cluster, stop, waits = self.cluster, threading.Event(), [0.0]
        written = {key(number): {"id": key(number), "time": 0.0} for number in range(PROBES)}
        lines = [json.dumps(probe).encode() + b"\n" for probe in written.values()]
        cluster.run("import", "probes", "-", "--replace", lines=lines)

        def probe() -> None:
            while not stop.wait(0.02):
                name, started = key(len(waits) % PROBES), time.monotonic()
                written[name] = {"id": name, "time": started}
                cluster.request("PUT", f"/v1/probes/{name}", written[name])
                waits.append(time.monotonic() - started)

        pool = ThreadPoolExecutor()
        writer = pool.submit(probe)
        try:
            yield
        finally:
            stop.set()
            pool.shutdown(wait=False)
        writer.result()
        cluster.check("probes", written)
        self.report("longest write, s", max(waits), None if self.step in KILLING_STEPS else NO_STALL)

    def check(self) -> None:
        for collection in self.data.collections():
            size = self.cluster.request("GET", f"/v1/{collection.name}:size")
            expect(size["bytes"], collection.size(), f"the size of {collection.name}")
            self.check_sample(collection, range(collection.count))

    def check_sample(self, collection: Collection, numbers: range) -> None:
        sample = random.sample(numbers, min(SAMPLED_DOCUMENTS, len(numbers)))
        wanted = {key(n): json.loads(collection.document(n)) if n < collection.count else None for n in sample}
        self.cluster.check(collection.name, wanted)

    def put(self, collection: Collection, count: int, *options: str, more: bytes = b"") -> None:
        arguments = [collection.name, "-", "--format=ndjson", f"--concurrency={REQUESTS_AT_ONCE}", *options]
        self.cluster.run("import", *arguments, lines=collection.lines(count, more))

    def wait_for_removal(self) -> None:
        live = self.data.kept.count + self.data.dropped.count + PROBES
        self.cluster.wait(f"{live} documents are left", lambda: self.cluster.stored_documents() == live)

    def report_disk(self) -> None:
        """Space comes back in the background, so this waits for it, but at most 400 s in a run of 20 GB."""
        live, started = self.data.size(), time.monotonic()
        patience = max(self.seconds, self.data.kept.size() / 25e6)

        def times() -> float:
            return disk_bytes(self.cluster.directory) / live

        self.report("disk use / live data, at once", times())
        self.cluster.wait("space is free", lambda: times() <= 2 or time.monotonic() > started + patience)
        self.report("wait for space, s", time.monotonic() - started)
        self.report("disk use / live data", times(), TWICE_THE_DATA)

    def load(self) -> None:
        with self.rate("MB/s", self.data.size() / 1e6, HALF_THE_RATE):
            for collection in self.data.collections():
                self.put(collection, collection.count)
        self.report_disk()

    def read(self) -> None:
        """At once, while compactions catch up with the step before, and again after them."""
        self.read_cold("at once")
        self.wait_for_compactions()
        self.read_cold("at rest")

    def wait_for_compactions(self) -> None:
        cluster, started = self.cluster, time.monotonic()

        def is_quiet() -> bool:
            before = cluster.used()
            time.sleep(QUIET_SECONDS)
            return (cluster.used() - before)["write_bytes"] < QUIET_BYTES

        cluster.wait("the compactions have ended", is_quiet)
        self.report("wait for compactions, s", time.monotonic() - started - QUIET_SECONDS)

    def read_cold(self, when: str) -> None:
        """Evicts all the while, or the smaller run would soon find half of its data in the page cache."""
        cluster, usual = self.cluster, self.cluster.evicts_every
        memory.evict(cluster.directory, sync=True)
        cluster.evicts_every, before, reports = 0.1, cluster.used(), []
        try:
            for collection in self.data.collections():
                options = [f"--collection={collection.name}", f"--keys={collection.count}", "--preloaded", "--json"]
                options += ["--mix=get=1", "--warm-up=0", f"--seconds={self.seconds / 2}", "--connections=32"]
                reports.append(json.loads(cluster.run("bench", *options, f"--seed={random.getrandbits(32)}")))
        finally:
            cluster.evicts_every = usual
        requests = sum(report["all"]["requests"] for report in reports)
        self.report(f"cold GETs/s {when}", requests / sum(report["seconds"] for report in reports), HALF_THE_RATE)
        self.report(f"p99 {when}, ms", max(report["all"]["p99Us"] for report in reports) / 1e3)
        self.report(f"kB read for each {when}", (cluster.used() - before)["read_bytes"] / requests / 1e3)

    def overwrite(self) -> None:
        kept = self.data.kept
        kept.overwritten.append(kept.count)
        with self.rate("MB/s", kept.size() / 1e6, HALF_THE_RATE):
            self.put(kept, kept.count, "--replace")
        self.report_disk()

    def expire(self) -> None:
        """Adds a twentieth to the data, all with one expiry time."""
        cluster, kept = self.cluster, self.data.kept
        expiring = Collection("expiring", kept.document_bytes, kept.count // 10)
        # The time must be known before the import, so a part of it is timed first.
        started = time.monotonic()
        self.put(expiring, expiring.count // 5, "--expires=expires", more=b'"expires":%d,' % (time.time() + 600))
        deadline = int(time.time() + (time.monotonic() - started) * 8 + 5)
        self.put(expiring, expiring.count, "--replace", "--expires=expires", more=b'"expires":%d,' % deadline)
        cluster.wait("the documents are due", lambda: time.time() >= deadline - 0.5)
        due = cluster.stored_documents() - kept.count - self.data.dropped.count - PROBES
        if due < expiring.count:
            print(f"the import outlasted the expiry time, so only {due} documents are timed")
        cluster.wait("the documents have expired", lambda: time.time() >= deadline)
        with self.rate("documents removed/s", due, HALF_THE_RATE):
            self.wait_for_removal()
        self.check_sample(dataclasses.replace(expiring, count=0), range(expiring.count))

    def index(self) -> None:
        kept = self.data.kept
        with self.rate("documents/s", kept.count):
            self.cluster.run("index", "create", kept.name, "byGroup", "--field=group:number", "--wait")
        self.check_index()

    def check_index(self) -> None:
        kept = self.data.kept
        if not self.cluster.request("GET", f"/admin/v1/collections/{kept.name}/indexes")["items"]:
            return
        for number in random.sample(range(kept.count), 10):
            group = number // GROUP_DOCUMENTS
            found = self.cluster.run("list", kept.name, f"--filter=group={group}").encode().splitlines()
            members = range(group * GROUP_DOCUMENTS, min((group + 1) * GROUP_DOCUMENTS, kept.count))
            expect(sorted(found), sorted(map(kept.document, members)), f"group {group}")
        expect(int(self.cluster.run("count", kept.name, "--filter=group>=0")), kept.count, "the rows of the index")

    def kill(self) -> None:
        """Right after writes, so that there is a log to replay, and with a cold page cache."""
        cluster, kept, node = self.cluster, self.data.kept, self.cluster.nodes[0]
        kept.overwritten.append(kept.count // 20)
        self.put(kept, kept.count // 20, "--replace")
        node.kill()
        memory.evict(node.directory, sync=True)
        started = time.monotonic()
        node.start()
        # A hundred documents reach every shard.
        self.check_sample(kept, range(min(100, kept.count)))
        self.report("serving, s", time.monotonic() - started, SERVING)
        cluster.wait("the node is ready", lambda: node.answers("readyz"))
        self.report("ready, s", time.monotonic() - started)
        self.check_sample(kept, range(kept.count // 20))

    def split(self) -> None:
        shards = self.cluster.status()["shards"]
        largest = max(shards, key=lambda shard: shard["bytes"])
        with self.rate("MB/s", largest["bytes"] / 1e6):
            self.cluster.run("cluster", "split", str(largest["id"]), "--wait")
        expect(largest["id"] in (shard["id"] for shard in self.cluster.status()["shards"]), False, "the old shard")
        self.check_index()

    def backup(self) -> None:
        shutil.rmtree(self.directory / "backup", ignore_errors=True)
        with self.rate("MB/s", self.data.size() / 1e6):
            self.cluster.run("backup", "run", f"--to={self.directory / 'backup'}", "--one-off", "--full")
        self.data.save(self.directory / "backup.json")
        self.report("size / live data", disk_bytes(self.directory / "backup") / self.data.size())

    def delete(self) -> None:
        """A tenth of `kept` by id, and then `dropped` as a whole."""
        cluster, kept, dropped = self.cluster, self.data.kept, self.data.dropped
        numbers = range(kept.count - kept.count // 10, kept.count)

        def delete(first: int) -> None:
            cluster.write(kept.name, [{"delete": {"id": key(number)}} for number in numbers[first : first + 100]])

        with self.rate("documents/s, by id", len(numbers), HALF_THE_RATE), ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
            for _ in pool.map(delete, range(0, len(numbers), 100)):
                cluster.watch()
        kept.count = numbers.start
        self.check_sample(kept, numbers)
        if dropped.count:
            with self.rate("MB/s, a collection", dropped.size() / 1e6, HALF_THE_RATE):
                cluster.run("collection", "delete", dropped.name, "--yes")
                dropped.count = 0
                self.wait_for_removal()
        self.report_disk()
        self.check_index()

    def restore(self) -> None:
        """Into a new cluster. The old one and then the backup are removed, to make room."""
        cluster, model = self.cluster, self.directory / "backup.json"
        if not model.exists():
            raise Failure("there is no backup")
        cluster.stop()
        shutil.rmtree(cluster.directory)
        cluster.start()
        self.data = Data.open(model)
        with self.rate("MB/s", self.data.size() / 1e6):
            cluster.run("restore", f"--from={self.directory / 'backup'}")
        model.unlink()
        shutil.rmtree(self.directory / "backup")
        self.check_index()

    def join(self) -> None:
        cluster = self.cluster
        node = cluster.add_node()
        cluster.wait("the new node is ready", lambda: node.answers("readyz"))
        preview = "/admin/v1/rebalances?validateOnly=true"
        cluster.wait("there are shards to move", lambda: cluster.request("POST", preview)["moves"])
        started = time.monotonic()
        cluster.run("cluster", "rebalance", "--yes")
        status = cluster.status()
        seconds = time.monotonic() - started
        new = next(member["id"] for member in status["nodes"] if member["addr"] == node.address)
        moved = [shard for shard in status["shards"] if shard["replicas"] == [new]]
        if len(moved) < len(status["shards"]) // len(cluster.nodes):
            raise Failure(f"the new node has only {len(moved)} of {len(status['shards'])} shards")
        self.report("MB/s", self.data.size() * len(moved) / len(status["shards"]) / 1e6 / seconds)
        self.report_disk()
        self.check_index()

    def export(self) -> None:
        """Compares every byte of every document."""
        with self.rate("MB/s", self.data.size() / 1e6):
            for collection in self.data.collections():
                self.compare(collection)

    def compare(self, collection: Collection) -> None:
        seen, prefix = bytearray(collection.count), len(b'{"id":"load-')
        pipe = {"stdout": subprocess.PIPE, "bufsize": 1 << 20, "pipesize": 1 << 20}
        with self.cluster.command("export", collection.name, **pipe) as process:
            assert process.stdout
            for line in process.stdout:
                number = int(line[prefix : line.index(b'"', prefix)])
                if number >= collection.count or seen[number] or line[:-1] != collection.document(number):
                    raise Failure(f"{collection.name} has a wrong, repeated or deleted document: {line[:200]!r}")
                seen[number] = 1
                if number % 100 == 0:
                    self.cluster.watch()
        expect(seen.count(1), collection.count, f"the documents of {collection.name}")
