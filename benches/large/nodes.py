"""A cluster with one replica of each shard, whose nodes can be limited, killed and measured."""

import contextlib
import json
import os
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import IO, Any

import memory
from cluster import OPENER, call, environment, server

POLL_SECONDS = 0.1
# sled can take this long to open a large directory.
START_SECONDS = 1800
# Other programs on this machine need the disk too.
FREE_BYTES_MIN = 1_000_000_000
# The router answers before `call` gives up.
DEADLINE = {"Borough-Timeout-Ms": "25000"}


class Failure(Exception):
    """A wrong result, or a step that did not finish."""


def expect(found: object, wanted: object, what: str) -> None:
    if found != wanted:
        raise Failure(f"{what}: found {found!s:.300}, expected {wanted!s:.300}")


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def proc_number(pid: int, file: str, name: str) -> int:
    """0 for a process that is exiting."""
    lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
    return next((int(line.split()[1]) for line in lines if line.startswith(f"{name}:")), 0)


def disk_bytes(directory: Path) -> int:
    total = 0
    for path in memory.files(directory):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


class Node:
    def __init__(self, command: list[str], directory: Path, log: Path) -> None:
        self.address, self.admin, self.directory, self.log = free_address(), free_address(), directory, log
        self.command = [*command, f"--data-dir={directory}", f"--listen={self.address}", f"--admin-listen={self.admin}"]
        self.used_earlier: dict[str, float] = {}
        self.start()

    def start(self) -> None:
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log, env=environment())
        self.killed = False

    def kill(self) -> None:
        self.used_earlier, self.killed = self.used(), True
        self.process.kill()
        self.process.wait()

    def stop(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(60)
        except subprocess.TimeoutExpired:
            self.kill()

    def answers(self, path: str) -> bool:
        try:
            return call(f"http://{self.admin}/{path}").status == 200
        except OSError:
            return False

    def used(self) -> dict[str, float]:
        """CPU seconds, and bytes from and to the disk, since the first start."""
        pid = self.process.pid
        if self.process.poll() is not None:
            return self.used_earlier
        now = {"cpu": cpu_seconds(pid)} | {name: proc_number(pid, "io", name) for name in ("read_bytes", "write_bytes")}
        return {name: value + self.used_earlier.get(name, 0) for name, value in now.items()}


class Cluster:
    """Starts the nodes in `directory`, or a new one. `limit` is the memory of each, in bytes."""

    def __init__(self, binary: Path, directory: Path, logs: Path, settings: dict[str, str], limit: int | None) -> None:
        self.binary, self.directory, self.logs, self.settings, self.limit = binary, directory, logs, settings, limit
        self.nodes: list[Node] = []
        # Their use of the CPU and the disk still counts.
        self.destroyed: list[Node] = []
        self.running = contextlib.ExitStack()
        self.url = ""
        # What commands and requests need besides the URL.
        self.variables: dict[str, str] = {}
        self.headers, self.opener = DEADLINE, OPENER
        self.deadline = time.monotonic() + START_SECONDS
        self.evicts_every = float("inf")
        self.evicted = self.sampled = 0.0
        self.samples: list[dict[str, float]] = []

    def start(self) -> None:
        existing = len(list(self.directory.glob("node-*")))
        self.directory.mkdir(parents=True, exist_ok=True)
        self.logs.mkdir(parents=True, exist_ok=True)
        for _ in range(max(existing, 1)):
            self.add_node()
        first = self.nodes[0]
        if not existing:
            self.run("cluster", "init", f"--node={first.address}", "--replicas=1", "--wait=60s")
        self.wait("the nodes are ready", lambda: all(node.answers("readyz") for node in self.nodes))
        router = [self.binary, "router", "--listen=127.0.0.1:0", f"--nodes={first.address}", "--set=drain-delay=0s"]
        router.append(f"--die-with-parent={os.getpid()}")
        self.url = self.running.enter_context(server(router, self.logs / "router.log", "listening", environment()))
        self.status()

    def stop(self) -> None:
        self.running.close()
        self.nodes, self.url = [], ""

    def add_node(self) -> Node:
        name = f"node-{len(self.nodes) + 1}"
        limiter = self.running.enter_context(memory.limited(self.limit)) if self.limit else []
        if self.limit and not limiter:
            print(f"{name} has no cgroup: its memory is NOT limited, and its files are evicted every second instead")
            self.evicts_every = 1
        command = [*limiter, str(self.binary), "node", f"--die-with-parent={os.getpid()}"]
        command += [f"--set={setting}={value}" for setting, value in self.settings.items()]
        command += [f"--join={node.address}" for node in self.nodes[:1]]
        node = Node(command, self.directory / name, self.logs / f"{name}.log")
        self.running.callback(node.stop)
        self.nodes.append(node)
        return node

    def allow(self, seconds: float) -> None:
        self.deadline = time.monotonic() + seconds

    def obstacle(self) -> str | None:
        """Why there is no point in waiting longer."""
        for node in self.nodes:
            if (code := node.process.poll()) is not None and not node.killed:
                return f"a node exited with {code}{' (out of memory?)' if code == -9 else ''}; see {node.log}"
        return "out of time" if time.monotonic() > self.deadline else None

    def watch(self) -> None:
        """Evicts files and takes samples when that is due. Long work calls it often."""
        if obstacle := self.obstacle():
            raise Failure(obstacle)
        now = time.monotonic()
        if now > self.evicted + self.evicts_every:
            memory.evict(self.directory)
            self.evicted = now
        if now > self.sampled + 1 or not self.samples:
            self.sampled = now
            if shutil.disk_usage(self.directory).free < FREE_BYTES_MIN:
                raise Failure("the disk is almost full")
            pids = [node.process.pid for node in self.nodes]
            resident = max((proc_number(pid, "status", "RssAnon") * 1024 for pid in pids), default=0)
            descriptors = max((len(os.listdir(f"/proc/{pid}/fd")) for pid in pids), default=0)
            self.samples.append({"memory": resident, "disk": disk_bytes(self.directory), "files": descriptors})

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        while not condition():
            try:
                self.watch()
            except Failure as failure:
                raise Failure(f"while waiting until {what}: {failure}") from None
            time.sleep(POLL_SECONDS)

    def used(self) -> Counter[str]:
        total: Counter[str] = Counter()
        for node in self.nodes + self.destroyed:
            total.update(node.used())
        return total

    def environment(self) -> dict[str, str]:
        return environment(**self.variables) | ({"BOROUGH_ROUTER": self.url} if self.url else {})

    @contextlib.contextmanager
    def command(self, *arguments: str, **streams: Any) -> Iterator["subprocess.Popen[bytes]"]:
        """Runs a `borough` command during the block, and then waits for its success."""
        what = f"`borough {' '.join(arguments)}`"
        with tempfile.TemporaryFile() as errors:
            process = subprocess.Popen([self.binary, *arguments], stderr=errors, env=self.environment(), **streams)
            try:
                yield process
                self.wait(f"{what} ends", lambda: process.poll() is not None)
            finally:
                process.kill()
                process.wait()
            errors.seek(0)
            if process.returncode:
                raise Failure(f"{what} failed: {errors.read()[-2000:].decode(errors='replace')}")

    def run(self, *arguments: str, lines: Iterable[bytes] = ()) -> str:
        """Runs a command with `lines` as its input, and returns its output."""

        def feed(pipe: IO[bytes]) -> None:
            # The command's exit code tells why it stopped reading.
            with contextlib.suppress(BrokenPipeError), pipe:
                pipe.writelines(lines)

        with tempfile.TemporaryFile() as output:
            with self.command(*arguments, stdin=subprocess.PIPE, stdout=output, pipesize=1 << 20) as process:
                threading.Thread(target=feed, args=[process.stdin], daemon=True).start()
            output.seek(0)
            return output.read().decode()

    def request(self, method: str, path: str, body: object = None, headers: dict[str, str] | None = None) -> Any:
        """Repeats the request while it, or an item of its batch, is refused or has an unknown outcome."""
        while True:
            response = call(self.url + path, method, body, self.headers | (headers or {}), self.opener)
            if response.status < 300:
                answer = json.loads(response.text or "{}")
                if all(item.get("status") not in (503, 504) for item in answer.get("items", [])):
                    return answer
            elif response.status not in (503, 504):
                raise Failure(f"{method} {path}: {response.status} {response.text:.500}")
            if obstacle := self.obstacle():
                raise Failure(f"{method} {path}: {obstacle}; the last response was {response.text:.500}")
            time.sleep(0.02)

    def write(self, collection: str, writes: list[Any], headers: dict[str, str] | None = None) -> None:
        items = self.request("POST", f"/v1/{collection}:batchWrite", {"writes": writes}, headers)["items"]
        for write, item in zip(writes, items, strict=True):
            # A repeated delete finds nothing.
            if item["status"] >= 300 and not ("delete" in write and item["status"] == 404):
                raise Failure(f"a write to {collection} failed: {item}")

    def check(self, collection: str, documents: dict[str, Any]) -> None:
        """Compares the stored documents with these. `None` stands for an absent one."""
        ids = list(documents)
        for first in range(0, len(ids), 100):
            batch = ids[first : first + 100]
            items = self.request("POST", f"/v1/{collection}:batchGet", {"ids": batch})["items"]
            for key, item in zip(batch, items, strict=True):
                wanted = (404 if documents[key] is None else 200, documents[key])
                expect((item["status"], item.get("document")), wanted, f"{collection}/{key}")

    def status(self) -> Any:
        return self.request("GET", "/admin/v1/cluster")

    def stored_documents(self) -> int:
        """This includes expired and deleted documents until they are removed."""
        return sum(shard["keys"] for shard in self.status()["shards"])
