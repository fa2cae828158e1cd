"""Concurrent calls through random faults, while nodes and a router are killed.

Every write adds 1 to a field of its own, so the documents show how often it was applied.
"""

import asyncio
import itertools
import json
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cluster import call
from driver import Driver, Failure
from proxy import Fault, Message, Proxy
from store import Store

WRITERS = 3
DOCUMENTS = 4
JOBS = 30
READS_TOGETHER = 24
PAUSE_SECONDS = 0.05
EXTRA_SECONDS = 120
FAULT_SHARE = 0.25
FAULTS = (
    *("lose-request", "hold-request", "lose-reply", "cut-head", "cut-body", "garble-head", "garble-body", "delay"),
    *("unavailable", "too-many-requests", "deadline-exceeded", "bare-502", "bare-503"),
)
KINDS = ("add", "edit", "modify", "transact", "batch_write")
ALLOWED_COUNTS = {"applied": (1,), "not-applied": (0,), "unknown": (0, 1)}


@dataclass
class Write:
    """An atomic addition to one field of some documents, and what the client said about it."""

    kind: str
    ids: list[str]
    field: str
    result: Any

    @property
    def outcome(self) -> str:
        return "applied" if "ok" in self.result else str(self.result["error"]["outcome"])

    @staticmethod
    def all_of(call: dict[str, Any], result: Any) -> list["Write"]:
        writes = call.get("writes", [call])
        if call["op"] != "batch_write":
            return [Write(call["op"], [write["id"] for write in writes], writes[0]["field"], result)]
        pairs = zip(writes, result.get("ok") or [result] * len(writes), strict=True)
        return [Write(call["op"], [write["id"]], write["field"], own) for write, own in pairs]


async def audit(store: Store, collection: str, writes: list[Write]) -> list[str]:
    """Describes the writes whose outcome the cluster contradicts."""
    ids = sorted({key for write in writes for key in write.ids})
    # A batch is no snapshot, and a transaction with an unknown outcome can commit between two of its reads.
    earlier, found = None, await store.get(collection, ids)
    while found != earlier:
        earlier, found = found, await store.get(collection, ids)
    documents = dict(zip(ids, found, strict=True))
    wrong = []
    for write in writes:
        counts = [(documents[key] or {}).get(write.field, 0) for key in write.ids]
        if len(set(counts)) > 1 or counts[0] not in ALLOWED_COUNTS.get(write.outcome, ()):
            wrong.append(f"{write.kind} of {write.field} in {write.ids} applied {counts} times: {write.result}")
    return wrong


@dataclass
class Load:
    """One driver's part. With a defect, it only writes."""

    store: Store
    driver: Driver
    seed: int
    defect: str | None = None
    writes: list[Write] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)
    reads: int = 0
    combined: int = 0

    def __post_init__(self) -> None:
        self.name = f"{self.driver.name}-{self.defect or 'load'}"
        self.jobs = f"{self.name}-jobs"
        self.random = random.Random(f"{self.seed} {self.name}")
        self.proxy = Proxy(self.choose, self.defect)
        self.fields = (f"w{number}" for number in itertools.count())

    async def prepare(self) -> None:
        subscriptions = {self.jobs: {"collection": self.jobs}}
        await self.store.apply({"collections": {self.name: {}, self.jobs: {}}, "subscriptions": subscriptions})

    def choose(self, request: Message) -> Fault:
        choices = (*FAULTS, "items-unavailable", "items-unknown") if ":batch" in request.start else FAULTS
        return Fault(self.random.choice(choices) if self.random.random() < FAULT_SHARE else "pass")

    def has_enough(self) -> bool:
        """Whether the run has seen what it is meant to test."""
        seen = {(write.kind, write.outcome) for write in self.writes}
        applies_all = all((kind, "applied") in seen for kind in KINDS)
        has_combined = self.combined > 0 or not self.driver.combines or self.defect is not None
        return applies_all and has_combined and any(outcome == "unknown" for _, outcome in seen) and len(self.proxy.log) > 150

    async def run(self, routers: list[str], is_over: Callable[[], bool]) -> None:
        async with self.proxy.listen(routers) as urls:
            client = {"name": self.name, "routers": urls, "deadline_ms": 30_000}
            writers = [self.write(client, number, is_over) for number in range(WRITERS)]
            others = [] if self.defect else [self.queue(is_over), self.watch(client), self.work(client)]
            if self.driver.combines and not self.defect:
                others.append(self.read_together(client, is_over))
            for error in await asyncio.gather(*writers, *others, return_exceptions=True):
                if isinstance(error, BaseException):
                    self.faults.append(repr(error))
            await self.proxy.settle()
        self.faults += await audit(self.store, self.name, self.writes)
        if not self.has_enough():
            self.faults.append("too little happened for the run to prove anything")

    def calls(self, ids: list[str], choices: random.Random) -> Iterator[dict[str, Any]]:
        def add(key: str, name: str) -> dict[str, Any]:
            return {"op": "add", "collection": self.name, "id": key, "field": name, "amount": 1}

        for kind in choices.sample(KINDS * 10, len(KINDS) * 10):
            one, other = choices.sample(ids, 2)
            name = next(self.fields)
            # Short deadlines produce unknown outcomes.
            common = {"op": kind, "collection": self.name, "deadline_ms": choices.choice((40, 150, 3000, 3000))}
            if kind == "transact":
                yield common | {"writes": [add(one, name), add(other, name)]}
            elif kind == "batch_write":
                size = choices.choice((3, 3, 3, 120))
                yield common | {"writes": [add(choices.choice(ids), next(self.fields)) for _ in range(size)]}
            else:
                yield add(one, name) | common

    async def write(self, client: dict[str, Any], number: int, is_over: Callable[[], bool]) -> None:
        choices = random.Random(f"{self.seed} {self.name} {number}")
        client = client | {"name": f"{self.name}-{number}", "session": ""}
        for generation in itertools.count():
            ids = [f"{number}-{generation}-{index}" for index in range(DOCUMENTS)]
            await self.store.put(self.name, [{"id": key} for key in ids])
            # The session did not write them, so a replica may lack them until it has read them.
            for key in ids:
                read = {"op": "get", "collection": self.name, "id": key}
                while not is_over() and not (await self.driver.call(client, read)).get("ok"):
                    await asyncio.sleep(PAUSE_SECONDS)
            for request in self.calls(ids, choices):
                if is_over():
                    return
                result = await self.driver.call(client, request)
                self.writes += Write.all_of(request, result)
                if request["op"] == "add" and "ok" in result:
                    await self.read_back(client, request)
                await asyncio.sleep(PAUSE_SECONDS)

    async def read_back(self, client: dict[str, Any], write: dict[str, Any]) -> None:
        """A session reads its own writes, although any replica may answer."""
        result = await self.driver.call(client, {"op": "get", "collection": self.name, "id": write["id"]})
        if "ok" in result and write["field"] not in (result["ok"] or {}).get("document", {}):
            raise Failure(f"a session did not read its own write {write}: {result}")
        self.reads += "ok" in result

    async def read_together(self, client: dict[str, Any], is_over: Callable[[], bool]) -> None:
        """Concurrent reads are linearizable: each gets its own document, at the last version that was written."""
        ids = [f"together-{index}" for index in range(READS_TOGETHER)]
        reads = [{"op": "get", "collection": self.name, "id": key, "deadline_ms": 3000} for key in ids]
        for version in itertools.count():
            if is_over():
                return
            await self.store.put(self.name, [{"id": key, "version": version} for key in ids])
            start = len(self.proxy.log)
            results = (await self.driver.call(client, {"op": "together", "calls": reads}))["ok"]
            lines = "".join(sent.request.start for sent in self.proxy.log[start:])
            for key, result in zip(ids, results, strict=True):
                if "error" in result and result["error"]["outcome"] == "not-applied":
                    continue
                if (result.get("ok") or {}).get("document") != {"id": key, "version": version}:
                    raise Failure(f"a read of {key} at version {version} got {result}")
                self.combined += f"/{key} " not in lines
            await asyncio.sleep(PAUSE_SECONDS)

    async def queue(self, is_over: Callable[[], bool]) -> None:
        """The last job comes after the last fault, so the watch and the worker must survive them all."""
        for number in range(JOBS):
            while number == JOBS - 1 and not is_over():
                await asyncio.sleep(0.1)
            await self.store.put(self.jobs, [{"id": f"job-{number}"}])
            await asyncio.sleep(0 if is_over() else 0.4)

    async def watch(self, client: dict[str, Any]) -> None:
        request = {"op": "watch", "collection": self.jobs, "from": "oldest", "count": JOBS}
        result = await self.driver.call(client, request, seconds=24 * 3600)
        if "ok" not in result or len({event["id"] for event in result["ok"]["events"]}) != JOBS:
            raise Failure(f"the watch did not get each job once: {result}")

    async def work(self, client: dict[str, Any]) -> None:
        request = {"op": "work", "subscription": self.jobs, "count": JOBS, "lease_ms": 2000, "handle_ms": 20}
        result = await self.driver.call(client, request, seconds=24 * 3600)
        if "ok" not in result or len({job["id"] for job in result["ok"]}) != JOBS:
            raise Failure(f"the worker did not run every job: {result}")

    def summary(self) -> str:
        outcomes = ", ".join(f"{count} {name}" for name, count in Counter(w.outcome for w in self.writes).items())
        faults = sum(sent.fault != "pass" for sent in self.proxy.log)
        reads = f"{self.reads} session reads, {self.combined} combined"
        return f"writes: {outcomes}; {reads}; {faults} faults in {len(self.proxy.log)} requests"


async def kill_in_turn(directory: Path, seed: int) -> None:
    """Kills each node and the router of `borough dev --restart`, one at a time."""

    def processes() -> list[tuple[int, str]]:
        cluster = json.loads((directory / "dev.json").read_text())
        nodes = [(node["pid"], f"http://{node['admin']}") for node in cluster["nodes"]]
        return [*nodes, (cluster["routerPid"], cluster["router"])]

    def is_back(position: int, killed: int) -> bool:
        pid, url = processes()[position]
        try:
            return bool(pid) and pid != killed and call(f"{url}/readyz").status == 200
        except OSError:
            return False

    count = len(processes())
    for position in random.Random(seed).sample(range(count), count):
        await asyncio.sleep(1)
        pid, url = processes()[position]
        os.kill(pid, signal.SIGKILL)
        deadline = time.monotonic() + EXTRA_SECONDS
        while not await asyncio.to_thread(is_back, position, pid):
            if time.monotonic() > deadline:
                raise RuntimeError(f"{url} did not come back")
            await asyncio.sleep(0.1)


async def run_all(loads: list[Load], routers: list[str], directory: Path, seed: int, seconds: float) -> int:
    """Runs until every process was killed, `seconds` have passed and each load has seen enough. Returns the rounds."""
    await asyncio.gather(*(load.prepare() for load in loads))
    over = asyncio.Event()
    running = asyncio.gather(*(load.run(routers, over.is_set) for load in loads))
    end, rounds = time.monotonic() + seconds, 0
    while rounds == 0 or time.monotonic() < end:
        await kill_in_turn(directory, seed + rounds)
        rounds += 1
    limit = time.monotonic() + EXTRA_SECONDS
    while not all(load.has_enough() or load.faults for load in loads) and time.monotonic() < limit:
        await asyncio.sleep(0.1)
    over.set()
    try:
        await asyncio.wait_for(running, EXTRA_SECONDS)
    except TimeoutError:
        raise RuntimeError("a watch or a worker has missed a job, or a call does not end") from None
    return rounds
