"""Runs wrk with the requests in wrk.lua."""

import json
import random
import resource
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from processes import Servers, output
from stores import generator
from stores.store import PAGE, Data, Load, Sample

SCRIPT = Path(__file__).with_name("wrk.lua")
# With TLS, requests begin this much later. They would otherwise wait behind the other connections' handshakes.
HANDSHAKE_SECONDS = 1


def require() -> None:
    if not shutil.which("wrk"):
        sys.exit("wrk is missing; install the package wrk")


def children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@dataclass(frozen=True)
class Report:
    sent: int
    succeeded: int
    failed: int
    microseconds: int
    latencies_us: list[int]
    # Of the servers, and of wrk.
    cpu_seconds: list[float]

    def sample(self) -> Sample:
        return generator.sample(
            requests=self.succeeded,
            failed=self.failed,
            seconds=self.microseconds / 1e6,
            latencies_us=self.latencies_us,
            cpu=self.cpu_seconds,
        )


def run(servers: Servers, url: str, token: str, data: Data, load: Load) -> Report:
    """Runs without a warm-up."""
    threads = generator.threads(load.connections)
    wait = HANDSHAKE_SECONDS if url.startswith("https:") else 0
    flags = [f"--threads={threads}", f"--connections={load.connections}"]
    flags += [f"--duration={wait + load.seconds}s", "--timeout=30s", f"--script={SCRIPT}"]
    numbers = [random.getrandbits(48), data.users, data.letters(), data.wallets, data.authors, PAGE]
    numbers += [load.connections // threads, wait * 1000]
    own = children_cpu_seconds()
    with ThreadPoolExecutor(1) as pool:
        cpu = servers.cpu_seconds()
        printed = pool.submit(output, "wrk", *flags, url, "--", load.request, token, *numbers)
        if wait:
            time.sleep(wait)
            cpu = servers.cpu_seconds()
    fields = json.loads(printed.result().splitlines()[-1])
    fields["microseconds"] -= wait * 1_000_000
    return Report(**fields, cpu_seconds=[servers.cpu_seconds() - cpu, children_cpu_seconds() - own])
