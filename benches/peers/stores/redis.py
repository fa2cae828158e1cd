"""Redis as a cache: one copy of the users, in memory only."""

import json
import shutil
import socket

from processes import Failed, Servers, free_ports, listens, output
from stores.store import Data, Peer


class Redis(Peer):
    def __init__(self) -> None:
        self.server, self.port = shutil.which("redis-server") or "", 0

    def missing(self) -> list[str]:
        return [] if self.server else ["redis-server (package redis-server)"]

    def version(self) -> str:
        return f"{output(self.server, '--version').split(' sha=')[0]}, one copy, not durable"

    def disk_bytes(self, data: Data) -> int:
        return 0

    def start(self, servers: Servers, data: Data) -> None:
        [self.port] = free_ports(1)
        flags = ["--port", str(self.port), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]
        servers.start("redis", [self.server, *flags], cwd=servers.directory)
        servers.wait("redis", lambda: listens(self.port))
        with socket.create_connection(("127.0.0.1", self.port), timeout=60) as link, link.makefile("rb") as replies:
            for key, user in data.tables()["users"]:
                link.sendall(f"SET {key} '{json.dumps(user)}'\r\n".encode())
                if (reply := replies.readline()) != b"+OK\r\n":
                    raise Failed(f"SET {key}: {reply!r}")

    def address(self) -> str:
        return f"redis://127.0.0.1:{self.port}"
