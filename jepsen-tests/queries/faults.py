"""Kills the nodes of a `borough dev --restart`, and splits and merges its shards."""

import contextlib
import json
import os
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random

from check import WAIT_SECONDS, Borough
from cluster import dev
from trial import Coverage, Fault, Json


def wait_for(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not holds():
        if time.monotonic() > deadline:
            raise Fault(f"waited {WAIT_SECONDS} s for {what}")
        time.sleep(0.05)


@dataclass
class Faults:
    borough: Borough
    directory: Path
    coverage: Coverage

    def shard_list(self) -> list[Json]:
        return sorted(self.borough.require("GET", "/admin/v1/cluster")["shards"], key=lambda shard: shard["range"])

    def is_healthy(self) -> bool:
        status = self.borough.require("GET", "/admin/v1/cluster")
        nodes, shards = status["nodes"], status["shards"]
        return all(node["state"] == "up" for node in nodes) and all(shard["state"] == "healthy" for shard in shards)

    def kill_leader(self, random: Random) -> None:
        def pid() -> int:
            nodes = json.loads((self.directory / "dev.json").read_text())["nodes"]
            return int(next(node.get("pid") or 0 for node in nodes if node["id"] == victim))

        victim = random.choice(self.shard_list()).get("leader") or 1
        wait_for(f"node {victim} to run", pid)
        killed = pid()
        assert killed > 0, killed
        os.kill(killed, signal.SIGKILL)
        wait_for(f"node {victim} to restart", lambda: pid() not in (0, killed))
        wait_for("the cluster to recover", self.is_healthy)
        self.coverage.add("kill")

    def reshard(self, change: str, shards: int, disturb: Callable[[], None] | None) -> None:
        """A kill may make it fail, and a running check may delay it, so it is repeated until it has happened."""

        def is_done() -> bool:
            nonlocal disturb
            if len(found := self.shard_list()) != shards:
                path = f"/admin/v1/shards/{found[0]['id']}:{change}" + "?force=true" * (change == "split")
                if (response := self.borough.send("POST", path)).status < 300:
                    if disturb:
                        disturb()
                    disturb, operation = None, f"/admin/v1/operations/{response.json()['id']}"
                    wait_for(operation, lambda: "endedMs" in self.borough.require("GET", operation))
                    # The status may lag behind the operation, and a second split would be one too many.
                    if self.borough.require("GET", operation)["state"] == "done":
                        wait_for(f"{shards} shards", lambda: len(self.shard_list()) == shards)
            return len(found) == shards

        wait_for(f"a {change}", is_done)
        self.coverage.add(change)


@contextlib.contextmanager
def three_nodes(binary: Path, engine: str, shards: int, coverage: Coverage) -> Iterator[Faults]:
    """After a failure, it prints the end of each log."""
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary, "data")
        with dev(binary, directory, engine, ["--shards", str(shards), "--restart"]) as url:
            try:
                yield Faults(Borough(url), directory, coverage)
            except Exception:
                for log in sorted(directory.glob("*.log")):
                    print(f"-- {log.name}", *log.read_text(errors="replace").splitlines()[-15:], sep="\n")
                raise
