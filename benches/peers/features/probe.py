"""Reads or writes one small document at a fixed rate, until its input closes. Then it prints the latencies in seconds.

usage: probe.py ADDRESS GET|PUT PATH

A request that the one before it has delayed counts from when it was due. A failure ends the program.
"""

import json
import select
import sys
import time
from http.client import HTTPConnection

PER_SECOND = 400
DOCUMENT = json.dumps({"text": "x" * 290}).encode()


def main() -> None:
    address, method, path = sys.argv[1:]
    connection = HTTPConnection(address, timeout=60)

    def send(method: str) -> None:
        connection.request(method, path, DOCUMENT if method == "PUT" else None, {"Content-Type": "application/json"})
        response = connection.getresponse()
        if (reply := response.read()) and response.status >= 300:
            sys.exit(f"{method} {path}: {reply.decode()}")

    send("PUT")
    print("ready", flush=True)
    latencies, due = [], time.monotonic()
    while True:
        due += 1 / PER_SECOND
        early = due - time.monotonic()
        if select.select([sys.stdin], [], [], max(early, 0))[0]:
            break
        start = time.monotonic() if early > 0 else due
        send(method)
        latencies.append(time.monotonic() - start)
    # The requests that a last stall has kept from being sent have waited too.
    late = time.monotonic() - due
    print(json.dumps(latencies + [late - n / PER_SECOND for n in range(int(late * PER_SECOND))]))


if __name__ == "__main__":
    main()
