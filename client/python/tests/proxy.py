"""A proxy in front of a real router. A fault is a function from an `Exchange` to the bytes of its response."""

import http.client
import json
import socketserver
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from io import BufferedIOBase
from typing import Any

Fault = Callable[["Exchange"], bytes]


def response(status: int, body: bytes = b"", headers: dict[str, Any] | None = None) -> bytes:
    headers = {**(headers or {}), "content-length": len(body), "connection": "close"}
    head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 {status} Status\r\n{head}\r\n".encode() + body


class Exchange:
    def __init__(self, router: str, reader: BufferedIOBase, writer: BufferedIOBase) -> None:
        self.router, self.writer = router, writer
        self.method, self.target, _ = reader.readline().decode().split()
        self.headers = {name.lower(): value for name, value in http.client.parse_headers(reader).items()}
        self.body = reader.read(int(self.headers.get("content-length", 0)))

    def forward(self) -> tuple[int, bytes, dict[str, str]]:
        # A short deadline in a test must not make a busy cluster fail.
        headers = {name: value for name, value in self.headers.items() if name != "content-length"}
        with closing(http.client.HTTPConnection(self.router)) as connection:
            connection.request(self.method, self.target, self.body, headers | {"borough-timeout-ms": "30000"})
            reply = connection.getresponse()
            return reply.status, reply.read(), dict(reply.getheaders())


def forward(exchange: Exchange) -> bytes:
    return response(*exchange.forward())


def drop(exchange: Exchange) -> bytes:
    exchange.forward()
    return b""


def truncate(exchange: Exchange) -> bytes:
    return forward(exchange)[:-3]


def garble(exchange: Exchange) -> bytes:
    status, body, headers = exchange.forward()
    return response(status, body[:-3], headers)


def empty(exchange: Exchange) -> bytes:
    status, _, headers = exchange.forward()
    return response(status, b"", headers)


def bare(status: int, *, forwarded: bool = True) -> Fault:
    def fault(exchange: Exchange) -> bytes:
        if forwarded:
            exchange.forward()
        return response(status, b"<html>proxy</html>")

    return fault


def problem(status: int, name: str, outcome: str = "not-applied") -> dict[str, Any]:
    return {"type": f"urn:borough:problem:{name}", "status": status, "detail": "planted", "outcome": outcome}


def refuse(status: int, name: str, outcome: str = "not-applied", **headers: object) -> Fault:
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    return lambda _: response(status, json.dumps(problem(status, name, outcome)).encode(), headers)


def trickle(start: bytes) -> Fault:
    """Never ends, and never pauses for long."""

    def fault(exchange: Exchange) -> bytes:
        exchange.writer.write(start)
        while True:
            exchange.writer.write(b"x")
            time.sleep(0.02)

    return fault


class Proxy(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 64

    def __init__(self, router: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.router, self.url = router.removeprefix("http://"), f"http://127.0.0.1:{self.server_address[1]}"
        self.plan()

    def plan(self, *faults: Fault, then: Fault = forward) -> None:
        self.faults, self.then = list(faults), then
        self.seen: list[Exchange] = []

    def __enter__(self) -> "Proxy":
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.shutdown()
        self.server_close()


class _Handler(socketserver.StreamRequestHandler):
    server: Proxy

    def handle(self) -> None:
        proxy = self.server
        with suppress(OSError, ValueError):
            exchange = Exchange(proxy.router, self.rfile, self.wfile)
            proxy.seen.append(exchange)
            self.wfile.write((proxy.faults.pop(0) if proxy.faults else proxy.then)(exchange))
