"""Checks that no reference dangles while it is reported as enforced, under racing writers, kills, splits and merges.

Writers create children and delete parents under a few ids. One reference is created again and again under that load,
and its orphans are repaired. Read-only transactions give the checker whole partitions at one moment.
"""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

from check import WAIT_SECONDS
from cluster import call
from faults import Faults, three_nodes, wait_for
from trial import (
    Coverage,
    Fault,
    Json,
    Key,
    Request,
    Write,
    check_replicas,
    expect,
    items,
    kind_of,
    parser_of,
    plain,
    transaction,
)

IDS = [f"org{n}" for n in range(6)]
SORT_KEYS = ["1", "2", "3"]
SHARDS = 2
WRITERS = 6
ITEMS = ["tickets", "labels", "comments", "invoices", "folders", "files"]
# No writer touches it, so the check must find it.
PLANTED = Key("files", "planted", "1")
REFUSALS = {"missing-reference", "still-referenced", "document-not-found", "precondition-failed"}
UNDER_FAULTS = {"unavailable", "overloaded", "contended", "deadline-exceeded"}
COVERED = [
    *[f"{form} {action}" for form in ("plain", "transaction", "across shards") for action in ("put", "delete")],
    *["missing-reference", "still-referenced", "kill", "split", "merge", "orphan listed", "orphan repaired"],
    *["enforced under load", "checked org", "checked ticket", "checked labels", "checked folder"],
]


@dataclass(frozen=True)
class Reference:
    source: str
    name: str
    field: str
    to: str
    action: str

    @property
    def path(self) -> str:
        return f"/admin/v1/collections/{self.source}/references/{self.name}"

    @property
    def definition(self) -> Json:
        return {"field": self.field, "to": self.to, "onDelete": self.action}

    def targets(self, key: Key, document: Json) -> list[Key]:
        if key.collection != self.source:
            return []
        if self.field == "id":
            return [Key(self.to, key.id)]
        value = document.get(self.field) or []
        return [Key(self.to, key.id, sort) for sort in (value if isinstance(value, list) else [value])]


LASTING = [
    *(Reference(source, "org", "id", "orgs", "cascade") for source in ("tickets", "labels", "invoices")),
    Reference("comments", "ticket", "ticket", "tickets", "cascade"),
    Reference("comments", "labels", "labels", "labels", "unset"),
    Reference("invoices", "ticket", "ticket", "tickets", "restrict"),
]


def keys_of(id_: str) -> list[Key]:
    return [Key("orgs", id_), *(Key(name, id_, sort) for name in ITEMS for sort in SORT_KEYS)]


class Run:
    def __init__(self, faults: Faults) -> None:
        self.faults, self.borough, self.coverage = faults, faults.borough, faults.coverage
        self.stop = threading.Event()
        # The reference from files to folders, from its creation until just before its deletion. Each has a new name.
        self.late: Reference | None = None
        # The share of writes to files and folders that are sent. It falls during a check, so that the check can end.
        self.late_share = 1.0
        self.shards: dict[str, str] = {}

    def create(self) -> None:
        for name in ["orgs", *ITEMS]:
            self.borough.require("PUT", f"/admin/v1/collections/{name}", {"sortKey": name != "orgs"})
        for reference in LASTING:
            self.borough.require("PUT", reference.path, reference.definition)
        for reference in LASTING:
            self.borough.wait(reference.path, "enforced")
        for id_ in IDS:
            self.borough.require("PUT", f"/v1/orgs/{id_}", {})
            # They are those of the start. A merge here only undoes a split, so different shards stay different.
            self.shards[id_] = self.borough.send("GET", f"/v1/orgs/{id_}").headers["Borough-Shard"]

    def attempt(self, request: Request) -> Any:
        """Sends it once. Returns None if it failed in a way that is right for some state."""
        response = call(self.borough.url + request.path, request.method, request.body, {"Borough-Timeout-Ms": "3000"})
        if response.status < 300:
            return response.json() if response.text else {}
        if (kind := kind_of(response.json())) not in REFUSALS | UNDER_FAULTS:
            raise Fault(f"{request} got {response.text}")
        self.coverage.add(kind)
        return None

    def random_write(self, random: Random, id_: str) -> Write:
        name = random.choice(["orgs", "tickets", "comments", *ITEMS])
        if name in ("files", "folders") and random.random() > self.late_share:
            name = "tickets"
        key = Key(name, id_, "" if name == "orgs" else random.choice(SORT_KEYS))
        if random.random() < {"orgs": 0.15, "invoices": 0.6, "comments": 0.1, "files": 0.2}.get(name, 0.35):
            return Write("delete", key, if_exists=True)
        bodies: dict[str, Json] = {
            "comments": {"ticket": random.choice(SORT_KEYS), "labels": random.sample(SORT_KEYS, random.randrange(3))},
            "invoices": {"ticket": random.choice(SORT_KEYS)},
            "files": {"folder": random.choice(SORT_KEYS)},
        }
        return Write("put", key, bodies.get(name, {}))

    def write(self, random: Random) -> None:
        while not self.stop.is_set():
            ids = random.choices(IDS, k=random.choice([1, 1, 2, 2, 3]))
            writes = list({write.key: write for write in (self.random_write(random, id_) for id_ in ids)}.values())
            is_across = len({self.shards[id_] for id_ in ids}) > 1
            form = "plain" if len(writes) == 1 else "across shards" if is_across else "transaction"
            if self.attempt(plain(writes[0]) if form == "plain" else transaction(writes)) is not None:
                self.coverage.add(*(f"{form} {write.action}" for write in writes))

    def snapshot(self, id_: str) -> dict[Key, Json] | None:
        keys = keys_of(id_)
        found = self.attempt(Request("POST", "/v1:transact", {"ops": [key.named | {"get": True} for key in keys]}))
        if found is None:
            return None
        expect({item["status"] for item in found["items"]} - {200, 404}, set(), found)
        return {key: item["document"] for key, item in zip(keys, found["items"], strict=True) if "document" in item}

    def inspect(self, documents: dict[Key, Json], references: list[Reference]) -> None:
        for reference in references:
            for key, document in documents.items():
                for target in reference.targets(key, document):
                    if target not in documents:
                        raise Fault(f"{key} names the missing {target}, while {reference} is enforced: {documents}")
                    self.coverage.add(f"checked {'org' if reference.field == 'id' else reference.field}")

    def check(self, random: Random) -> None:
        while not self.stop.is_set():
            late = self.late
            # It may have been deleted meanwhile.
            state = self.borough.send("GET", late.path).json().get("state") if late else None
            if (documents := self.snapshot(random.choice(IDS))) is not None:
                self.inspect(
                    documents, [*LASTING, late] if late and state == "enforced" and late is self.late else LASTING
                )

    def repair(self, late: Reference, random: Random) -> bool:
        """Returns whether the reference is enforced."""
        if self.borough.require("GET", late.path)["state"] == "enforced":
            return True
        self.late_share *= 0.8
        for id_ in IDS:
            documents = self.snapshot(id_) or {}
            for key, document in documents.items():
                for target in set(late.targets(key, document)) - documents.keys():
                    ways = [Write("put", target, {}), Write("patch", key, {"folder": None}), Write("delete", key)]
                    if self.attempt(plain(random.choice(ways))) is not None:
                        self.coverage.add("orphan repaired")
        return False

    def lists_orphans(self, late: Reference) -> bool:
        found = self.borough.require("GET", late.path)
        expect(found["state"], "checking", f"{late} with the orphan {PLANTED}")
        operation = self.borough.require("GET", f"/admin/v1/operations/{found['operation']}")
        return any(f"files/{id_}/" in operation.get("waits", "") for id_ in [PLANTED.id, *IDS])

    def redefine(self, random: Random) -> None:
        """Ends with the reference enforced."""

        def plant() -> bool:
            # A shard may enforce the deleted reference a little longer.
            return self.attempt(plain(Write("put", PLANTED, {"folder": "none"}))) is not None

        for number in count():
            late = Reference(
                "files", f"folder{number}", "folder", "folders", random.choice(["cascade", "unset", "restrict"])
            )
            wait_for("an orphan to be accepted", plant)
            # Writes may then make new orphans during the check, which it must not miss.
            self.borough.require("PUT", late.path, late.definition | {"enforceAtOnce": False})
            self.late = late
            wait_for("the orphans to be listed", partial(self.lists_orphans, late))
            self.coverage.add("orphan listed")
            self.borough.delete(PLANTED.path)
            wait_for(f"{late} to be enforced", partial(self.repair, late, random))
            self.late_share = 1.0
            self.coverage.add(*["enforced under load"] * (not self.stop.is_set()))
            if self.stop.wait(random.uniform(2, 5)):
                return
            self.late = None
            self.borough.delete(late.path)

    def disturb(self, random: Random) -> None:
        kill = partial(self.faults.kill_leader, random)
        while True:
            for fault in (
                kill,
                partial(self.faults.reshard, "split", SHARDS + 1, random.choice([None, kill])),
                kill,
                partial(self.faults.reshard, "merge", SHARDS, random.choice([None, kill])),
            ):
                if self.stop.wait(random.uniform(1, 4)):
                    return
                fault()

    def load(self, seed: int, seconds: float) -> None:
        """On a slow machine, it goes on until everything has happened."""
        roles, start = [self.disturb, self.redefine, self.check, self.check, *[self.write] * WRITERS], time.monotonic()
        with ThreadPoolExecutor(len(roles)) as pool:
            running = [pool.submit(role, Random(f"{seed} {number}")) for number, role in enumerate(roles)]
            try:
                while not any(future.done() for future in running):
                    if time.monotonic() - start > seconds + WAIT_SECONDS * bool(self.coverage.gaps()):
                        break
                    time.sleep(0.1)
                first = [future for future in running if future.done()]
            finally:
                self.stop.set()
        for future in first + running:
            future.result()

    def documents(self) -> dict[Key, Json]:
        return {
            Key(name, item["id"], item.get("sort", "")): item["document"]
            for name in ["orgs", *ITEMS]
            for item in items(self.borough, f"/v1/{name}:query", {"scan": True, "pageSize": 1000})
        }

    def finish(self, binary: Path) -> None:
        assert self.late is not None
        references = [*LASTING, self.late]
        wait_for("the cluster to recover", self.faults.is_healthy)
        for options in [], ["--indexes"]:
            check_replicas(binary, self.borough, *options)
        for reference in references:
            expect(self.borough.require("GET", reference.path)["state"], "enforced", reference)
        self.inspect(self.documents(), references)
        # A lost record of a reference would spare its document, and a stale one could refuse the deletion.
        for id_ in IDS:
            self.borough.delete(f"/v1/orgs/{id_}")
        expect([key for key in self.documents() if key.collection not in ("files", "folders")], [], "without the orgs")
        self.coverage.finish()


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--seconds", type=float, default=50, help="of the load, at least; default: %(default)s")
    options = parser.parse_args()
    print(f"--seed {options.seed} --seconds {options.seconds} --engine {options.engine}", flush=True)
    with three_nodes(options.borough, options.engine, SHARDS, Coverage(COVERED)) as faults:
        run = Run(faults)
        run.create()
        run.load(options.seed, options.seconds)
        run.finish(options.borough)


if __name__ == "__main__":
    main()
