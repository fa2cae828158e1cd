"""Migrates the clusters that record_killed.py has killed under load, and compares them with their clients' writes."""

import contextlib
import functools
import hashlib
import itertools
import json
import signal
import struct
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypeAlias
from urllib.parse import urlencode

from cluster import call
from nodes import NODES, ROUTER, Failure, Nodes, expect, get, until
from serve import reserved
from stored_data import MIGRATED_FORMAT, upgrade

WAYS = ("plain", "interrupted", "lost node")
# Three shards and the meta group.
GROUPS = 4
COLLECTIONS = ("users", "ballast")
# This document has another's email address, which keeps the unique index from becoming ready.
DUPLICATE = "users/duplicate"
# With node 3 far behind, node 2 is then the only one that has every write.
LOST_NODE = 1
# As in jepsen-tests/preload/src/layout.rs.
CONTROL_BYTES = 4096
FREE_BYTES_WORD = 9

Documents: TypeAlias = dict[str, Any]


def ways(recording: Path) -> tuple[str, ...]:
    """The ways in which the cluster can be opened. `recording` is its JSON file."""
    recorded = json.loads(recording.read_text())
    if max(recorded["formats"]) >= MIGRATED_FORMAT and not recorded["sharedDatabases"]:
        return ("plain",)
    # A lost node holds the others back only if its release, 0.N with data format N, lacks the format.
    return WAYS if int(recording.parent.name.removeprefix("0.")) < MIGRATED_FORMAT else ("plain", "interrupted")


def faults(borough: Path, preload: Path, recording: Path, way: str) -> Iterator[str]:
    recorded = json.loads(recording.read_text())
    network = recorded["network"]
    try:
        with reserved(network), unpacked(borough, recording.with_suffix(".tar.xz"), network) as nodes:
            if way == "interrupted":
                start_without_room(nodes, preload, recorded["sharedDatabases"])
                start_with_kills(nodes, recorded)
            elif way == "lost node":
                start_without_a_node(nodes)
            else:
                nodes.start(*NODES, ROUTER)
            nodes.wait_until_ready()
            shared = [node for node in NODES if node in nodes.processes and nodes.shares_a_database(node)]
            expect(not shared, f"the nodes {shared} still have their shared databases")
            documents = check_writes(nodes)
            finish_work(nodes, recorded, documents, may_end_split=way == "lost node")
            yield from upgrade(borough, nodes.directory, BOROUGH_ROUTER=nodes.url)
            until("a new write", lambda: nodes.send("PUT", "/v1/users/new", {"n": 0}))
            expect(contents(nodes) == documents | {"users/new": {"n": 0}}, "the upgrade has changed documents")
    except Failure as failure:
        yield str(failure)


@contextlib.contextmanager
def unpacked(borough: Path, archive: Path, network: str) -> Iterator[Nodes]:
    with tempfile.TemporaryDirectory() as temporary:
        with tarfile.open(archive) as files:
            files.extractall(temporary)
        with Nodes(borough, Path(temporary), network) as nodes:
            try:
                yield nodes
            except (Failure, OSError) as error:
                raise Failure("\n  ".join([str(error), *nodes.last_warnings()])) from error


def start_without_room(nodes: Nodes, preload: Path, sharing: list[int]) -> None:
    """A node whose disk has no room for the copy of its shared database must say so, and change no file."""

    def digests(node: int) -> dict[Path, bytes]:
        paths = nodes.data(node).rglob("*")
        return {path: hashlib.sha256(path.read_bytes() if path.is_file() else b"").digest() for path in paths}

    for node in sharing[:1]:
        control = bytearray(CONTROL_BYTES)
        struct.pack_into("Q", control, 8 * FREE_BYTES_WORD, 1 << 20)
        (nodes.directory / "control").write_bytes(control)
        (nodes.directory / "grave").mkdir()
        paths = {"LD_PRELOAD": preload, "JEPSEN_PRELOAD_DIR": nodes.directory, "JEPSEN_PRELOAD_ROOT": nodes.data(node)}
        before = digests(node)
        nodes.start(node, variables={name: str(path.resolve()) for name, path in paths.items()})
        expect(nodes.wait(node) > 0, "a node without room did not exit with an error")
        expect("MiB of free disk space" in nodes.log(node).read_text(), "the error does not name the space it needs")
        changed = {str(path) for path, _ in before.items() ^ digests(node).items()}
        expect(not changed, f"a node without room has changed {changed}")


def start_with_kills(nodes: Nodes, recorded: Any) -> None:
    """Kills the nodes at each step of the migration, and starts them again."""

    def arm(node: int, point: str) -> Path:
        trigger = nodes.data(node) / "crash-points" / point
        trigger.parent.mkdir(exist_ok=True)
        trigger.touch()
        return trigger

    def crash(point: str, *victims: int) -> None:
        triggers = [arm(node, point) for node in victims]
        nodes.start(*victims)
        codes = {nodes.wait(node) for node in victims}
        expect(codes <= {-signal.SIGKILL} and not any(map(Path.exists, triggers)), f"{point}: exit codes {codes}")

    def supervise(awaited: dict[str, list[Path]]) -> None:
        for node in NODES:
            if nodes.processes[node].poll() == -signal.SIGKILL:
                nodes.start(node)
        for point, own in awaited.items():
            # A node misses a point if the others are quicker.
            expect(not all(map(Path.exists, own)), f"no node has reached {point}")
        nodes.check_ready()

    crash("format-marked", *NODES)
    expect({nodes.stored_format(node) for node in NODES} == {MIGRATED_FORMAT}, "older releases could open the data")
    copying = [node for node in recorded["sharedDatabases"] if nodes.trees(node) < GROUPS]
    crash("migrate-copied", *copying)
    crash("migrate-renamed", *copying)
    crash("migrate-finished", *recorded["sharedDatabases"])
    points = ("format-rising", "format-risen") if max(recorded["formats"]) < MIGRATED_FORMAT else ()
    triggers = {point: [arm(node, point) for node in NODES] for point in points}
    nodes.start(*NODES, ROUTER)
    until("the format to rise", lambda: supervise(triggers))
    for trigger in itertools.chain(*triggers.values()):
        trigger.unlink(missing_ok=True)
    until("the cluster to be ready", lambda: supervise({}))


def start_without_a_node(nodes: Nodes) -> None:
    """The others must serve no data, and say which node they wait for, until `cluster revive` has removed it."""
    survivors = [node for node in NODES if node != LOST_NODE]
    nodes.start(*survivors, ROUTER)

    def check_waiting() -> None:
        for node in survivors:
            response = call(f"{nodes.admin(node)}/readyz")
            expect(response.status == 503 and f"waits for node {LOST_NODE} " in response.text, response.text)
        get(f"{nodes.url}/admin/v1/cluster")

    until("the nodes to miss the lost one", check_waiting)
    response = call(f"{nodes.url}/v1/users/old-0", headers={"Borough-Timeout-Ms": "500"})
    expect(response.status >= 500, f"a read before the format has risen got {response.status}")
    until("the revival", lambda: nodes.run(f"cluster revive {LOST_NODE} --yes"))


def listing(nodes: Nodes, collection: str, **parameters: str) -> Documents:
    """The documents by path, without their ids."""
    found: Documents = {}
    while True:
        page = get(f"{nodes.url}/v1/{collection}?{urlencode({'pageSize': 1000, **parameters})}")
        found |= {f"{collection}/{document.pop('id')}": document for document in page["items"]}
        if not page.get("nextPageToken"):
            return found
        parameters["pageToken"] = page["nextPageToken"]


def contents(nodes: Nodes) -> Documents:
    return until("the documents", lambda: {k: v for name in COLLECTIONS for k, v in listing(nodes, name).items()})


def check_writes(nodes: Nodes) -> Documents:
    """Returns the documents, which must be exactly what the clients have written.

    Each client has documents of its own, of which a deleted one is null. Its last write has an unknown outcome, and
    must have happened entirely or not at all.
    """
    found = contents(nodes)
    written: set[str] = set()
    for client in json.loads((nodes.directory / "writes.json").read_text()):
        paths = client["acknowledged"].keys() | client["unknown"].keys()
        written |= paths
        without = {path: client["acknowledged"].get(path) for path in paths}
        own = {path: found.get(path) for path in paths}
        wrong = {path: (own[path], without[path]) for path in paths if own[path] != without[path]}
        expect(own in (without, without | client["unknown"]), f"found and acknowledged differ: {wrong}")
    expect(found.keys() <= written, f"nobody has written {found.keys() - written}")
    return found


def finish_work(nodes: Nodes, recorded: Any, documents: Documents, may_end_split: bool = False) -> None:
    """Waits for the work that was in flight. It must change no document, and deletes the duplicate from `documents`."""
    if "split" not in recorded:
        return
    until("the duplicate's deletion", lambda: nodes.send("DELETE", f"/v1/{DUPLICATE}"))
    del documents[DUPLICATE]

    def end_of(operation: str) -> Any:
        status = get(f"{nodes.url}/admin/v1/operations/{operation}")
        expect(status["state"] in ("done", "failed", "cancelled"), status)
        return status

    for operation in (recorded["split"], *recorded["indexBuilds"]):
        ended = until(f"the {operation['kind']} to end", functools.partial(end_of, operation["id"]))
        expect(ended["state"] == "done" or (may_end_split and ended["kind"] == "split"), ended)
    until("the transactions to end", lambda: expect(nodes.metric("borough_transactions_prepared") == 0, "some remain"))
    expect(contents(nodes) == documents, "the work in flight has changed documents")
    for field, condition in (("n", "n>=0"), ("email", 'email>=""')):
        indexed = until("a query", functools.partial(listing, nodes, "users", filter=condition))
        wanted = {path: own for path, own in documents.items() if path.startswith("users/") and field in own}
        expect(indexed == wanted, f"the index on {field} differs in {indexed.keys() ^ wanted.keys()}")
    nodes.run("cluster check --indexes")
