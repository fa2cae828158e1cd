"""A proxy in front of a real router. A fault is a function from an `Exchange` to the bytes of its response."""

import http.client
import json
import socketserver
import threading
import time
from contextlib import closing, suppress


def response(status, body=b"", headers=None):
    headers = {**(headers or {}), "content-length": len(body), "connection": "close"}
    head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 {status} Status\r\n{head}\r\n".encode() + body


class Exchange:
    def __init__(self, router, reader, writer):
        self.router, self.writer = router, writer
        self.method, self.target, _ = reader.readline().decode().split()
        self.headers = {name.lower(): value for name, value in http.client.parse_headers(reader).items()}
        self.body = reader.read(int(self.headers.get("content-length", 0)))

    def forward(self):
        # A short deadline in a test must not make a busy cluster fail.
        headers = {name: value for name, value in self.headers.items() if name != "content-length"}
        with closing(http.client.HTTPConnection(self.router)) as connection:
            connection.request(self.method, self.target, self.body, headers | {"borough-timeout-ms": "30000"})
            reply = connection.getresponse()
            return reply.status, reply.read(), dict(reply.getheaders())


def forward(exchange):
    return response(*exchange.forward())


def drop(exchange):
    exchange.forward()
    return b""


def truncate(exchange):
    return forward(exchange)[:-3]


def garble(exchange):
    status, body, headers = exchange.forward()
    return response(status, body[:-3], headers)


def empty(exchange):
    status, _, headers = exchange.forward()
    return response(status, b"", headers)


def bare(status, *, forwarded=True):
    def fault(exchange):
        if forwarded:
            exchange.forward()
        return response(status, b"<html>proxy</html>")

    return fault


def problem(status, name, outcome="not-applied"):
    return {"type": f"urn:borough:problem:{name}", "status": status, "detail": "planted", "outcome": outcome}


def refuse(status, name, outcome="not-applied", **headers):
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    return lambda _: response(status, json.dumps(problem(status, name, outcome)).encode(), headers)


def trickle(start):
    """Never ends, and never pauses for long."""

    def fault(exchange):
        exchange.writer.write(start)
        while True:
            exchange.writer.write(b"x")
            time.sleep(0.02)

    return fault


class Proxy(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 64

    def __init__(self, router):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.router, self.url = router.removeprefix("http://"), f"http://127.0.0.1:{self.server_address[1]}"
        self.plan()

    def plan(self, *faults, then=forward):
        self.faults, self.then, self.seen = list(faults), then, []

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()
        return self

    def __exit__(self, *exception):
        self.shutdown()
        self.server_close()


class _Handler(socketserver.StreamRequestHandler):
    def handle(self):
        proxy = self.server
        with suppress(OSError, ValueError):
            exchange = Exchange(proxy.router, self.rfile, self.wfile)
            proxy.seen.append(exchange)
            self.wfile.write((proxy.faults.pop(0) if proxy.faults else proxy.then)(exchange))
