"""The data and requests of the application, and what a store must offer to be measured."""

import contextlib
import random
import string
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import memory
from processes import Servers
from program import Drivers, Json, Program

POSTS_PER_AUTHOR = 100
PAGE = 20
BALANCE = 1_000_000
DOCUMENT_BYTES = 300
POST_BYTES = 250
COPIES = 3
# Texts are slices of this, so that they differ and compress no better than random letters.
LETTERS = "".join(random.Random(1).choices(string.ascii_lowercase, k=1 << 20))

Document = dict[str, str | int]
# The figures of one measurement, by name.
Sample = dict[str, float]


def text(rng: random.Random, length: int) -> str:
    start = int(rng.random() * (len(LETTERS) - length))
    return LETTERS[start : start + length]


def warm_files(directory: str) -> None:
    """Reads the files into the page cache, from which some virtual machines drop idle ones. PostgreSQL's log is only
    written."""
    for path in memory.files(Path(directory)):
        if "pg_wal" not in path.parts and path.is_file():
            with contextlib.suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                while file.read(1 << 20):
                    pass


@dataclass(frozen=True)
class Data:
    """How many records of each kind exist before the measurements."""

    users: int
    wallets: int
    authors: int
    posts_per_author: int = POSTS_PER_AUTHOR
    user_bytes: int = DOCUMENT_BYTES
    # A user's id is this and a number. The generators need it empty, because pgbench can only draw numbers.
    user_prefix: str = "u"

    def letters(self) -> int:
        """The length of a user's text."""
        return self.user_bytes - len('{"text":""}')

    def size_bytes(self) -> int:
        return self.users * self.user_bytes + self.authors * self.posts_per_author * POST_BYTES

    def user(self, rng: random.Random) -> Document:
        return {"text": text(rng, self.letters())}

    def tables(self) -> dict[str, Iterator[tuple[str, Document]]]:
        rng = random.Random(2)
        return {
            "users": ((f"{self.user_prefix}{n}", self.user(rng)) for n in range(self.users)),
            "wallets": ((str(n), {"balance": BALANCE}) for n in range(self.wallets)),
            "posts": (
                (str(n), {"author": str(n % self.authors), "created": n, "text": text(rng, POST_BYTES)})
                for n in range(self.authors * self.posts_per_author)
            ),
        }


@dataclass(frozen=True)
class Load:
    """A closed loop: each connection sends `request` again as soon as it has the reply."""

    request: str
    connections: int
    warm_up: int
    seconds: int
    # One of a store's `DRIVERS`, to send the load in place of wrk or pgbench.
    interface: str = ""


class Peer(ABC):
    """The servers of one system."""

    @abstractmethod
    def missing(self) -> list[str]:
        """The programs that must be installed first."""

    @abstractmethod
    def version(self) -> str: ...

    @abstractmethod
    def disk_bytes(self, data: Data) -> int:
        """The most disk space that it is expected to take, with all copies and logs."""

    @abstractmethod
    def start(self, servers: Servers, data: Data) -> None:
        """Starts the servers and stores the data."""

    @abstractmethod
    def address(self) -> str:
        """The URL for a client."""


class Store(Peer):
    """Three durable copies of the data. A write is acknowledged once two of them have synced it."""

    DRIVERS: Drivers

    def __init__(self) -> None:
        # What each server's caches and buffers are sized for, if not for its share of this machine.
        self.memory_bytes: int | None = None
        # A sign-up without a reply, because it failed or the run ended, may have created an account.
        self.sign_ups_acknowledged = self.sign_ups_sent = 0

    @abstractmethod
    def send(self, servers: Servers, data: Data, load: Load) -> Sample:
        """Warms up and measures. Counts the sign-ups of both."""

    @abstractmethod
    def program(self, lifetime: Servers, interface: str) -> Program: ...

    @abstractmethod
    def translate(self, request: str, values: Json) -> Json:
        """The call that makes a program send the request."""

    @abstractmethod
    def warm_caches(self) -> None:
        """Lets every copy read all its data, which loading it does not."""

    @abstractmethod
    def accounts(self) -> int: ...

    @abstractmethod
    def balances(self) -> list[int]: ...

    def measure(self, servers: Servers, data: Data, load: Load) -> Sample:
        sample = self.send(servers, data, load)
        # The last transfers may still be under way, and wallets in different shards are read at different times.
        servers.wait("the right result", lambda: self.check(data, load.request), 10)
        return sample

    def check(self, data: Data, request: str) -> bool:
        """Raises ValueError unless the store holds what its replies said."""
        if request == "sign-up":
            least, most, found = self.sign_ups_acknowledged, self.sign_ups_sent, self.accounts()
            if not least <= found <= most:
                raise ValueError(f"{found} accounts after {most} sign-ups, of which {least} were acknowledged")
        if request == "transfer":
            balances = self.balances()
            if sum(balances) != data.wallets * BALANCE:
                raise ValueError(f"the wallets hold {sum(balances)} instead of {data.wallets * BALANCE}")
            if set(balances) == {BALANCE}:
                raise ValueError("no balance has changed")
        return True
