"""An HTTPS connection for heavy loads. It copies no body and keeps no response, so that the servers get the CPU."""

import asyncio
import contextlib
import re
import socket
import ssl
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from machines import Machine

T = TypeVar("T")

# The refusals after which docs/reference/generated/errors.md tells a client of a busy cluster to retry.
RETRYABLE = frozenset({"overloaded", "contended", "unavailable", "deadline-exceeded"})
PROBLEM = re.compile(rb'"urn:borough:problem:([a-z-]+)"')
# More than a match of `PROBLEM`.
OVERLAP_BYTES = 64
LAST_CHUNK = b"\r\n0\r\n\r\n"
# TLS delivers one record at a time.
RECORD_BYTES = 16 << 10
# A connection lets the others run after this much.
PIECE_BYTES = 256 << 10


@dataclass(frozen=True)
class Request:
    method: str
    target: str
    # Empty for a request without credentials.
    token: str
    body: bytes = b""
    # On an idle cluster, its response has at least this many bytes. That shows that it found the data it is meant for.
    reply_bytes: int = 0
    # Each attempt has a new idempotency key, so its response is stored.
    is_keyed: bool = False
    # The response has no end, so it is read up to `reply_bytes`.
    is_stream: bool = False

    def head(self, timeout_ms: int) -> bytes:
        lines = [
            f"{self.method} {self.target} HTTP/1.1",
            "Host: borough",
            f"Borough-Timeout-Ms: {timeout_ms}",
            "Content-Type: application/json",
            f"Content-Length: {len(self.body)}",
        ]
        if self.token:
            lines.append(f"Authorization: Bearer {self.token}")
        if self.is_keyed:
            lines.append(f"Idempotency-Key: borough-random-{uuid.uuid4()}")
        if self.is_stream:
            lines.append("Accept: application/x-ndjson")
        return "\r\n".join([*lines, "", ""]).encode()


@dataclass
class Reply:
    status: int
    size: int
    # The types of the response's problem, or of those of its items.
    problems: set[str]
    start: bytes


class Connection:
    """Opens when it is first used. Its methods raise `OSError` if the server closes it."""

    def __init__(self, machine: Machine, tls: ssl.SSLContext, is_stalled: bool = False):
        self.machine, self.tls, self.is_stalled = machine, tls, is_stalled
        self.socket: ssl.SSLSocket | None = None

    async def open(self) -> ssl.SSLSocket:
        if self.socket is None:
            with socket.socket() as plain:
                plain.setblocking(False)
                plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self.is_stalled:
                    # With loopback's large segments, the kernel would take megabytes of the response off the server.
                    plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 10)
                    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1460)
                await asyncio.get_running_loop().sock_connect(plain, (self.machine.host, self.machine.port))
                self.socket = self.tls.wrap_socket(
                    plain, server_hostname=self.machine.host, do_handshake_on_connect=False
                )
            await self.when_ready(self.socket.do_handshake)
        return self.socket

    def close(self) -> None:
        if self.socket is not None:
            self.socket.close()
        self.socket = None

    async def when_ready(self, operation: Callable[[], T]) -> T:
        while True:
            try:
                return operation()
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as wanted:
                reads = isinstance(wanted, ssl.SSLWantReadError)
            assert self.socket is not None
            loop, descriptor, ready = asyncio.get_running_loop(), self.socket.fileno(), asyncio.Event()
            (loop.add_reader if reads else loop.add_writer)(descriptor, ready.set)
            try:
                await ready.wait()
            finally:
                (loop.remove_reader if reads else loop.remove_writer)(descriptor)

    async def write(self, data: bytes | memoryview) -> None:
        secure, rest = await self.open(), memoryview(data)
        while rest:
            rest = rest[await self.when_ready(partial(secure.send, rest[:PIECE_BYTES])) :]
            await asyncio.sleep(0)

    async def send(self, request: Request, timeout_ms: int, body_bytes: int | None = None) -> bool:
        """Returns whether the server took it all. If not, it may have refused the request without reading the body."""
        await self.open()
        try:
            for part in request.head(timeout_ms), memoryview(request.body)[:body_bytes]:
                await self.write(part)
        except OSError:
            return False
        return True

    async def read(self, bytes_max: int = RECORD_BYTES) -> bytes:
        secure = await self.open()
        if data := await self.when_ready(lambda: secure.recv(bytes_max)):
            return data
        raise ConnectionError("the server closed the connection")

    async def exchange(self, request: Request, timeout_ms: int) -> Reply:
        is_sent = await self.send(request, timeout_ms)
        data = b""
        while b"\r\n\r\n" not in data:
            data += await self.read()
        head, _, data = data.partition(b"\r\n\r\n")
        head = head.lower()
        length = re.search(rb"\ncontent-length: (\d+)", head)
        is_chunked = b"\ntransfer-encoding: chunked" in head
        reply = Reply(int(head.split()[1]), len(data), set(), data[:1000])
        # The other routes have no items, but may describe problems, as `/openapi.json` does.
        has_problems = reply.status >= 400 or request.target.startswith("/v1")
        pieces = 0
        while True:
            if has_problems:
                reply.problems.update(name.decode() for name in PROBLEM.findall(data))
            if is_chunked:
                if data.endswith(LAST_CHUNK) or (request.is_stream and reply.size >= request.reply_bytes):
                    break
            elif length is None or reply.size >= int(length[1]):
                break
            piece = await self.read()
            data, reply.size, pieces = data[-OVERLAP_BYTES:] + piece, reply.size + len(piece), pieces + 1
            reply.start = reply.start or piece[:1000]
            if pieces % (PIECE_BYTES // RECORD_BYTES) == 0:
                await asyncio.sleep(0)
        # After a refusal, the server may have left the body unread, and then closes the connection.
        if not is_sent or request.is_stream or b"\nconnection: close" in head or (reply.status >= 400 and request.body):
            self.close()
        return reply

    async def wait_for_response(self) -> None:
        """Takes one byte, which shows that the response exists."""
        with contextlib.suppress(OSError):
            await self.read(1)
