"""The PostgreSQL server and the Borough cluster that the tests use."""

import os
import signal
import subprocess
import time
import urllib.parse
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import psycopg

from cluster import call, environment
from postgres import Server

PASSWORD = "never-print-this"
WAIT_SECONDS = 120

T = TypeVar("T")


def wait_until(condition: Callable[[], T], explain: Callable[[], object] = str) -> T:
    deadline = time.monotonic() + WAIT_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"gave up waiting: {explain()}"
        time.sleep(0.05)
    return result


@dataclass
class Database:
    port: int
    name: str

    @property
    def url(self) -> str:
        return self.url_of("postgres")

    def url_of(self, user: str) -> str:
        return f"postgres://{user}:{PASSWORD}@127.0.0.1:{self.port}/{self.name}"

    def connect(self) -> psycopg.Connection[Any]:
        """A superuser's session, in autocommit mode."""
        return psycopg.connect(self.url, autocommit=True)

    def sql(self, statements: str, parameters: Sequence[object] | None = None) -> list[tuple[Any, ...]]:
        """Runs in a new session, and returns the rows of the first statement."""
        with self.connect() as session:
            cursor = session.execute(statements.encode(), parameters)
            return cursor.fetchall() if cursor.description else []

    def value(self, query: str, parameters: Sequence[object] | None = None) -> Any:
        return self.sql(query, parameters)[0][0]


class Postgres(Server):
    """A server that requires SCRAM."""

    def __init__(self) -> None:
        super().__init__("wal_level = logical", "fsync = off", "jit = off", locale="C.UTF-8", password=PASSWORD)
        # The time zone shows whether a client relies on the default.
        self.configure("timezone = 'Asia/Kathmandu'", f"unix_socket_directories = '{self.home}'")
        self.admin = Database(self.port, "postgres")


@dataclass
class Process:
    child: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def wait_for(self, text: str) -> None:
        wait_until(lambda: self.child.poll() is not None or text in self.output(), self.output)
        assert text in self.output(), self.output()

    def wait(self) -> int:
        return self.child.wait(WAIT_SECONDS)

    def pause(self) -> None:
        """Returns once every thread has stopped."""
        self.child.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.child.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()


class Borough:
    """Runs commands in `directory` and sends requests. No command may print the password."""

    def __init__(self, binary: Path, url: str, directory: Path) -> None:
        self.binary, self.url, self.directory = binary, url, directory
        self.env = {name: value for name, value in environment().items() if not name.startswith("PG")}
        self.env |= {"BOROUGH_ROUTER": url, "HOME": str(directory), "PGPASSWORD": PASSWORD}
        self.processes: list[Process] = []

    def run(self, *arguments: object, check: bool = True, **env: str) -> subprocess.CompletedProcess[str]:
        command = [str(self.binary), *map(str, arguments)]
        options: dict[str, Any] = {"cwd": self.directory, "env": self.env | env, "timeout": WAIT_SECONDS}
        result = subprocess.run(command, capture_output=True, text=True, check=False, **options)
        assert PASSWORD not in result.stdout + result.stderr
        assert result.returncode == 0 or not check, result.stdout + result.stderr
        return result

    def start(self, *arguments: object, **env: str) -> Process:
        command, log = [str(self.binary), *map(str, arguments)], self.directory / f"{len(self.processes)}.log"
        with log.open("w") as output:
            child = subprocess.Popen(command, stdout=output, stderr=output, cwd=self.directory, env=self.env | env)
        self.processes.append(Process(child, log))
        return self.processes[-1]

    def api(self, method: str, path: str, body: Any = None) -> Any:
        """The body of a successful response. Repeats a request that got 503, which changed nothing."""
        response = wait_until(lambda: sent if (sent := call(self.url + path, method, body)).status != 503 else None)
        assert response is not None
        assert response.status < 300, response.text
        return response.json() if response.text else None

    def documents(self, collection: str) -> list[Any]:
        documents, query = [], {"pageSize": 1000}
        while True:
            page = self.api("GET", f"/v1/{collection}?{urllib.parse.urlencode(query)}")
            documents += page["items"]
            if not page.get("nextPageToken"):
                return documents
            query["pageToken"] = page["nextPageToken"]

    def close(self) -> None:
        for process in self.processes:
            process.kill()
        paths = [f"/admin/v1/collections/{item['name']}" for item in self.api("GET", "/admin/v1/collections")["items"]]
        # A collection cannot be deleted while another one refers to it.
        for path in paths:
            for reference in self.api("GET", f"{path}/references")["items"]:
                self.api("DELETE", f"{path}/references/{reference['name']}")
        for path in paths:
            self.api("DELETE", path)
        assert not any(PASSWORD in process.output() for process in self.processes)
