"""Runs `borough dev` and sends requests to it."""

import contextlib
import json
import os
import re
import secrets
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from email.message import Message
from pathlib import Path
from typing import Any, TypeAlias

START_SECONDS = 120
STOP_SECONDS = 60
REQUEST_SECONDS = 30

# `subprocess.Popen`, or a benchmark's replacement that also counts the CPU time of the process.
Spawn: TypeAlias = Callable[..., subprocess.Popen[Any]]

# Every server is on loopback, so proxy variables do not apply.
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))

# `borough dev` reserves its ports in the same way: it takes them from below the ephemeral range, and holds the UDP port
# with the same number as a lock between processes.
PORTS = range(20_000, 32_000)
PORT_LOCKS: list[socket.socket] = []


def free_port() -> int:
    """A loopback port that stays reserved until this process ends, also while its server is down."""
    for _ in range(1000):
        port = secrets.choice(PORTS)
        with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as lock:
            lock.bind(("127.0.0.1", port))
            socket.create_server(("127.0.0.1", port)).close()
            PORT_LOCKS.append(lock.dup())
            return port
    raise RuntimeError("no port is free")


@dataclass
class Response:
    status: int
    headers: Message
    text: str

    def json(self) -> Any:
        return json.loads(self.text)


def call(
    url: str,
    method: str = "GET",
    body: Any = None,
    headers: dict[str, str] | None = None,
    opener: urllib.request.OpenerDirector = OPENER,
) -> Response:
    """Sends `body` as JSON, or as it is if it is bytes."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json", **(headers or {})}, method=method)
    try:
        with opener.open(request, timeout=REQUEST_SECONDS) as response:
            return Response(response.status, response.headers, response.read().decode())
    except urllib.error.HTTPError as error:
        return Response(error.code, error.headers, error.read().decode())


def environment(**settings: str) -> dict[str, str]:
    """This process's environment, with `settings` as its only Borough settings."""
    return {name: value for name, value in os.environ.items() if not name.startswith("BOROUGH_")} | settings


@contextlib.contextmanager
def dev(
    borough: Path,
    directory: Path,
    engine: str = "sled",
    options: Sequence[str] = (),
    settings: Mapping[str, str] | None = None,
    spawn: Spawn = subprocess.Popen,
) -> Iterator[str]:
    """Runs the cluster in `directory`, or a new one there, and yields its router's URL."""
    command = [borough, "dev", "--data-dir", directory, "--port", "0", *options]
    env = environment(**(settings or {})) | {"BOROUGH_ENGINE": engine}
    with server(command, directory.with_suffix(".out"), "ready", env, spawn) as url:
        yield url


@contextlib.contextmanager
def router(borough: Path, directory: Path, options: Sequence[str] = ()) -> Iterator[str]:
    """Runs another router for the cluster in `directory`, and yields its URL."""
    nodes = ",".join(node["addr"] for node in json.loads((directory / "dev.json").read_text())["nodes"])
    command = [borough, "router", "--listen", "127.0.0.1:0", "--nodes", nodes, "--set", "drain-delay=0s", *options]
    with server(command, directory.with_suffix(".router"), "listening", environment()) as url:
        yield url


@contextlib.contextmanager
def server(
    command: Sequence[object], log: Path, word: str, env: dict[str, str], spawn: Spawn = subprocess.Popen
) -> Iterator[str]:
    """Yields the URL that the command prints after `word`."""
    with log.open("w") as output:
        process = spawn(list(map(str, command)), stdout=output, stderr=output, env=env)
    try:
        deadline = time.monotonic() + START_SECONDS
        while not (ready := re.search(rf"^{word}: (\S+)\n", log.read_text(), re.MULTILINE)):
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the server did not become ready:\n{log.read_text()}")
            time.sleep(0.1)
        yield ready[1]
    finally:
        process.terminate()
        try:
            process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
