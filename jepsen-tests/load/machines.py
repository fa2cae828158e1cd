"""Runs `borough serve` machines on loopback, sized for a small memory, and watches what they use. Linux only."""

import base64
import contextlib
import hmac
import json
import re
import resource
import secrets
import shlex
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import memory
from cluster import call, environment, server

MIB = 1 << 20
# A process above this is killed, so that a failing test leaves the computer usable.
KILL_BYTES = 2048 * MIB
WAIT_SECONDS = 120
# Without a limit, the machines have the settings for this much memory.
PLANNED_BYTES = 1024 * MIB
SETTINGS = ["threads=2", "placement.settle=1s"]
LOG_LINES_SHOWN = 10
# An invitation expects the earlier machines at this port. Each run therefore has loopback addresses of its own.
NODE_PORT = 7070
NETWORK = f"127.{200 + secrets.randbelow(50)}.{secrets.randbelow(256)}"


class Failure(Exception):
    """The test cannot go on."""


def wait_for(what: str, holds: Callable[[], object], seconds: float = WAIT_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while not holds():
        if time.monotonic() > deadline:
            raise Failure(f"waited {seconds:.0f} s for {what}")
        time.sleep(0.05)


@contextlib.contextmanager
def repeating(step: Callable[[], None], pause_seconds: float) -> Iterator[None]:
    """Repeats `step` on a thread, at least once, and raises its exception at the end."""
    stop = threading.Event()

    def repeat() -> None:
        step()
        while not stop.wait(pause_seconds):
            step()

    with ThreadPoolExecutor(1) as thread:
        repeated = thread.submit(repeat)
        try:
            yield
        finally:
            stop.set()
        repeated.result()


@dataclass
class Machine:
    host: str
    port: int
    admin_port: int
    process: subprocess.Popen[bytes]
    # The most memory that was seen since this was last reset.
    peak_bytes: int = 0

    @property
    def url(self) -> str:
        return f"https://{self.host}:{self.port}"

    def metrics(self) -> dict[str, float]:
        """The node's metrics, by their names and labels."""
        page = call(f"http://{self.host}:{self.admin_port}/metrics").text
        return {name: float(value) for name, value in re.findall(r"^(borough_\S+) (\S+)$", page, re.MULTILINE)}

    def replicas(self) -> Any:
        return call(f"http://{self.host}:{self.admin_port}/debug/replicas").json()["replicas"]

    def measure(self) -> None:
        """Only anonymous memory counts, because the kernel can reclaim the pages of files."""
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if found := re.search(r"RssAnon:\s+(\d+) kB", Path(f"/proc/{self.process.pid}/status").read_text()):
                self.peak_bytes = max(self.peak_bytes, int(found[1]) << 10)
        if self.peak_bytes > KILL_BYTES:
            self.process.kill()


class Cluster:
    """Machines with TLS and tokens. End users may read and write their own id in `own_collections`."""

    def __init__(
        self,
        borough: Path,
        directory: Path,
        stack: contextlib.ExitStack,
        own_collections: Sequence[str],
        limit_bytes: int | None,
    ):
        self.borough, self.directory, self.stack, self.limit_bytes = borough, directory, stack, limit_bytes
        self.machines: list[Machine] = []
        self.secret = secrets.token_hex(32)
        (directory / "secret").write_text(self.secret)
        (directory / "serve.toml").write_text(
            f"""[[router.auth.jwt]]
            issuer = "load"
            audience = "load"
            secret-file = {json.dumps(str(directory / "secret"))}
            grants = [{{ rights = ["read", "write"], collections = {json.dumps(own_collections)}, own = true }}]
            """
        )
        self.founder = directory / self.start(host_of(0), f"--address={host_of(0)}").host
        words = shlex.split((self.founder / "admin.env").read_text(), comments=True)
        self.admin_token = dict(word.split("=", 1) for word in words if "=" in word)["BOROUGH_TOKEN"]
        self.tls = ssl.create_default_context(cafile=self.founder / "certs/ca.crt")
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.tls)
        self.opener = urllib.request.build_opener(*handlers)

    def start(self, host: str, option: str) -> Machine:
        with contextlib.ExitStack() as held:
            port, admin_port = (held.enter_context(socket.create_server((host, 0))).getsockname()[1] for _ in range(2))
        addresses = [f"router.listen={host}:{port}", f"admin-listen={host}:{admin_port}", f"listen={host}:{NODE_PORT}"]
        caches = [f"{name}-bytes={(self.limit_bytes or PLANNED_BYTES) // 8}" for name in ("cache", "engine-cache")]
        command = [*self.limiter(), self.borough, "serve", "--data-dir", self.directory / host, "--port", port, option]
        command += ["--config", self.directory / "serve.toml"]
        command += [f"--set={text}" for text in SETTINGS + caches + addresses]

        def spawn(arguments: list[str], **options: Any) -> subprocess.Popen[bytes]:
            self.machines.append(Machine(host, port, admin_port, subprocess.Popen(arguments, **options)))
            return self.machines[-1].process

        self.stack.enter_context(server(command, self.directory / f"{host}.log", "ready", environment(), spawn))
        # The data is thrown away, so an orderly stop would only take time.
        self.stack.callback(self.machines[-1].process.kill)
        return self.machines[-1]

    def limiter(self) -> list[str]:
        """The words that put a machine into a cgroup of its own."""
        if self.limit_bytes is None:
            return []
        # Files in a tmpfs would count against the limit, and the kernel could not reclaim them.
        is_on_disk = subprocess.check_output(["stat", "-f", "-c%T", self.directory], text=True).strip() != "tmpfs"
        words = self.stack.enter_context(memory.limited(self.limit_bytes)) if is_on_disk else []
        print(f"a cgroup limits the machine to {self.limit_bytes // MIB} MiB" if words else "no cgroup is possible")
        return words

    def invite(self, host: str) -> str:
        """Returns the option with which that machine joins."""
        file = self.directory / f"{host}.invite"
        command = [str(self.borough), "invite", host, f"--data-dir={self.founder}", f"--out={file}"]
        done = subprocess.run(command, env=environment(), capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise Failure(f"failed to invite {host}: {done.stderr}")
        return f"--join={file}"

    def user_token(self, user: str) -> str:
        def encode(data: bytes) -> str:
            return base64.urlsafe_b64encode(data).decode().rstrip("=")

        claims = {"iss": "load", "aud": "load", "sub": user, "exp": int(time.time()) + 24 * 3600}
        signed = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "HS256", "typ": "JWT"}, claims))
        return f"{signed}.{encode(hmac.digest(self.secret.encode(), signed.encode(), 'sha256'))}"

    def admin(self, method: str, path: str, body: Any = None, also: Sequence[int] = ()) -> Any:
        """Sends a request that is safe to repeat, until it succeeds or gets a status in `also`. Returns its JSON."""
        headers = {"Authorization": f"Bearer {self.admin_token}", "Borough-Timeout-Ms": "25000"}
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            response = call(self.machines[0].url + path, method, body, headers, self.opener)
            if response.status < 300 or response.status in also:
                return response.json() if response.text else None
            if response.status not in (503, 504) or time.monotonic() > deadline:
                raise Failure(f"{method} {path} got {response.status}: {response.text[:1000]}")
            time.sleep(0.2)

    def status(self) -> Any:
        return self.admin("GET", "/admin/v1/cluster")

    def is_settled(self) -> bool:
        """Whether every machine has a replica of every shard, and no replica or leader is about to move."""
        status, plan = self.status(), self.admin("POST", "/admin/v1/rebalances?validateOnly=true")
        return (
            all(len(shard["replicas"]) == len(self.machines) and shard["leader"] for shard in status["shards"])
            and all("endedMs" in operation for operation in status["operations"])
            and not (plan["moves"] or plan["transfers"])
        )

    def measure(self) -> None:
        for machine in list(self.machines):
            machine.measure()

    def check_running(self) -> None:
        for machine in self.machines:
            if (code := machine.process.poll()) is not None:
                cause = "was killed" if machine.peak_bytes > KILL_BYTES else f"exited with {code}"
                raise Failure(f"{machine.host} {cause}, after it had used {machine.peak_bytes // MIB} MiB")


def host_of(number: int) -> str:
    """Outgoing connections come from 127.0.0.1, so they cannot take a port that was chosen on these addresses."""
    return f"{NETWORK}.{1 + number}"


@contextlib.contextmanager
def serve(
    borough: Path, machines: int, own_collections: Sequence[str], limit_bytes: int | None = None
) -> Iterator[Cluster]:
    """Yields a settled cluster in a temporary directory. After a failure, it prints the ends of the logs."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with tempfile.TemporaryDirectory(prefix="borough-load-") as directory, contextlib.ExitStack() as stack:
        cluster = Cluster(borough.resolve(), Path(directory), stack, own_collections, limit_bytes)
        try:
            with repeating(cluster.measure, 0.02):
                for host in map(host_of, range(1, machines)):
                    cluster.start(host, cluster.invite(host))
                wait_for("the cluster to settle", cluster.is_settled)
                yield cluster
        except Exception:
            for log in sorted(Path(directory).glob("*.log")):
                print(f"-- {log.name}", *log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:], sep="\n")
            # A machine that has ended explains whatever else went wrong.
            cluster.check_running()
            raise
