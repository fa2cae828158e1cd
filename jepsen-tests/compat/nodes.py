"""Runs three nodes and a router as separate processes, so that each can be killed by itself."""

import json
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self, TypeVar

from cluster import START_SECONDS, STOP_SECONDS, call, environment
from programs import run

T = TypeVar("T")
NODES = (1, 2, 3)
ROUTER = 4


class Failure(Exception):
    """The cluster did not do what it must."""


def expect(holds: object, fault: object) -> None:
    if not holds:
        raise Failure(f"{fault!s:.1000}")


def until(what: str, attempt: Callable[[], T]) -> T:
    """Repeats `attempt` while it fails."""
    deadline = time.monotonic() + START_SECONDS
    while True:
        try:
            return attempt()
        except (Failure, OSError) as error:
            if time.monotonic() > deadline:
                raise Failure(f"waiting for {what}: {error}") from error
        time.sleep(0.1)


def get(url: str) -> Any:
    response = call(url)
    expect(response.status == 200, f"GET {url}: {response.status} {response.text}")
    return response.json()


class Nodes:
    """Process N has the address NETWORK.N, and a node's data is in `node-N`. A `with` block kills them at its end."""

    def __init__(self, borough: Path, directory: Path, network: str) -> None:
        self.borough, self.directory, self.network = borough, directory, network
        self.url = f"http://{network}.{ROUTER}:8080"
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self.processes)

    def address(self, node: int) -> str:
        return f"{self.network}.{node}:7070"

    def admin(self, node: int) -> str:
        return f"http://{self.network}.{node}:7071"

    def data(self, node: int) -> Path:
        return self.directory / f"node-{node}"

    def log(self, number: int) -> Path:
        return self.directory / f"{number}.log"

    def start(self, *numbers: int, settings: Sequence[str] = (), variables: Mapping[str, str] | None = None) -> None:
        """Does not wait for them. The settings are for the nodes."""
        for number in numbers:
            peers = ",".join(self.address(node) for node in NODES if node != number)
            if number == ROUTER:
                arguments = ["router", f"--listen={self.url.removeprefix('http://')}", f"--nodes={peers}"]
            else:
                arguments = ["node", f"--data-dir={self.data(number)}", f"--listen={self.address(number)}"]
                arguments += [f"--admin-listen={self.admin(number).removeprefix('http://')}", f"--join={peers}"]
                arguments += [f"--set={setting}" for setting in settings]
            with self.log(number).open("a") as log:
                command, env = [str(self.borough), *arguments, "--set=threads=1"], environment(**(variables or {}))
                self.processes[number] = subprocess.Popen(command, stdout=log, stderr=log, env=env)

    def kill(self, *numbers: int) -> None:
        for number in numbers:
            self.processes[number].kill()
        for number in numbers:
            self.processes.pop(number).wait()

    def stop(self, *numbers: int) -> None:
        for number in numbers:
            self.processes[number].terminate()
        for number in numbers:
            expect(self.wait(number) == 0, f"process {number} did not stop cleanly")

    def wait(self, number: int) -> int:
        """Waits for the process to end, and returns its exit code."""
        try:
            self.processes[number].wait(STOP_SECONDS)
        except subprocess.TimeoutExpired as error:
            raise Failure(f"process {number} still runs") from error
        return self.processes.pop(number).returncode

    def check_ready(self) -> None:
        for number in self.processes:
            response = call(f"{self.url if number == ROUTER else self.admin(number)}/readyz")
            expect(response.status == 200, f"process {number}: {response.text}")

    def wait_until_ready(self) -> None:
        until("the cluster to be ready", self.check_ready)

    def run(self, line: str) -> None:
        """Runs a `borough` command against the cluster."""
        for fault in run([self.borough, *line.split()], self.directory, BOROUGH_ROUTER=self.url):
            raise Failure(f"{line}: {fault}")

    def send(self, method: str, path: str, body: Any = None) -> Any:
        """Returns the response's JSON, if it has any. The request must succeed."""
        response = call(self.url + path, method, body)
        expect(response.status < 300, f"{method} {path}: {response.status} {response.text}")
        return response.json() if response.text else None

    def stored_format(self, node: int) -> int:
        """The data format that a release must know to open the node's directory."""
        replicas = json.loads((self.data(node) / "replicas.json").read_text())
        return max(int(replica.get("needsVersionWithDataFormat", 1)) for replica in replicas.values())

    def shares_a_database(self, node: int) -> bool:
        """Whether the node has fjall's one database for all replicas, as below data format 4."""
        return (self.data(node) / "engine/db/keyspaces").exists()

    def trees(self, node: int) -> int:
        """The number of replicas that have fjall files of their own."""
        return len(list(self.data(node).glob("engine/r*.tree")))

    def metric(self, name: str) -> float:
        """The sum over all labels and running nodes."""
        pages = [call(f"{self.admin(node)}/metrics").text for node in NODES if node in self.processes]
        lines = [line for page in pages for line in page.splitlines() if line.startswith((f"{name} ", f"{name}{{"))]
        return sum(float(line.split()[-1]) for line in lines)

    def last_warnings(self) -> list[str]:
        found = []
        for number in (*NODES, ROUTER):
            lines = self.log(number).read_text().splitlines() if self.log(number).exists() else []
            warnings = [line for line in lines if "INFO" not in line]
            found += [f"process {number}: {line:.400}" for line in warnings[-3:]]
        return found
