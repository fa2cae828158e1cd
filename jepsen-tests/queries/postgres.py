"""Runs PostgreSQL on a free loopback port, and talks to it through psql."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeAlias

START_SECONDS = 120
NOBODY = 65534

# Runs statements, which must print one line in all, and returns that line.
Sql: TypeAlias = Callable[[str], str]


def programs() -> Path:
    """Debian keeps the server's programs off the PATH."""
    found = [*Path("/usr/lib/postgresql").glob("*/bin/initdb"), shutil.which("initdb")][0]
    if found is None:
        raise RuntimeError("initdb was not found; install PostgreSQL")
    return Path(found).resolve().parent


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


@contextlib.contextmanager
def postgres() -> Iterator[Sql]:
    folder = programs()
    # PostgreSQL refuses to run as root, and its user must be able to reach the directory.
    with tempfile.TemporaryDirectory(dir="/tmp") as home, contextlib.ExitStack() as running:
        env = {"PGDATA": f"{home}/data", "PGHOST": "127.0.0.1", "PGPORT": str(free_port()), "PGUSER": "postgres"}
        options: dict[str, Any] = {"cwd": home, "env": env, "encoding": "utf-8"}
        if os.geteuid() == 0:
            os.chown(home, NOBODY, NOBODY)
            options |= {"user": NOBODY, "group": NOBODY}
        initdb = ["--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8", "--locale=C"]
        subprocess.run([folder / "initdb", *initdb], stdout=subprocess.DEVNULL, check=True, **options)

        log = Path(home, "log")
        command: list[Path | str] = [folder / "postgres", "-h", "127.0.0.1", "-k", "", "-F", "-c", "jit=off"]
        output = running.enter_context(log.open("w"))
        server = running.enter_context(subprocess.Popen(command, stderr=output, **options))
        running.callback(server.send_signal, signal.SIGINT)
        deadline = time.monotonic() + START_SECONDS
        while subprocess.run([folder / "pg_isready", "--quiet"], check=False, **options).returncode != 0:
            if server.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"PostgreSQL did not start:\n{log.read_text()}")
            time.sleep(0.1)

        command = [folder / "psql", "-XAtq", "-v", "ON_ERROR_STOP=1"]
        pipe = subprocess.PIPE
        psql = running.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, **options))

        def run(sql: str) -> str:
            assert psql.stdin is not None
            assert psql.stdout is not None
            print(f"{sql};", file=psql.stdin, flush=True)
            line: str = psql.stdout.readline()
            if not line:
                raise RuntimeError(f"psql failed on: {sql[:2000]}")
            return line

        yield run
