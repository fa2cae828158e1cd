"""What every measured system offers: a server, collections in it, and clients that make calls."""

import gc
import itertools
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from resource import RUSAGE_CHILDREN, getrusage
from typing import Any, ClassVar

from features.data import Collection, Json
from processes import Failed, Servers
from program import Program

# A server is idle once it uses less than this share of a core for this long.
IDLE_CORES, IDLE_SECONDS, BUSY_SECONDS_MAX = 0.15, 0.06, 60


@dataclass(frozen=True)
class Table:
    """A collection in one system."""

    name: str
    collection: Collection
    # The name of the collection that `depot` refers to.
    depots: str


class Client(ABC):
    """Makes calls. Only `run` is measured. A read's result is a list, and that of a write is ignored."""

    # The operations that it cannot make.
    lacks: frozenset[str] = frozenset()

    @abstractmethod
    def prepare(self, table: Table, lanes: list[list[Json]]) -> None: ...

    @abstractmethod
    def run(self) -> None:
        """Makes each lane's calls in order, and all lanes at once."""

    @abstractmethod
    def results(self) -> list[Any]: ...

    @abstractmethod
    def cpu_seconds(self) -> float: ...


class Local(Client):
    """A client in this process, with a thread for each lane."""

    @abstractmethod
    def translate(self, table: Table, call: Json, lane: int) -> Callable[[], Any]:
        """Returns what makes the call."""

    def prepare(self, table: Table, lanes: list[list[Json]]) -> None:
        self.steps = [[self.translate(table, call, lane) for call in calls] for lane, calls in enumerate(lanes)]

    def run(self) -> None:
        # The client must not pay for collecting the benchmark's own objects.
        gc.freeze()
        try:
            with ThreadPoolExecutor(len(self.steps)) as pool:
                self.found = list(pool.map(lambda steps: [step() for step in steps], self.steps))
        finally:
            gc.unfreeze()

    def results(self) -> list[Any]:
        return list(itertools.chain(*self.found))

    def cpu_seconds(self) -> float:
        return time.process_time()


class Commands(Local):
    """A client that runs a program for each call."""

    def cpu_seconds(self) -> float:
        usage = getrusage(RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime


def lines(command: Sequence[object], stdin: str = "", env: Mapping[str, str] | None = None) -> list[bytes]:
    """What a program prints."""
    words = list(map(str, command))
    done = subprocess.run(words, input=stdin.encode(), capture_output=True, env=env, check=False)
    if done.returncode != 0:
        raise Failed(f"{' '.join(words)[:200]}: {done.stderr.decode()[-1000:]}")
    return done.stdout.splitlines()


class Driver(Program, Client):
    """A client in another process."""

    @abstractmethod
    def translate(self, table: Table, call: Json) -> Json: ...

    def prepare(self, table: Table, lanes: list[list[Json]]) -> None:
        self.lanes = lanes
        self.hold([[self.translate(table, call) for call in calls] for calls in lanes])


class System(ABC):
    INTERFACES: ClassVar = ("rest", "typescript", "python", "asyncio", "rust", "cli")

    def __init__(self, name: str, servers: Servers, files: Path) -> None:
        self.name, self.servers, self.files = name, servers, files
        # By interface. That of `rest` also makes the checks.
        self.clients: dict[str, Client] = {}
        self.shared: dict[Collection, Table] = {}
        self.numbers = itertools.count()

    @abstractmethod
    def fill(self, table: Table) -> None:
        """Creates the collection, with its documents and indexes."""

    def table(self, collection: Collection, is_shared: bool) -> Table:
        """A table that is not shared is new. It is never deleted, because that work would disturb later cases."""
        if is_shared and collection in self.shared:
            return self.shared[collection]
        depots = self.table(collection.depots, True).name if collection.depots else ""
        table = Table(f"{collection.make.__name__}_{next(self.numbers)}", collection, depots)
        self.fill(table)
        if is_shared:
            self.shared[collection] = table
        return table

    def settle(self) -> float:
        """Waits until the server is idle. Returns its CPU seconds at the start of that time."""
        end, now = time.monotonic() + BUSY_SECONDS_MAX, self.servers.cpu_seconds()
        while True:
            time.sleep(IDLE_SECONDS)
            before, now = now, self.servers.cpu_seconds()
            if now - before < IDLE_CORES * IDLE_SECONDS or time.monotonic() > end:
                return before
