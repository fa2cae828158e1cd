"""An HTTP proxy between a client and a router that loses, delays and damages messages. README.md lists the faults."""

import asyncio
import contextlib
import json
import re
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

DELAY_SECONDS = 0.3
TRICKLE_SECONDS = 0.2
TRICKLE_BYTES = 3000

# A router's errors, with their statuses and outcomes.
PROBLEMS = {
    "collection-not-found": (404, "not-applied"),
    "precondition-required": (428, "not-applied"),
    "too-many-requests": (429, "not-applied"),
    "unauthorized": (401, "not-applied"),
    "unavailable": (503, "not-applied"),
    "deadline-exceeded": (504, "unknown"),
    "of-a-later-release": (409, "not-applied"),
}
ROUTER_HEADERS = {"borough-node": "1", "borough-shard": "1"}


@dataclass
class Message:
    start: str
    headers: dict[str, str]
    body: bytes

    def head(self) -> bytes:
        headers = self.headers | ({"content-length": str(len(self.body))} if self.body else {})
        lines = [self.start, *(f"{name}: {value}" for name, value in headers.items()), "", ""]
        return "\r\n".join(lines).encode("latin-1")

    def without(self, header: str) -> "Message":
        return Message(self.start, {name: value for name, value in self.headers.items() if name != header}, self.body)


async def read_message(reader: asyncio.StreamReader) -> Message:
    start, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")[:-2]
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    body = await reader.readexactly(int(headers.get("content-length", 0)))
    if headers.pop("transfer-encoding", None):
        while size := int(await reader.readline(), 16):
            body += (await reader.readexactly(size + 2))[:-2]
        await reader.readline()
    return Message(start, headers, body)


@dataclass
class Fault:
    do: str = "pass"
    retry_after: int | None = None
    # Runs before the request goes on.
    first: Callable[[], Awaitable[None]] | None = None
    # Runs before the response goes back.
    then: Callable[[], Awaitable[None]] | None = None
    # Added to the response.
    headers: dict[str, str] = field(default_factory=dict)


@dataclass
class Exchange:
    """A request as the client sent it, and what the proxy did to it."""

    request: Message
    fault: str
    url: str
    time: float = field(default_factory=time.monotonic)
    session: str | None = None
    status: int | None = None


def problem(name: str) -> dict[str, Any]:
    status, outcome = PROBLEMS[name]
    return {"type": f"urn:borough:problem:{name}", "title": name, "status": status, "detail": "", "outcome": outcome}


def response(status: int, kind: str, body: str, headers: dict[str, str]) -> Message:
    return Message(f"HTTP/1.1 {status} Injected", {"content-type": kind, **headers}, body.encode())


def refusal(fault: Fault) -> Message:
    headers = ROUTER_HEADERS | ({"retry-after": str(fault.retry_after)} if fault.retry_after else {}) | fault.headers
    return response(PROBLEMS[fault.do][0], "application/problem+json", json.dumps(problem(fault.do)), headers)


def failed_item(name: str, key: str) -> dict[str, Any]:
    return {"id": key, "status": PROBLEMS[name][0], "problem": problem(name)}


def instead_of_router(fault: Fault, request: Message) -> Message | None:
    """The response, for the faults that keep the request from the router."""
    if fault.do in PROBLEMS and PROBLEMS[fault.do][1] == "not-applied":
        return refusal(fault)
    if fault.do in ("bare-200", "bare-404"):
        return response(int(fault.do[-3:]), "application/json", '{"message":"from another server"}', {})
    if fault.do == "items-unavailable" or (fault.do == "locks" and b"locked" in request.body):
        body = json.loads(request.body)
        keys = body.get("ids") or body.get("keys") or [next(iter(write.values())) for write in body["writes"]]
        items = [failed_item("unavailable", key if isinstance(key, str) else key.get("record", key)["id"]) for key in keys]
        return response(200, "application/json", json.dumps({"items": items}), ROUTER_HEADERS)
    return None


def damaged(fault: Fault, reply: Message) -> tuple[bytes, bool]:
    """What the client gets in place of `reply`, and whether its connection stays open."""
    half = len(reply.body) // 2
    match fault.do:
        case "pass" | "delay" | "locks":
            pass
        case "close":
            return reply.head() + reply.body, False
        case "lose-reply":
            return b"", False
        case "cut-head":
            return reply.head()[:30], False
        case "cut-body":
            return reply.head() + reply.body[:half] if half else reply.head()[:-2], False
        case "garble-head":
            return b"\x16\x03\xff" + reply.head()[3:] + reply.body, False
        case "garble-body":
            # Nothing can detect damage that leaves valid JSON.
            reply.body = reply.body[:half].ljust(len(reply.body), b"\0")
        case "bare-502" | "bare-503":
            reply = response(int(fault.do[-3:]), "text/html", "<h1>The upstream server closed the connection</h1>", {})
        case "deadline-exceeded":
            reply = refusal(fault)
        case "items-unknown":
            body = json.loads(reply.body)
            if "items" in body:
                body["items"][::3] = [failed_item("deadline-exceeded", item["id"]) for item in body["items"][::3]]
                reply.body = json.dumps(body).encode()
        case _:
            raise ValueError(f"unknown fault {fault.do}")
    return reply.head() + reply.body, True


class Proxy:
    """Applies the fault that `choose` picks to each request. `defect` makes a correct client look like a faulty one."""

    def __init__(self, choose: Callable[[Message], Fault], defect: str | None = None) -> None:
        self.choose = choose
        self.defect = defect
        self.log: list[Exchange] = []
        self.probes: list[Exchange] = []
        self.frozen: set[str] = set()
        self.held: list[tuple[str, Message]] = []
        self.writes: set[asyncio.Task[Message]] = set()
        self.connections: set[asyncio.Task[None]] = set()

    @contextlib.asynccontextmanager
    async def listen(self, routers: Sequence[str | None]) -> AsyncIterator[list[str]]:
        """Yields a URL for each router. For `None` it is one that refuses connections."""
        with contextlib.ExitStack() as stack:
            urls = []
            for router in routers:
                port = stack.enter_context(socket.socket())
                port.bind(("127.0.0.1", 0))
                urls.append(f"http://127.0.0.1:{port.getsockname()[1]}")
                if router:
                    stack.callback((await asyncio.start_server(self.acceptor(router), sock=port)).close)
            try:
                yield urls
            finally:
                for task in (*self.connections, *self.writes):
                    task.cancel()

    async def settle(self) -> None:
        """Delivers the requests that were held back, and waits until the router has answered every write."""
        while self.held:
            self.forward(*self.held.pop())
        await asyncio.gather(*self.writes, return_exceptions=True)

    def acceptor(self, router: str) -> Callable[[asyncio.StreamReader, asyncio.StreamWriter], None]:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.create_task(self.serve(router, reader, writer))
            self.connections.add(task)
            task.add_done_callback(self.connections.discard)

        return accept

    async def serve(self, router: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            while await self.exchange(router, reader, writer):
                await writer.drain()

    async def exchange(self, router: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        """Handles one request, and returns whether the connection stays open."""
        request = await read_message(reader)
        url = f"http://127.0.0.1:{writer.get_extra_info('sockname')[1]}"
        is_probe = request.start.startswith("GET /readyz ")
        fault = Fault("swallow") if url in self.frozen else Fault() if is_probe else self.choose(request)
        exchange = Exchange(request, fault.do, url)
        (self.probes if is_probe else self.log).append(exchange)
        if self.defect == "ignores-retry-after":
            fault = Fault(fault.do, None, fault.first)
        if self.defect == "never-extends" and ":extendLease" in request.start:
            fault = Fault("lose-request")
        if fault.first:
            await fault.first()
        if own := instead_of_router(fault, request):
            writer.write(own.head() + own.body)
            return True
        match fault.do:
            case "lose-request":
                pass
            case "hold-request":
                self.held.append((router, request))
            case "swallow":
                await reader.read()
            case "stall":
                self.forward(router, request)
                await reader.read()
            case "trickle":
                await trickle(await self.forward(router, request), writer)
            case _:
                more_time = {"borough-timeout-ms": "60000"} if fault.do == "locks" else {}
                reply = await self.forward(router, Message(request.start, request.headers | more_time, request.body))
                exchange.session = reply.headers.get("borough-session")
                exchange.status = int(reply.start.split()[1])
                reply.headers |= fault.headers
                if fault.then:
                    await fault.then()
                await asyncio.sleep(DELAY_SECONDS if fault.do == "delay" else 0)
                data, stays_open = damaged(fault, reply)
                writer.write(data)
                return stays_open
        return False

    def forward(self, router: str, request: Message) -> asyncio.Task[Message]:
        is_write = "idempotency-key" in request.headers and ":pull" not in request.start
        if self.defect == "no-key":
            request = request.without("idempotency-key")
        if self.defect == "no-if-match":
            request = request.without("if-match")
            request.body = re.sub(rb'"ifMatch": ?"(\\.|[^"\\])*"', b'"ifMatch":null', request.body)
        if self.defect == "restarts-watch":
            request = Message(re.sub(r"pageToken=[^& ]*", "pageSize=1", request.start), request.headers, b"")
        task = asyncio.create_task(send(router, request))
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        if is_write:
            self.writes.add(task)
            task.add_done_callback(self.writes.discard)
        return task


async def send(router: str, request: Message) -> Message:
    address = urlsplit(router)
    reader, writer = await asyncio.open_connection(address.hostname, address.port)
    with contextlib.closing(writer):
        writer.write(request.head() + request.body)
        return await read_message(reader)


async def trickle(reply: Message, writer: asyncio.StreamWriter) -> None:
    """Keeps the connection busy for minutes, so that only a deadline for the whole call ends it."""
    reply = Message("HTTP/1.1 200 OK", reply.headers, reply.body.rjust(TRICKLE_BYTES))
    writer.write(reply.head())
    for byte in reply.body:
        await asyncio.sleep(TRICKLE_SECONDS)
        writer.write(bytes([byte]))
        await writer.drain()
