"""Talks to a new PostgreSQL server through one psql process."""

import contextlib
import subprocess
import threading
from collections.abc import Callable, Iterator
from typing import TypeAlias

from postgres import Server, programs

# Runs statements, which must print one line in all, and returns that line.
Sql: TypeAlias = Callable[[str], str]


@contextlib.contextmanager
def postgres() -> Iterator[Sql]:
    command = [str(programs() / "psql"), "-XAtq", "-v", "ON_ERROR_STOP=1"]
    turn = threading.Lock()
    with (
        Server("fsync = off", "jit = off") as server,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **server.options) as psql,
    ):

        def run(sql: str) -> str:
            assert psql.stdin is not None
            assert psql.stdout is not None
            with turn:
                print(f"{sql};", file=psql.stdin, flush=True)
                line: str = psql.stdout.readline()
            if not line:
                raise RuntimeError(f"psql failed on: {sql[:2000]}")
            return line

        yield run
