"""Runs the programs that make calls with a client library. `jepsen-tests/clients/README.md` describes their protocol."""

import itertools
import json
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from cluster import environment
from processes import Failed, Servers, cpu_seconds

Json = dict[str, Any]
# By interface.
Drivers = Mapping[str, Sequence[object]]

ROOT = Path(__file__).resolve().parents[2]
DRIVERS = ROOT / "jepsen-tests/clients/drivers"
PYTHON = ["env", f"PYTHONPATH={ROOT / 'client/python/src'}", sys.executable, "-B", DRIVERS / "python.py"]
BOROUGH_DRIVERS: Drivers = {
    "typescript": ["node", DRIVERS / "typescript.ts"],
    "python": PYTHON,
    "asyncio": [*PYTHON, "--asyncio"],
}
# Their argument is the server's URL.
POSTGRES_DRIVERS: Drivers = {
    "typescript": ["node", ROOT / "benches/peers/drivers/pg.ts"],
    "asyncio": [sys.executable, "-B", ROOT / "benches/peers/psycopg_driver.py"],
}


class Program:
    """It starts when it first gets calls, and ends with `servers`, whose CPU time does not include it."""

    def __init__(self, servers: Servers, command: Sequence[object], settings: Json, **variables: str) -> None:
        self.servers, self.command, self.settings = servers, list(map(str, command)), settings
        self.environment = environment(**variables)
        self.process: subprocess.Popen[str] | None = None

    @contextmanager
    def start(self) -> Iterator[subprocess.Popen[str]]:
        pipe = subprocess.PIPE
        with subprocess.Popen(self.command, stdin=pipe, stdout=pipe, text=True, env=self.environment) as process:
            try:
                yield process
            finally:
                process.kill()

    def exchange(self, name: str, lanes: list[list[Json]]) -> list[Any]:
        self.process = self.process or self.servers.enter(self.start())
        assert self.process.stdin and self.process.stdout
        requests, replies = self.process.stdin, self.process.stdout

        def send() -> None:
            for lane, calls in enumerate(lanes):
                call = {"op": name, "id": str(lane), "calls": calls}
                print(json.dumps({"number": lane, "client": self.settings, "call": call}), file=requests, flush=True)

        # Large replies would otherwise fill their pipe while requests are still being written.
        with ThreadPoolExecutor(1) as pool:
            pool.submit(send)
            answers = [replies.readline() for _ in lanes]
        if not all(answers):
            raise Failed(f"the driver has exited: {' '.join(self.command)}")
        results = [reply["result"] for reply in sorted(map(json.loads, answers), key=lambda reply: reply["number"])]
        if failures := [result for result in results if "ok" not in result]:
            raise Failed(str(failures[0]))
        return [result["ok"] for result in results]

    def hold(self, lanes: list[list[Json]]) -> None:
        self.idle: list[list[Json]] = [[] for _ in lanes]
        self.exchange("hold", lanes)

    def run(self) -> None:
        """Makes the held calls of each lane in order, and all lanes at once."""
        self.exchange("replay", self.idle)

    def results(self) -> list[Any]:
        return list(itertools.chain(*self.exchange("hold", self.idle)))

    def cpu_seconds(self) -> float:
        assert self.process
        return cpu_seconds(self.process.pid)
