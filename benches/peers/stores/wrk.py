"""Runs wrk with the requests in wrk.lua."""

import json
import random
import resource
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from processes import Servers, output
from stores import generator
from stores.store import PAGE, Data, Load, Sample

SCRIPT = Path(__file__).with_name("wrk.lua")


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
    flags = [f"--threads={generator.threads(load.connections)}", f"--connections={load.connections}"]
    flags += [f"--duration={load.seconds}s", "--timeout=30s", f"--script={SCRIPT}"]
    numbers = [random.getrandbits(48), data.users, data.letters(), data.wallets, data.authors, PAGE]
    cpu, own = servers.cpu_seconds(), children_cpu_seconds()
    fields = json.loads(output("wrk", *flags, url, "--", load.request, token, *numbers).splitlines()[-1])
    return Report(**fields, cpu_seconds=[servers.cpu_seconds() - cpu, children_cpu_seconds() - own])
