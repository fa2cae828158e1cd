"""Throwaway machines: a network namespace and a copy-on-write view of a minimal Debian system each.

`.ci/full` runs these tests as root in new network, mount and PID namespaces, so nothing leaves or outlives them.
"""

import os
import shutil
import subprocess
import tempfile
import unittest
import uuid
from collections.abc import Sequence
from pathlib import Path

from commands import eventually, run

DEBIAN = Path(os.environ["DEBIAN_ROOT"])
PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Machine:
    def __init__(self, name: str, address: str, folder: Path) -> None:
        self.name, self.address, self.root, self.log = name, address, folder / "root", folder / "log"
        self.env = {"PATH": PATH}
        self.processes: list[subprocess.Popen[bytes]] = []
        for part in ("root", "upper", "work"):
            (folder / part).mkdir(parents=True)
        layers = f"lowerdir={DEBIAN},upperdir={folder}/upper,workdir={folder}/work"
        run("mount", "-t", "overlay", "-o", layers, "overlay", self.root)
        self.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
        self.write("/etc/machine-id", f"{uuid.uuid4().hex}\n")
        run("ip", "netns", "add", name)
        run("ip", "link", "add", "up", "master", "lan", "type", "veth", "peer", "eth0", "netns", name)
        run(
            "ip", "-n", name, "-batch", "-", stdin=f"addr add {address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n"
        )

    def path(self, name: str) -> Path:
        path = self.root / name.lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def write(self, name: str, text: str) -> None:
        self.path(name).write_text(text)

    def copy(self, source: Path, name: str) -> None:
        shutil.copy(source, self.path(name))

    def _enter(self) -> list[str]:
        unshare = ["unshare", "--pid", "--kill-child", "--mount-proc", f"--root={self.root}", "--wd=/tmp"]
        return ["nsenter", f"--net=/run/netns/{self.name}", *unshare]

    def shell(self, script: str) -> str:
        return run(*self._enter(), "bash", "-euo", "pipefail", "-c", script, env=self.env)

    def start(self, command: Sequence[str], user: str = "0") -> subprocess.Popen[bytes]:
        """Starts a command as PID 1 of a new namespace, as a container runtime does."""
        become = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", "--pdeathsig=KILL"]
        return self._spawn([*self._enter(), *become, *command])

    def start_beside(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        """Starts a command in the machine's network, but outside its file system."""
        return self._spawn(["nsenter", f"--net=/run/netns/{self.name}", *command])

    def _spawn(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        with self.log.open("a") as log:
            process = subprocess.Popen(
                command, env=self.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
        self.processes.append(process)
        return process

    def pid(self, index: int = -1) -> int:
        return int(run("pgrep", "-P", str(self.processes[index].pid)))

    def destroy(self) -> None:
        for process in self.processes:
            process.kill()
            process.wait()
        run("ip", "netns", "delete", self.name)
        run("umount", "--lazy", self.root)


class NetworkTest(unittest.TestCase):
    """Machines get the addresses 10.0.0.1, 10.0.0.2 and so on. Their logs are printed if the test fails."""

    def setUp(self) -> None:
        assert os.getpid() == 1 and not run("ip", "route"), "run these tests through .ci/full"
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        self.addCleanup(run, "umount", "--recursive", "--lazy", "/run")
        self.folder = Path(tempfile.mkdtemp(dir="/run"))
        run("ip", "link", "add", "lan", "up", "type", "bridge")
        self.addCleanup(run, "ip", "link", "delete", "lan")
        self.machines: dict[str, Machine] = {}

    def tearDown(self) -> None:
        for machine in self.machines.values():
            if machine.log.exists():
                print(f"== {machine.name}\n{machine.log.read_text()[-1500:]}")
            machine.destroy()

    def machine(self, name: str) -> Machine:
        self.machines[name] = Machine(name, f"10.0.0.{len(self.machines) + 1}", self.folder / name)
        hosts = "".join(f"{machine.address} {machine.name}\n" for machine in self.machines.values())
        for machine in self.machines.values():
            machine.write("/etc/hosts", f"127.0.0.1 localhost\n{hosts}")
        return self.machines[name]

    def check_cluster(self, client: Machine, nodes: int) -> None:
        """Waits for all nodes, then writes and reads a document."""
        count_up = """borough cluster status --json | grep -oE '"state": ?"up"' | wc -l"""
        eventually(lambda: self.assertEqual(int(client.shell(count_up)), nodes))
        eventually(lambda: client.shell("""borough put users 1 '{"name":"Ada"}'"""))
        self.assertIn('"name":"Ada"', client.shell("borough get users 1"))

    def check_token_required(self, client: Machine) -> None:
        self.assertIn('"status":401', client.shell('curl -sS --cacert "$BOROUGH_CA" "$BOROUGH_ROUTER/v1/users/1"'))
