"""The data and requests of the application, and what a store must offer to be measured."""

import random
import socket
import string
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator
from dataclasses import dataclass

from processes import Servers

POSTS_PER_AUTHOR = 100
PAGE = 20
# So few users stay in every store's cache.
CACHED_USERS = 1000
BALANCE = 1_000_000
DOCUMENT_BYTES = 300
# Texts are slices of this, so that they differ and compress no better than random letters.
LETTERS = "".join(random.Random(1).choices(string.ascii_lowercase, k=1 << 20))

Document = dict[str, str | int]
# One request of the application: yields each message to send, and is given the reply.
Call = Generator[bytes, bytes, None]


def text(rng: random.Random, length: int) -> str:
    start = int(rng.random() * (len(LETTERS) - length))
    return LETTERS[start : start + length]


def user(rng: random.Random) -> Document:
    return {"text": text(rng, DOCUMENT_BYTES - len('{"text":""}'))}


@dataclass(frozen=True)
class Data:
    """How many records of each kind exist before the measurements."""

    users: int
    wallets: int
    authors: int
    posts_per_author: int = POSTS_PER_AUTHOR

    def tables(self) -> dict[str, Iterator[tuple[str, Document]]]:
        rng = random.Random(2)
        return {
            "users": ((f"u{n}", user(rng)) for n in range(self.users)),
            "wallets": ((f"w{n}", {"balance": BALANCE}) for n in range(self.wallets)),
            "posts": (
                (f"p{n}", {"author": f"a{n % self.authors}", "created": n, "text": text(rng, 250)})
                for n in range(self.authors * self.posts_per_author)
            ),
        }


class Session(ABC):
    """One connection. A call raises `Failed` unless the store did what was asked."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=120)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def exchange(self, message: bytes) -> bytes:
        """Sends one message and waits for its reply."""
        self.socket.sendall(message)
        reply = self.receive()
        while not self.is_complete(reply):
            reply += self.receive()
        return reply

    def receive(self) -> bytes:
        received = self.socket.recv(1 << 16)
        if not received:
            raise ConnectionError("the server closed the connection")
        return received

    @abstractmethod
    def is_complete(self, reply: bytes) -> bool: ...

    @abstractmethod
    def get(self, key: str) -> Call: ...

    @abstractmethod
    def put(self, key: str, document: Document) -> Call: ...

    @abstractmethod
    def sign_up(self, email: str) -> Call:
        """Creates an account under a generated id. Emails are unique."""

    @abstractmethod
    def transfer(self, payer: str, payee: str) -> Call:
        """Atomically moves 1 between two wallets. No balance may fall below 0."""

    @abstractmethod
    def latest(self, author: str) -> Call:
        """Reads the author's latest posts."""


class Peer(ABC):
    """The servers of one system."""

    @abstractmethod
    def missing(self) -> list[str]:
        """The programs that must be installed first."""

    @abstractmethod
    def version(self) -> str: ...

    @abstractmethod
    def start(self, servers: Servers, data: Data) -> None:
        """Starts the servers and stores the data."""

    @abstractmethod
    def address(self) -> str:
        """The URL for a client library."""


class Store(Peer):
    """Three durable copies of the data. A write is acknowledged once two of them have synced it."""

    @abstractmethod
    def connect(self) -> Session: ...
