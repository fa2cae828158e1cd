"""Reads or writes one small document at a fixed rate, until its input closes. Then it prints the latencies in seconds.

usage: probe.py ADDRESS GET|PUT PATH

Like the requests of different users, they do not wait for each other. If all connections are taken, the time until one
is free counts too. A failure ends the program.
"""

import json
import math
import select
import sys
import time
from http.client import HTTPConnection
from typing import Any

PER_SECOND, CONNECTIONS = 400, 64
DOCUMENT = json.dumps({"text": "x" * 290}).encode()


def main() -> None:
    address, method, path = sys.argv[1:]

    def send(connection: HTTPConnection, method: str) -> None:
        connection.request(method, path, DOCUMENT if method == "PUT" else None, {"Content-Type": "application/json"})

    def receive(connection: HTTPConnection) -> None:
        response = connection.getresponse()
        if (reply := response.read()) and response.status >= 300:
            sys.exit(f"{method} {path}: {reply.decode()}")

    free = [HTTPConnection(address, timeout=60) for _ in range(CONNECTIONS)]
    for connection in free:
        connection.connect()
    send(free[-1], "PUT")
    receive(free[-1])
    print("ready", flush=True)
    sent: dict[Any, tuple[HTTPConnection, float]] = {}
    latencies, due, end, has_waited = [], time.monotonic(), math.inf, False
    # The requests that a last stall has kept from being sent count too.
    while due <= end or sent:
        if free and due <= min(now := time.monotonic(), end):
            connection = free.pop()
            sent[connection.sock] = connection, due if has_waited else now
            send(connection, method)
            due += 1 / PER_SECOND
            has_waited = not free or (has_waited and due <= now)
        seconds = max(due - time.monotonic(), 0) if free and due <= end else None
        inputs = [sys.stdin] if end == math.inf else []
        for ready in select.select([*inputs, *sent], [], [], seconds)[0]:
            if ready is sys.stdin:
                end = time.monotonic()
                continue
            connection, start = sent.pop(ready)
            receive(connection)
            latencies.append(time.monotonic() - start)
            free.append(connection)
    print(json.dumps(latencies))


if __name__ == "__main__":
    main()
