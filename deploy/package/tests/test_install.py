"""Installs Borough in each documented way, then runs `borough dev` and the manual's cluster with separate routers."""

import os
import re
import signal
from collections.abc import Callable

from commands import BINARY
from installing import blocks, install
from machines import Machine, NetworkTest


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
        certify, node, router, with_systemd, by_hand, init, use = blocks("deploy.md", "Separate nodes and routers")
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
        machine.shell("dpkg --purge borough; grep stop calls; grep disable calls")
        machine.shell("test ! -e /etc/borough; test -e /var/lib/borough/data")
