"""Installs Borough in each documented way, then runs `borough dev` and the operating guide's three-node cluster."""

import os
import re
import signal
import socket
import tempfile
import unittest
from collections.abc import Callable
from functools import cache
from pathlib import Path

from commands import BINARY, REPOSITORY, run
from machines import Machine, NetworkTest


@cache
def packages() -> Path:
    folder = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory()))
    run(REPOSITORY / "deploy/package/build", BINARY, folder, "archive", "deb")
    return folder


def blocks(page: str, heading: str) -> list[str]:
    """The code blocks of a section of the manual, without prompts and sudo."""
    section = (REPOSITORY / "docs" / "operate" / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return [re.sub(r"(?m)^\$ (sudo )?", "", block) for block in re.findall(r"(?s)```\w+\n(.*?)```", section)]


def install(machine: Machine, heading: str) -> None:
    for file in packages().iterdir():
        machine.copy(file, f"/tmp/{file.name}")
    # The machines reach no mirror.
    machine.write("/etc/apt/apt.conf.d/offline", 'APT::Install-Recommends "false";\n')
    machine.shell(blocks("installation.md", heading)[0])


class Unit:
    """Runs an installed unit's command as its user and receives its notifications, in place of systemd."""

    def __init__(self, machine: Machine, service: str) -> None:
        text = machine.shell(f"cat /lib/systemd/system/borough-{service}.service")
        settings = dict(re.findall(r"(?m)^(\w+)=(.*)", text))
        path = machine.path(f"/run/{service}.notify")
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(str(path))
        self.socket.settimeout(90)
        path.chmod(0o666)
        command = ["env", f"NOTIFY_SOCKET=/run/{path.name}", *settings["ExecStart"].split()]
        self.process = machine.start(command, settings["User"])

    def expect(self, text: str) -> None:
        while text not in (message := self.socket.recv(4096).decode()):
            assert "READY=1" not in message, f"ready before {text}"


class Install(NetworkTest):
    def check_installation(self, install_on: Callable[[Machine], None], user: str = "0") -> None:
        *servers, admin = [self.machine(name) for name in ("a", "b", "c", "admin")]
        for machine in self.machines.values():
            install_on(machine)
        dev = admin.start(["borough", "dev", "--shards=4"], user="65534")
        self.check_cluster(admin, nodes=3)
        self.assertIn("<title>Borough", admin.shell("curl -fsS http://127.0.0.1:8080/console"))
        os.kill(admin.pid(), signal.SIGTERM)
        self.assertEqual(dev.wait(90), 0)
        self.follow_guide(servers, admin, user)

    def follow_guide(self, servers: list[Machine], admin: Machine, user: str) -> None:
        certify, node, router, with_systemd, by_hand, init, use = blocks("operating.md", "Deploy a cluster")
        admin.shell(certify)
        for server in servers:
            for name in ("ca.crt", "node.crt", "node.key", "router.crt", "router.key"):
                server.copy(admin.path(f"/tmp/certs/{name}"), f"/etc/borough/{name}")
            server.write("/etc/borough/node.toml", node.replace('listen = "10.0.0.1', f'listen = "{server.address}'))
            server.write("/etc/borough/router.toml", router)
            if user == "borough":
                server.shell(with_systemd.replace("--now", ""))
            server.start(["bash", "-c", f"{by_hand}wait"], user)
        for server in servers:
            admin.shell(f"curl -fs --retry 60 --retry-delay 1 --retry-all-errors {server.address}:7071/livez")
        token = admin.shell(init).split()[-1]
        printed = admin.shell(use.replace("bo_...", token) + "env")
        admin.env.update(re.findall(r"(?m)^(BOROUGH_\w+)=(.*)", printed))
        self.check_cluster(admin, nodes=3)
        self.check_token_required(admin)

    def check_help(self) -> None:
        machine = self.machines["admin"]
        self.assertIn("--if-absent", machine.shell("man borough-cluster-init"))
        self.assertEqual(machine.shell("zsh -c 'autoload compinit; compinit; echo $_comps[borough]'"), "_borough\n")
        complete = """
            source "$(find /usr -path '*/bash-completion/completions/borough')"
            COMP_WORDS=(borough cluster reb) COMP_CWORD=2
            _borough borough reb cluster
            echo "${COMPREPLY[@]}"
        """
        self.assertEqual(machine.shell(complete), "rebalance\n")

    def test_archive(self) -> None:
        self.check_installation(lambda machine: install(machine, "Archive"))
        self.check_help()

    def test_deb(self) -> None:
        self.check_installation(lambda machine: install(machine, "Debian package"), user="borough")
        self.check_help()

    def test_bare_binary(self) -> None:
        """All that `cargo install` leaves."""
        self.check_installation(lambda machine: machine.copy(BINARY, "/usr/local/bin/borough"))

    def test_deb_units_report_readiness_with_the_packaged_settings(self) -> None:
        machine = self.machine("a")
        install(machine, "Debian package")
        self.assertEqual(machine.shell("systemd-analyze verify borough-{node,router}.service 2>&1"), "")
        machine.shell("systemctl enable borough-node borough-router")
        boot = machine.shell("SYSTEMD_LOG_LEVEL=debug systemd-analyze verify --man=no multi-user.target 2>&1")
        self.assertEqual(re.findall(r"(?m)^\s+(?!References)(\w+): borough-", boot), ["Wants", "Wants"])
        without_certificates = machine.start(["borough", "node", "--config=/etc/borough/node.toml"], "borough")
        self.assertEqual(without_certificates.wait(60), 78)
        machine.shell(
            "cd /etc/borough; for c in ca node router admin; do borough cert $c --dir .; done; chown borough *.key"
        )
        units = {1: Unit(machine, "node"), 2: Unit(machine, "router")}
        for unit in units.values():
            self.enterContext(unit.socket)
            unit.expect("cluster")
        machine.shell("borough cluster init --node 127.0.0.1:7070 --shards 2 --cert-dir /etc/borough")
        for index, unit in units.items():
            unit.expect("READY=1")
            os.kill(machine.pid(index), signal.SIGHUP)
        machine.shell(
            "curl -fsS --fail-early --cacert /etc/borough/ca.crt 127.0.0.1:7071/readyz https://localhost:8080/readyz"
        )
        for index, unit in units.items():
            os.kill(machine.pid(index), signal.SIGTERM)
            unit.expect("STOPPING=1")
            self.assertEqual(unit.process.wait(60), 0)

    def test_debians_nginx_accepts_the_packaged_configuration(self) -> None:
        machine = self.machine("router-1")
        self.machine("router-2")
        install(machine, "Debian package")
        machine.shell("""
            for name in ca router; do borough cert $name --dir certs; done
            for kind in crt key; do install -D certs/router.$kind /run/secrets/https.$kind; done
            cp /usr/share/borough/nginx.conf /etc/nginx/conf.d/
            nginx -t
        """)

    def test_deb_never_restarts_services_or_deletes_data(self) -> None:
        machine = self.machine("a")
        machine.write("/bin/systemctl", '#!/bin/sh\necho "$1" >>/tmp/calls\n')
        machine.shell("mkdir -p /run/systemd/system")
        install(machine, "Debian package")
        machine.shell("echo edited | tee /etc/borough/node.toml /var/lib/borough/data; dpkg -i borough_*.deb")
        self.assertEqual(machine.shell("sort -u calls; cat /etc/borough/node.toml"), "daemon-reload\nedited\n")
        machine.shell("dpkg --purge borough; grep disable calls; test ! -e /etc/borough; test -e /var/lib/borough/data")
