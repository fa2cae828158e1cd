"""Records a release's cluster that is killed under load, for killed.py.

One node is killed first, and falls far behind. The others are killed during a split, two index builds and transactions
across shards, if the release has those. The release then opens a copy, to prove that this work was unfinished, and that
the release itself passes the check. If it was not, the script fails and writes nothing; run it again.

Nothing in the data expires, so the check does not depend on the date.
"""

import argparse
import contextlib
import functools
import itertools
import json
import shutil
import subprocess
import tempfile
import threading
import zlib
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from typing import Any

import killed
from cluster import call
from killed import DUPLICATE, GROUPS, Documents
from nodes import NODES, ROUTER, Failure, Nodes, expect, get, until
from serve import reserved
from stored_data import CHECK

HERE = Path(__file__).resolve().parent
LAGGARD = 3
CLIENTS = 12
WRITES_WITHOUT_LAGGARD = 200
SETTINGS = (
    # A split fails, and replicas are replaced, once the cluster notices that a node is dead.
    "raft.suspect-after=1h",
    "raft.down-after=1h",
    # These keep the leaders in office on a busy machine.
    "raft.election-timeout-min=4s",
    "raft.election-timeout-max=6s",
    "log.segment-bytes=1048576",
    "log.purge-after-bytes=4194304",
    "limits.snapshot-bytes-per-second=65536",
)
# Later data formats give these conditions another result, or refuse them. So a replica that applies their entries
# with today's meaning differs from the others.
OUTDATED_CONDITIONS = ('id = "{id}"', "items.0.qty = null", "long > 1", 'id < "98"')


class Recorder:
    def __init__(self, nodes: Nodes, has_transactions: bool) -> None:
        self.nodes, self.has_transactions = nodes, has_transactions
        self.settled: Documents = {}
        self.clients: list[Any] = [{"acknowledged": self.settled, "unknown": {}}]
        self.names = itertools.count()
        self.acknowledged = 0
        self.stopped = threading.Event()

    def put_all(self, collection: str, documents: Documents) -> None:
        writes = [{"put": {"id": name, "document": document}} for name, document in documents.items()]

        def put() -> None:
            items = self.nodes.send("POST", f"/v1/{collection}:batchWrite", {"writes": writes})["items"]
            expect(all(item["status"] < 300 for item in items), items)

        until("a batch", put)
        self.settled |= {f"{collection}/{name}": document for name, document in documents.items()}

    def fill(self) -> None:
        for collection in killed.COLLECTIONS:
            until("a collection", functools.partial(self.nodes.send, "PUT", f"/admin/v1/collections/{collection}", {}))
        for start in range(0, 800, 100):
            self.put_all("users", {f"old-{n}": {"n": n, "email": f"old-{n}"} for n in range(start, start + 100)})
        self.put_all("users", {DUPLICATE.removeprefix("users/"): {"email": "old-0"}})
        # These make the split slow.
        for start in range(0, 200, 50):
            self.put_all("ballast", {f"b{n}": {"text": "x" * 24_000} for n in range(start, start + 50)})

    def outgrow_a_log(self) -> None:
        """Has one shard purge its log, so that the laggard needs a snapshot of it."""
        for n in range(8):
            self.put_all("ballast", {"large": {"text": str(n) * 500_000}})

    def use_outdated_conditions(self) -> None:
        """Several documents for each, so that some are in a log that the laggard will get."""
        for name, condition in zip(range(100, 124), itertools.cycle(OUTDATED_CONDITIONS)):
            document: Any = {"items": [{"qty": 1}], "long": 10**50 + 1}
            self.put_all("users", {str(name): {"id": name, **document}})
            update: Any = {"merge": {"matched": True}, "if": condition.format(id=name)}
            response = call(f"{self.nodes.url}/v1/users/{name}:update", "POST", update)
            expect(response.status in (200, 400, 412, 422), response.text)
            self.settled[f"users/{name}"] = document | (update["merge"] if response.status == 200 else {})

    def writes(self, name: str) -> Iterator[tuple[str, str, Any, Documents]]:
        """One client's requests, each with the documents that it leaves."""
        counters = [f"{name}-counter-{letter}" for letter in "abcd"]
        for counter in counters:
            yield "PUT", f"/v1/users/{counter}", {"n": 0}, {f"users/{counter}": {"n": 0}}
        for n in itertools.count(1):
            own, document = f"{name}-{n}", {"n": n, "email": f"{name}-{n}"}
            if self.has_transactions:
                ops: list[Any] = [{"collection": "users", "id": counter, "add": {"n": 1}} for counter in counters]
                ops.append({"collection": "users", "id": own, "put": document})
                left: Documents = {f"users/{counter}": {"n": n} for counter in counters}
                path = "/v1:transact"
            else:
                ops = [{"collection": collection, "put": document} for collection in killed.COLLECTIONS]
                path, left = f"/v1/partitions/{own}:transact", {f"ballast/{own}": document}
            yield "POST", path, {"ops": ops}, left | {f"users/{own}": document}
            if n % 4 == 1:
                yield "DELETE", f"/v1/users/{own}", None, {f"users/{own}": None}
            elif n % 4 == 3:
                yield "PATCH", f"/v1/users/{own}", {"n": 0}, {f"users/{own}": document | {"n": 0}}

    def load(self) -> None:
        """A client ends at its first write without an acknowledgement, and another takes its place."""
        while not self.stopped.is_set():
            client: Any = {"acknowledged": {}}
            self.clients.append(client)
            with contextlib.suppress(Failure, OSError, HTTPException):
                for method, path, body, left in self.writes(f"c{next(self.names)}"):
                    client["unknown"] = left
                    self.nodes.send(method, path, body)
                    client["acknowledged"] |= left
                    self.acknowledged += 1
            self.stopped.wait(1)

    def wait_for_writes(self, count: int) -> None:
        for target in range(self.acknowledged + 10, self.acknowledged + count + 1, 10):
            until("writes", functools.partial(lambda least: expect(self.acknowledged >= least, "too few"), target))

    def applied(self, node: int) -> dict[str, int]:
        replicas = get(f"{self.nodes.admin(node)}/debug/replicas")["replicas"]
        return {str(replica.get("shard")).replace("None", "meta"): replica["appliedIndex"] for replica in replicas}

    def progress(self, operation: str, action: str = "") -> Any:
        """The operation's status, which must be unfinished."""
        method = "POST" if action else "GET"
        status = self.nodes.send(method, f"/admin/v1/operations/{operation}{action}")
        expect(status["state"] in ("running", "paused"), status)
        return {key: status[key] for key in ("id", "kind", "movesDone", "movesTotal", "bytesDone", "bytesTotal")}

    def wait_for_copying(self, split: str) -> None:
        before = self.progress(split)["bytesDone"]
        until("the split to copy", lambda: expect(self.progress(split)["bytesDone"] > before, "it does not"))

    def create_index(self, name: str, definition: Any) -> str:
        return str(self.nodes.send("PUT", f"/admin/v1/collections/users/indexes/{name}", definition)["operation"])

    def kill_under_load(self, raises_format: bool) -> Any:
        """Returns what was in flight."""
        nodes = self.nodes
        recorded: Any = {}
        self.wait_for_writes(50)
        if self.has_transactions:
            unique = self.create_index("byEmail", {"fields": [{"field": "email"}], "unique": True})
            split = until("a split", lambda: nodes.send("POST", "/admin/v1/shards/0:split"))["id"]
            self.wait_for_copying(split)
            self.progress(split, ":pause")
        if raises_format:
            nodes.run("cluster upgrade")
            until("a replica's own tree", lambda: expect(nodes.trees(LAGGARD), "none"))
        behind = self.applied(LAGGARD)
        nodes.kill(LAGGARD)
        expect(not raises_format or nodes.trees(LAGGARD) < GROUPS, "the laggard has moved all its replicas")
        self.wait_for_writes(WRITES_WITHOUT_LAGGARD)
        self.outgrow_a_log()
        if nodes.stored_format(1) >= 3:
            self.use_outdated_conditions()
        recorded["entriesBehind"] = {
            shard: index - behind[shard] for shard, index in self.applied(1).items() if shard in behind
        }
        if self.has_transactions:
            self.progress(split, ":resume")
            self.wait_for_copying(split)
            plain = self.create_index("byN", {"fields": [{"field": "n", "type": "number"}]})
            self.wait_for_writes(10)
            recorded["split"] = self.progress(split)
            recorded["indexBuilds"] = [self.progress(unique), self.progress(plain)]
        self.stopped.set()
        nodes.kill(*nodes.processes)
        return recorded


def record(nodes: Nodes, options: argparse.Namespace) -> Any:
    settings = (*SETTINGS, f"engine={options.engine}")
    recorder = Recorder(nodes, has_transactions=options.release != "0.1")
    nodes.start(*NODES, settings=settings)
    until(
        "a new cluster", lambda: nodes.run(f"cluster init --node {nodes.address(1)} --shards {GROUPS - 1} --if-absent")
    )
    nodes.start(ROUTER)
    nodes.wait_until_ready()

    def check_whole() -> None:
        for node in NODES:
            replicas = get(f"{nodes.admin(node)}/debug/replicas")["replicas"]
            expect([replica["role"] for replica in replicas] == ["voter"] * GROUPS, replicas)
        operations = nodes.send("GET", "/admin/v1/cluster")["operations"]
        expect(all(operation["state"] == "done" for operation in operations), operations)

    until("all replicas", check_whole)
    recorder.fill()
    # This moves the documents so far from the logs into the engines.
    nodes.kill(ROUTER)
    nodes.stop(*NODES)
    nodes.borough = options.borough
    nodes.start(*NODES, ROUTER, settings=settings)
    nodes.wait_until_ready()

    threads = [threading.Thread(target=recorder.load, daemon=True) for _ in range(CLIENTS)]
    for thread in threads:
        thread.start()
    recorded = recorder.kill_under_load(options.raise_format)
    for thread in threads:
        thread.join()
    (nodes.directory / "writes.json").write_text(json.dumps(recorder.clients))
    return {
        "network": nodes.network,
        "formats": [nodes.stored_format(node) for node in NODES],
        "sharedDatabases": [node for node in NODES if nodes.shares_a_database(node)],
        "acknowledgedUnderLoad": recorder.acknowledged,
        **recorded,
    }


def prove(nodes: Nodes, recorded: Any, engine: str) -> None:
    """Opens the cluster with its own release, and adds what that had to recover."""
    nodes.start(*NODES, ROUTER, settings=[f"engine={engine}"])
    nodes.wait_until_ready()
    documents = killed.check_writes(nodes)
    killed.finish_work(nodes, recorded, documents)
    nodes.run(CHECK)
    recorded["snapshots"] = sum(nodes.log(node).read_text().count("snapshot installed") for node in NODES)
    if "split" in recorded:
        recorded["recoveredTransactions"] = int(nodes.metric("borough_transactions_recovered_total"))
        expect(recorded["recoveredTransactions"], "no transaction was prepared")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("release", help="such as 0.7")
    parser.add_argument("name", help="writes RELEASE/killed-NAME.json and .tar.xz")
    parser.add_argument("borough", type=lambda path: Path(path).resolve(), help="the release's binary")
    parser.add_argument("--engine", choices=("sled", "fjall"), default="fjall")
    parser.add_argument(
        "--created-by", type=lambda path: Path(path).resolve(), help="an older binary that creates the cluster"
    )
    parser.add_argument("--raise-format", action="store_true", help="kill a node while it leaves its shared database")
    options = parser.parse_args()
    target = HERE / options.release / f"killed-{options.name}"
    # Each cluster has addresses of its own, so that their checks can run side by side.
    network = f"127.{60 + int(options.release.split('.')[1])}.{zlib.crc32(options.name.encode()) % 256}"
    with reserved(network), tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        with Nodes(options.created_by or options.borough, directory, network) as nodes:
            recorded = record(nodes, options)
        archive = directory / "archive.tar.xz"
        files = ["writes.json", *(nodes.data(node).name for node in NODES)]
        subprocess.run(
            ["tar", "--sparse", "--use-compress-program=xz -9", "-cf", archive, *files], cwd=directory, check=True
        )
        with killed.unpacked(options.borough, archive, network) as copy:
            prove(copy, recorded, options.engine)
        shutil.copy(archive, target.with_suffix(".tar.xz"))
    target.with_suffix(".json").write_text(json.dumps(recorded, indent=1) + "\n")


if __name__ == "__main__":
    main()
