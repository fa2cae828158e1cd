"""Checks that a lost machine is replaced at the first attempt, despite many idempotency records and keyed writes."""

import argparse
import asyncio
import contextlib
import shutil
import sys
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from connection import RETRYABLE, Connection, Request
from machines import MIB, Cluster, Failure, Machine, host_of, serve, wait_for
from table import DOCUMENT_BYTES, encode, noise

RECORDS = "borough_idempotency_bytes"
FILLERS = 4
# Enough for the rate where the machines share two cores, and a write takes tenths of a second.
WRITERS = 500
TIMEOUT_MS = 10_000
PHASE_SECONDS_MAX = 1800


@dataclass
class Writes:
    """Keyed writes, and what became of them."""

    cluster: Cluster
    outcomes: Counter[str] = field(default_factory=Counter)

    async def send(self, connection: Connection, request: Request) -> bool:
        reply = await connection.exchange(request, TIMEOUT_MS)
        if reply.status >= 300 and not (reply.problems and reply.problems <= RETRYABLE):
            raise Failure(f"a write got {reply.status}: {reply.start!r}")
        self.outcomes.update(reply.problems or ["ok"])
        return reply.status < 300

    def request(self, method: str, name: str, body: object) -> Request:
        return Request(method, f"/v1/documents/{name}", self.cluster.admin_token, encode(body), is_keyed=True)

    async def fill(self, records: int) -> None:
        """The response to a patch has the whole document, so each stores a large record."""
        request, deadline = self.request("PATCH", "large", {"n": 1}), time.monotonic() + PHASE_SECONDS_MAX

        async def patch() -> None:
            with contextlib.closing(Connection(self.cluster.machines[0], self.cluster.tls)) as connection:
                while self.outcomes["ok"] < records:
                    if time.monotonic() > deadline:
                        raise Failure(f"failed to store {records} responses: {dict(self.outcomes)}")
                    if not await self.send(connection, request):
                        await asyncio.sleep(0.1)

        await asyncio.gather(*(patch() for _ in range(FILLERS)))

    async def keep_writing(self, number: int, machine: Machine, rate: float) -> None:
        """One of the `WRITERS`. It makes up for the last second of a delay."""
        request, due = self.request("PUT", str(number), {"t": noise(200)}), time.monotonic() + number / rate
        with contextlib.closing(Connection(machine, self.cluster.tls)) as connection:
            while True:
                await asyncio.sleep(due - time.monotonic())
                await self.send(connection, request)
                due = max(due + WRITERS / rate, time.monotonic() - 1)


async def replace_machine(cluster: Cluster, writes: Writes, lost: Machine) -> None:
    """Whatever blocks runs on a thread, so that the writes go on."""
    host = host_of(len(cluster.machines))
    invitation, status = await asyncio.to_thread(lambda: (cluster.invite(host), cluster.status()))
    node = next(node["id"] for node in status["nodes"] if node["addr"].startswith(f"{lost.host}:"))
    await asyncio.to_thread(wait_for, "the writes to begin", lambda: writes.outcomes["ok"] >= WRITERS)
    records = lost.metrics()[RECORDS]
    cluster.machines.remove(lost)
    lost.process.kill()
    lost.process.wait()
    await asyncio.to_thread(shutil.rmtree, cluster.directory / lost.host)

    def is_missed() -> bool:
        return all(it["state"] != "up" for it in cluster.status()["nodes"] if it["id"] == node)

    # Until then, the new machine would count as a fourth, and make the shard split.
    await asyncio.to_thread(wait_for, "the cluster to miss the machine", is_missed)
    written, start = writes.outcomes["ok"], time.monotonic()
    new, replicas = await asyncio.to_thread(cluster.start, host, invitation), set[int]()
    await asyncio.to_thread(cluster.admin, "POST", f"/admin/v1/nodes/{node}:remove")

    def is_replaced() -> bool:
        cluster.check_running()
        status = cluster.status()
        for condition in status.get("conditions", []):
            if condition["kind"] == "copy_restarted":
                raise Failure(condition["message"])
        # A move that is given up starts again with another replica, which the condition does not count.
        replicas.update(replica["replica"] for replica in new.replicas() if replica["shard"] is not None)
        if len(replicas) > 1:
            raise Failure(f"the new machine has had several replicas: {sorted(replicas)}")
        return all(node not in shard["replicas"] for shard in status["shards"]) and cluster.is_settled()

    while not await asyncio.to_thread(is_replaced):
        if time.monotonic() > start + PHASE_SECONDS_MAX:
            raise Failure(f"the machine was not replaced in {PHASE_SECONDS_MAX} s: {cluster.status()['operations']}")
        await asyncio.sleep(0.5)
    seconds = time.monotonic() - start
    rate = (writes.outcomes["ok"] - written) / seconds
    print(f"replaced at the first attempt in {seconds:.0f} s, under {rate:.0f} keyed writes a second")
    if rate == 0:
        raise Failure("no write succeeded during the replacement")
    if (has := new.metrics()[RECORDS]) < records:
        raise Failure(f"the new machine has {has:.0f} bytes of idempotency records, but the lost one had {records:.0f}")


async def replace_under_writes(cluster: Cluster, rate: float) -> None:
    def leads(machine: Machine) -> bool:
        return any(replica["leader"] and replica["shard"] is not None for replica in machine.replicas())

    # Losing the leader also costs an election, and makes a former follower send the copy.
    lost = next(filter(leads, cluster.machines))
    writes, others = Writes(cluster), [machine for machine in cluster.machines if machine is not lost]
    tasks = [asyncio.create_task(writes.keep_writing(n, others[n % len(others)], rate)) for n in range(WRITERS)]
    tasks.append(asyncio.create_task(replace_machine(cluster, writes, lost)))
    # A writer ends only if it fails.
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    print(f"writes: {dict(writes.outcomes)}")
    print("most memory:", ", ".join(f"{machine.peak_bytes // MIB} MiB" for machine in cluster.machines))
    for task in done:
        task.result()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=Path, help="the binary")
    parser.add_argument("--mebibytes", type=int, default=3072, help="of idempotency records (default: %(default)s)")
    parser.add_argument("--rate", type=float, default=1000, help="keyed writes a second (default: %(default)s)")
    options = parser.parse_args()
    with serve(options.borough, 3, ["documents"]) as cluster:
        cluster.admin("PUT", "/admin/v1/collections/documents", {})
        cluster.admin("PUT", "/v1/documents/large", {"t": noise(DOCUMENT_BYTES)})
        start, wanted = time.monotonic(), options.mebibytes * MIB
        asyncio.run(Writes(cluster).fill(wanted // DOCUMENT_BYTES + 1))
        stored = max(machine.metrics()[RECORDS] for machine in cluster.machines)
        print(f"stored {stored / MIB:.0f} MiB of idempotency records in {time.monotonic() - start:.0f} s", flush=True)
        if stored < wanted:
            raise Failure("the records may use only a quarter of the free disk space: set TMPDIR to a larger disk")
        asyncio.run(replace_under_writes(cluster, options.rate))


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
