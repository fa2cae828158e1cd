"""Sends batches and transactions through the clients, by the drivers of `jepsen-tests/clients`."""

import contextlib
import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cluster import environment
from trial import Fault, Json, Key, Write

FOLDER = Path(__file__).resolve().parents[1] / "clients"
NAMES = ("rust", "typescript", "python")
# A driver's transaction adds this to the documents that it puts.
ADDED = {"total": 0}


def as_call(write: Write) -> Json:
    body = {"put": {"document": write.body}, "patch": {"merge": write.body}, "delete": {}}[write.action]
    return {"op": write.action} | write.key.named | body


def problem_of(result: Json) -> Json | None:
    return result["error"] | {"detail": result["error"]["message"]} if "error" in result else None


class Driver:
    def __init__(self, name: str, process: subprocess.Popen[str], url: str) -> None:
        self.name, self.process, self.turn = name, process, threading.Lock()
        self.client = {"name": name, "routers": [url], "deadline_ms": 60_000}

    def call(self, call: Json) -> Any:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        with self.turn:
            print(json.dumps({"number": 0, "client": self.client, "call": call}), file=self.process.stdin, flush=True)
            line = self.process.stdout.readline()
        if not line or "crash" in (result := json.loads(line)["result"]):
            raise Fault(f"the {self.name} driver failed on {call}: {line}")
        return result

    def batch(self, writes: list[Write]) -> list[Json | None]:
        """Returns each write's problem, if any."""
        return list(map(problem_of, self.call({"op": "batch_write", "writes": list(map(as_call, writes))})["ok"]))

    def transaction(self, reads: list[Key], writes: list[Write]) -> Json | None:
        call = {"op": "transaction", "field": "total", "ids": [], "reads": [key.named for key in reads]}
        return problem_of(self.call(call | {"writes": list(map(as_call, writes))}))


@contextlib.contextmanager
def start(rust_driver: Path, url: str) -> Iterator[list[Driver]]:
    commands: list[list[str | Path]] = [
        [rust_driver],
        ["node", FOLDER / "build/typescript.js"],
        [sys.executable, "-B", FOLDER / "drivers/python.py"],
    ]
    with contextlib.ExitStack() as stack:
        drivers = []
        for name, command in zip(NAMES, commands, strict=True):
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment())
            stack.callback(stack.enter_context(process).kill)
            drivers.append(Driver(name, process, url))
        yield drivers
