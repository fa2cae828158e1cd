"""Crowds each port with connections that show no credentials, while it checks memory and the callers that have some."""

import argparse
import asyncio
import contextlib
import json
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from cluster import call, environment
from connection import RETRYABLE, Connection, Request
from machines import MIB, NODE_PORT, WAIT_SECONDS, Cluster, Failure, repeating, serve

MEMORY_BYTES_MAX = 1024 * MIB
# The router's bound is 85 MiB, and that of the other ports 32 MiB. The rest is for the allocator.
GROWTH_BYTES_MAX = 160 * MIB
QUEUE_BYTES_MAX = 160 << 10
OPENING_MAX = 32
# Just below the limit on a request's head.
HEAD_BYTES = 400_000
TIMEOUT_MS = 60_000
DATA, HEADERS, SETTINGS = 0, 1, 4
END_STREAM, END_HEADERS = 1, 4
# SETTINGS_INITIAL_WINDOW_SIZE of one byte.
NARROW_WINDOW = (4).to_bytes(2) + (1).to_bytes(4)


@dataclass(frozen=True)
class Form:
    connections: int
    tls_connections: int
    head_bytes: int


FULL = Form(connections=5000, tls_connections=5000, head_bytes=HEAD_BYTES)
# A debug build's handshakes are slow. These still exceed the bound of every port.
SHORT = Form(connections=600, tls_connections=150, head_bytes=300_000)


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def streams(fields: dict[str, str], count: int, flags: int = 0, settings: bytes = b"") -> bytes:
    """The start of an HTTP/2 connection, and the headers of `count` requests. Later ones refer to HPACK's table."""
    first = "".join(f"\x40{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items()).encode()
    later = bytes(0x80 | (61 + age) for age in range(len(fields), 0, -1))
    heads = (frame(HEADERS, END_HEADERS | flags, 2 * turn + 1, later if turn else first) for turn in range(count))
    return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, settings) + b"".join(heads)


def get_on_streams(path: str, count: int, settings: bytes = b"") -> bytes:
    return streams({":method": "GET", ":scheme": "http", ":path": path}, count, END_STREAM, settings)


def grpc_calls(method: str, count: int) -> bytes:
    fields = {
        ":method": "POST",
        ":scheme": "http",
        ":path": f"/borough.v1.{method}",
        "content-type": "application/grpc",
        "user-agent": "borough",
    }
    return streams(fields, count)


def bytes_queued(host: str, port: int) -> int:
    """The longest send queue among the server's connections on this port."""
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    address = f"{int.from_bytes(socket.inet_aton(host), sys.byteorder):08X}:{port:04X}"
    return max(int(row[4].partition(":")[0], 16) for row in rows if row[1] == address)


def get(path: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: borough\r\n\r\n".encode()


@dataclass(frozen=True)
class Habit:
    """What each connection of a crowd sends. It reads nothing, and stays."""

    port: str
    name: str
    data: bytes = b""
    has_tls: bool = False
    # Its small segments keep the server's send buffer small, so that a response stays in the server's own memory.
    is_narrow: bool = True


# Three of the four records of the largest ClientHello.
HANDSHAKE = b"".join(b"\x16\x03\x01\x40\x00" + start.ljust(1 << 14, b"\0") for start in (b"\x01\x00\xff\xff", b"", b""))


def habits(head_bytes: int) -> list[Habit]:
    head = b"GET /livez HTTP/1.1\r\nPadding: ".ljust(head_bytes, b"x")
    return [
        Habit("router", "silence"),
        Habit("router", "unfinished handshakes", HANDSHAKE),
        Habit("router", "silence after a handshake", has_tls=True),
        Habit("router", "unfinished heads", head, has_tls=True),
        Habit("router", "unread descriptions", get("/openapi.json"), has_tls=True),
        Habit("router", "unread pipelines", 12 * get("/openapi.json"), has_tls=True, is_narrow=False),
        Habit("router", "unread console files", 60 * get("/console/documents.js"), has_tls=True),
        Habit("router", "unread metrics", get("/metrics"), has_tls=True),
        Habit("node", "silence"),
        Habit("node", "unfinished handshakes", HANDSHAKE),
        Habit("node", "unfinished renewals", grpc_calls("Renewals/Fetch", 200)),
        Habit("node", "refused calls", grpc_calls("Cluster/Status", 200)),
        Habit("admin", "silence"),
        Habit("admin", "unfinished heads", head),
        Habit("admin", "unread metrics", get("/metrics")),
        Habit("admin", "metrics on stalled streams", get_on_streams("/metrics", 200, NARROW_WINDOW)),
    ]


class Test:
    def __init__(self, cluster: Cluster, form: Form):
        self.cluster, self.machine, self.form = cluster, cluster.machines[0], form
        self.ports = {"router": self.machine.port, "node": NODE_PORT, "admin": self.machine.admin_port}
        self.token, self.turn = cluster.user_token("light"), 0
        self.read = Request("GET", "/v1/light/light", self.token)

    def act_as_light_user(self) -> None:
        """Writes and reads without retries. Each request has a new connection."""
        self.turn += 1
        document, headers = {"id": "light", "turn": self.turn}, {"Authorization": f"Bearer {self.token}"}
        for method, body in ("PUT", document), ("GET", None):
            response = call(self.machine.url + self.read.target, method, body, headers, self.cluster.opener)
            if response.status >= 300 or response.json() != document:
                raise Failure(f"the light user's {method} got {response.status}: {response.text}")

    def fetch_renewal(self) -> None:
        """Calls without TLS, as a machine does whose certificate has expired."""
        message = b"\x0a\x20" + bytes(32)
        body = frame(DATA, END_STREAM, 1, len(message).to_bytes(5) + message)
        self.expect_data(NODE_PORT, grpc_calls("Renewals/Fetch", 1) + body)

    def expect_data(self, port: int, http2_request: bytes) -> None:
        with socket.create_connection((self.machine.host, port), WAIT_SECONDS) as plain:
            plain.sendall(http2_request)
            with plain.makefile("rb") as frames:
                while head := frames.read(9):
                    if head[3] == DATA:
                        return
                    frames.read(int.from_bytes(head[:3]))
        raise Failure(f"a request with HTTP/2 got no reply from port {port}")

    def check_health(self) -> None:
        for url in self.machine.url, f"http://{self.machine.host}:{self.machine.admin_port}":
            if (response := call(f"{url}/readyz", opener=self.cluster.opener)).status != 200:
                raise Failure(f"{url}/readyz got {response.status}: {response.text}")
        self.expect_data(self.machine.admin_port, get_on_streams("/livez", 1))

    async def join(self, habit: Habit, stack: contextlib.ExitStack) -> None:
        loop = asyncio.get_running_loop()
        if habit.has_tls:
            connection = Connection(self.machine, self.cluster.tls, habit.is_narrow)
            stack.callback(connection.close)
            # The server may close any of these connections.
            with contextlib.suppress(OSError):
                await connection.write(habit.data)
            return
        plain = stack.enter_context(socket.socket())
        plain.setblocking(False)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1460)
        await loop.sock_connect(plain, (self.machine.host, self.ports[habit.port]))
        with contextlib.suppress(OSError):
            await loop.sock_sendall(plain, habit.data)

    async def be_served(self, connection: Connection, request: Request) -> None:
        """A busy router may ask for a retry, but must not close the connection."""
        while (reply := await connection.exchange(request, TIMEOUT_MS)).status != 200:
            if not reply.problems or not reply.problems <= RETRYABLE:
                raise Failure(f"a caller with a token got {reply}")
            await asyncio.sleep(1)

    async def crowd(self, habit: Habit) -> None:
        numbers = iter(range(self.form.tls_connections if habit.has_tls else self.form.connections))

        async def keep_joining() -> None:
            for _ in numbers:
                await self.join(habit, stack)

        with contextlib.ExitStack() as stack:
            idle = stack.enter_context(contextlib.closing(Connection(self.machine, self.cluster.tls)))
            await self.be_served(idle, self.read)
            with repeating(self.act_as_light_user, 0.05):
                await asyncio.gather(*(keep_joining() for _ in range(OPENING_MAX)))
            # These wait in the backlogs behind the crowd, so the server has seen all of it afterwards.
            self.fetch_renewal()
            if (queued := bytes_queued(self.machine.host, self.ports[habit.port])) > QUEUE_BYTES_MAX:
                raise Failure(f"the kernel holds {queued} unsent bytes for one connection")
            self.check_health()
            self.act_as_light_user()
            await self.be_served(idle, self.read)

    def connect_at_once(self) -> None:
        """Each caller sends one request. `borough bench` plays them, because one Python process would need longer for
        all their handshakes than the router allows for each."""
        callers, requests = self.form.tls_connections, self.cluster.directory / "requests.json"
        headers = {"Borough-Timeout-Ms": str(TIMEOUT_MS)}
        read = {"method": "GET", "path": self.read.target, "headers": headers, "expect": "light"}
        requests.write_text(json.dumps({"get": read}))
        command = [str(self.cluster.borough), "bench", "--json", f"--requests={requests}", "--mix=get=1", "--preloaded"]
        command += [f"--router={self.machine.url}", f"--ca={self.cluster.founder / 'certs/ca.crt'}"]
        command += [f"--connections={callers}", f"--rate={callers * 128}", f"--seconds={1 / 128}", "--warm-up=0"]
        command += [f"--timeout={TIMEOUT_MS / 1000}"]
        variables = environment() | {"BOROUGH_TOKEN": self.token}
        done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
        if not done.stdout:
            raise Failure(f"the callers did not start: {done.stderr}")
        report = json.loads(done.stdout)
        # A busy router may ask for a retry, but must not close the connection.
        served, retries = report["all"]["requests"], report["errors"].get("get answered 503", 0)
        if served == 0 or served + retries != callers:
            raise Failure(f"{served} of {callers} callers with a token were served: {report['errors']}")

    async def burst(self) -> None:
        """All connect at once. Then all are served on connections that stay open, and a few send the largest head."""
        self.connect_at_once()
        large = Request("GET", self.read.target, f"{self.token}\r\nPadding: {'x' * HEAD_BYTES}")
        callers = [Connection(self.machine, self.cluster.tls) for _ in range(self.form.tls_connections)]
        waiting = iter(callers[10:])

        async def keep_opening() -> None:
            for caller in waiting:
                await self.be_served(caller, self.read)

        try:
            await asyncio.gather(*(keep_opening() for _ in range(OPENING_MAX)))
            await asyncio.gather(*(self.be_served(caller, self.read) for caller in callers[10:]))
            await asyncio.gather(*(self.be_served(caller, large) for caller in callers[:10]))
        finally:
            for caller in callers:
                caller.close()

    def run(self, name: str, step: Callable[[], Coroutine[None, None, None]], growth_bytes_max: int) -> None:
        print(f"{name:40}", end=" ", flush=True)
        self.machine.peak_bytes, start = 0, time.monotonic()
        self.machine.measure()
        before = self.machine.peak_bytes
        try:
            asyncio.run(asyncio.wait_for(step(), 5 * WAIT_SECONDS))
        except OSError as error:
            raise Failure(f"a caller was not served: {error!r}") from error
        self.cluster.check_running()
        peak = self.machine.peak_bytes
        print(f"{peak // MIB:4} MiB {(peak - before) // MIB:+5} MiB {time.monotonic() - start:5.1f} s")
        if peak >= MEMORY_BYTES_MAX or peak - before > growth_bytes_max:
            raise Failure("the server used too much memory")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=Path, help="the binary")
    parser.add_argument("--short", action="store_true", help="for a debug build: fewer connections")
    parser.add_argument("--only", default="", metavar="TEXT", help="part of a step's name, such as 'node:'")
    options = parser.parse_args()
    with serve(options.borough, 1, ["light"]) as cluster:
        cluster.admin("PUT", "/admin/v1/collections/light", {})
        cluster.admin("PUT", "/v1/light/light", {})
        test = Test(cluster, SHORT if options.short else FULL)
        chosen_habits = habits(test.form.head_bytes)
        steps = {f"{it.port}: {it.name}": (partial(test.crowd, it), GROWTH_BYTES_MAX) for it in chosen_habits}
        steps["router: a burst with tokens"] = (partial(test.burst), MEMORY_BYTES_MAX)
        chosen = [name for name in steps if options.only in name]
        if not chosen:
            raise Failure(f"no step matches {options.only}")
        for name in chosen:
            test.run(name, *steps[name])


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
