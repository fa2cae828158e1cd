"""Borough as `borough serve` starts it: three machines with TLS and tokens, each on a loopback address."""

import random
import shlex
from pathlib import Path

from cluster import environment, server
from processes import Servers
from stores.borough import Borough
from stores.store import COPIES, Data

# Longer than the cluster waits before it moves a leader.
SETTLED_SECONDS = 15


class Serve(Borough):
    def __init__(self, binary: str, is_split: bool = False) -> None:
        super().__init__(binary, "fjall")
        self.is_split = is_split
        self.settings = {}

    def setup(self) -> list[str]:
        return ["serve with TLS and tokens"]

    def disk_bytes(self, data: Data) -> int:
        # A split copies every document.
        return super().disk_bytes(data) + self.is_split * COPIES * data.size_bytes()

    def launch(self, servers: Servers) -> None:
        network = f"127.{random.randint(1, 254)}.{random.randint(1, 254)}"
        first = Path(servers.directory, "1")
        for number in range(1, COPIES + 1):
            directory, address = Path(servers.directory, str(number)), f"{network}.{number}"
            flags: list[object] = ["--address", address]
            if directory != first:
                flags = ["--join", directory.with_suffix(".invite")]
                self.command("invite", address, "--data-dir", first, "--out", flags[1])
            command = [self.binary, "serve", "--data-dir", directory, *flags]
            env = environment(**self.settings)
            servers.enter(server(command, directory.with_suffix(".out"), "ready", env, servers.spawn))
        words = shlex.split((first / "admin.env").read_text(), comments=True)
        self.client = dict(word.split("=", 1) for word in words if "=" in word)

    def fill(self, servers: Servers, data: Data) -> None:
        super().fill(servers, data)
        if self.is_split:
            self.command("cluster", "split", self.status()["shards"][0]["id"], "--wait")
            self.settle(servers, SETTLED_SECONDS)
