"""Three machines that run `borough serve`, each on a loopback address of its own."""

import os
import shlex
import shutil
import ssl
import urllib.request
from pathlib import Path

from nodes import DEADLINE, Cluster, Node, free_address

NETWORK = "127.77.16"
MACHINES = 3


class Machine(Node):
    def __init__(self, command: list[str], directory: Path, log: Path) -> None:
        self.address, self.admin, self.directory, self.log = f"{host(directory)}:7070", free_address(), directory, log
        self.url = f"https://{host(directory)}:8080"
        self.command = [*command, f"--data-dir={directory}", f"--set=admin-listen={self.admin}"]
        self.used_earlier = {}
        self.start()


def number(directory: Path) -> int:
    return int(directory.name.removeprefix("node-"))


def host(directory: Path) -> str:
    return f"{NETWORK}.{number(directory)}"


class Machines(Cluster):
    """Starts the machines in `directory`, or new ones. The first has the CA, and is never replaced."""

    def start(self) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        self.logs.mkdir(parents=True, exist_ok=True)
        first = self.directory / "node-1"
        for directory in sorted(self.directory.glob("node-*"), key=number) or [first]:
            self.serve(directory, f"--address={host(directory)}")
        self.wait_ready()
        words = shlex.split((first / "admin.env").read_text(), comments=True)
        self.variables = dict(word.split("=", 1) for word in words if "=" in word)
        self.headers = DEADLINE | {"Authorization": f"Bearer {self.variables['BOROUGH_TOKEN']}"}
        secure = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.variables["BOROUGH_CA"]))
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), secure)
        self.avoid(None)
        while len(self.nodes) < MACHINES:
            self.add_node()
        self.wait("every machine has every shard", self.is_whole)

    def serve(self, directory: Path, *options: str) -> Machine:
        command = [str(self.binary), "serve", f"--die-with-parent={os.getpid()}", *options]
        command += [f"--set={setting}={value}" for setting, value in self.settings.items()]
        machine = Machine(command, directory, self.logs / f"{directory.name}.log")
        self.running.callback(machine.stop)
        self.nodes.append(machine)
        return machine

    def add_node(self, after: int = 0) -> Machine:
        """Its number is above those of the others, and above `after`."""
        directory = self.directory / f"node-{max(after, *(number(node.directory) for node in self.nodes)) + 1}"
        invitation = self.directory / f"invitation-{number(directory)}"
        self.run("invite", host(directory), f"--data-dir={self.nodes[0].directory}", f"--out={invitation}")
        machine = self.serve(directory, f"--join={invitation}")
        self.wait_ready()
        return machine

    def wait_ready(self) -> None:
        self.wait("the machines are ready", lambda: all(node.answers("readyz") for node in self.nodes))

    def destroy(self, node: Node) -> None:
        node.kill()
        self.nodes.remove(node)
        self.destroyed.append(node)
        shutil.rmtree(node.directory)

    def avoid(self, victim: Node | None) -> None:
        """Sends requests to another machine from now on."""
        self.url = next(node.url for node in self.nodes if isinstance(node, Machine) and node is not victim)

    def leader(self) -> Node:
        status = self.status()
        address = next(node["addr"] for node in status["nodes"] if node["id"] == status["shards"][0]["leader"])
        return next(node for node in self.nodes if node.address == address)

    def is_whole(self) -> bool:
        status = self.status()
        up = {node["id"] for node in status["nodes"] if node["state"] == "up"}
        is_busy = any(operation["state"] == "running" for operation in status["operations"])
        is_placed = all(set(shard["replicas"]) == up and shard.get("leader") for shard in status["shards"])
        return len(up) == MACHINES and is_placed and not is_busy
