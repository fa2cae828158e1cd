"""Follows the manual on machines that boot the packages' units under systemd."""

import os
import re
import socket
import subprocess

from booted import Booted
from commands import BINARY, eventually, run
from installing import blocks, download, examples, install
from machines import NetworkTest

DATA = "/var/lib/borough"
BACKUPS = "/var/backups/borough"
DEB, ARCHIVE = "Debian package", "Archive"


class Systemd(NetworkTest):
    def setUp(self) -> None:
        super().setUp()
        self.servers: list[Booted] = []

    def tearDown(self) -> None:
        for server in self.servers:
            server.destroy()
        super().tearDown()

    def server(self, name: str, package: str = DEB, before: str = "true") -> Booted:
        machine = self.machine(name)
        machine.shell(before)
        install(machine, package)
        if package == ARCHIVE:
            machine.shell(blocks("installation.md", "Units from the archive")[0])
        self.servers.append(Booted(machine))
        return self.servers[-1]

    def expect(self, server: Booted, unit: str, **properties: str) -> None:
        eventually(lambda: self.assertEqual({name: server.show(unit, name) for name in properties}, properties))

    def expect_logged(self, server: Booted, unit: str, text: str) -> None:
        eventually(lambda: self.assertIn(text, server.journal(unit)))

    def expect_exit(self, server: Booted, unit: str, code: int) -> None:
        """It fails, and systemd does not start it again."""
        server.shell(f"sudo systemctl restart --no-block borough-{unit}")
        self.expect(server, unit, ActiveState="failed", ExecMainStatus=str(code))

    def check_reload(self, server: Booted, unit: str, file: str, damage: str, reason: str) -> None:
        pid, reload = server.show(unit, "MainPID"), f"sudo systemctl reload borough-{unit}"
        server.shell(f"{reload}; sudo cp -a {file} /root/intact; sudo {damage} {file}")
        # The server does not log the same error twice, but must report it twice.
        server.shell(f"if {reload} || {reload}; then false; fi")
        status = f"sudo systemctl status --full --lines=30 borough-{unit}"
        eventually(lambda: self.assertRegex(server.shell(status), f"borough: .*failed to reload {reason}"))
        server.shell(f"sudo cp -a /root/intact {file}; {reload}")
        self.expect(server, unit, ActiveState="active", MainPID=pid)

    def check_supervision(self, server: Booted, unit: str) -> None:
        pid = server.show(unit, "MainPID")
        self.assertRegex(server.shell(f"cat /proc/{pid}/limits"), "Max core file size +0 +0 ")
        self.assertRegex(server.shell(f"cat /proc/{pid}/status"), r"Seccomp:\s2")
        server.shell(f"sudo systemd-analyze security --threshold=20 borough-{unit}")
        server.shell(f"sudo kill -9 {pid}")
        self.expect(server, unit, NRestarts="1", ActiveState="active", StatusText="ready")
        server.shell(f"sudo systemctl reload borough-{unit}")

    def test_notify_socket_may_be_abstract(self) -> None:
        run("ip", "link", "set", "lo", "up")
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.bind("\0notify")
            manager.settimeout(90)
            env = {**os.environ, "NOTIFY_SOCKET": "@notify"}
            with subprocess.Popen([BINARY, "node", f"--data-dir={self.folder}/data", "--log=off"], env=env) as node:
                try:
                    self.assertRegex(manager.recv(4096), b"STATUS=|EXTEND_TIMEOUT_USEC=")
                finally:
                    node.kill()

    def test_deb_three_machines_with_encrypted_backups(self) -> None:
        a, b, c = servers = [self.server(name) for name in "abc"]
        steps = [block for block in examples("deploy.md", "With systemd") if "systemctl" in block][:3]
        self.assertLessEqual("".join(steps).replace("\\\n", "").count("\n"), 12)
        for server, step in zip(servers, steps, strict=True):
            server.boot()
            server.shell(re.sub(r"(?m)^scp .*", "", step))
            for name, address in re.findall(r"(?m)^scp (\S+) (\S+):$", step):
                server.send(name, next(other for other in servers if other.machine.address == address))

        def is_whole() -> None:
            self.assertIn("if any one node fails", a.admin("borough cluster status --json"))

        eventually(is_whole)
        a.admin("""borough collection create users; borough put users 1 '{"name":"Ada"}'""")
        self.assertIn('"status":401', a.admin('curl -sS --cacert "$BOROUGH_CA" https://10.0.0.3:8080/v1/users/1'))
        self.expect_logged(a, "backup@hourly", "full backup")

        self.check_supervision(b, "serve")
        self.check_reload(b, "serve", f"{DATA}/certs/node.key", "chown root", "cluster-tls: .*Permission denied")
        self.check_reload(b, "serve", "/etc/borough/serve.toml", "sed -i 1ibogus=1", "settings: .*bogus")
        c.reboot()
        self.expect(c, "serve", ActiveState="active")
        eventually(is_whole)

        # A worker elsewhere starts while the first machine is down.
        run("cp", "-a", a.machine.path("/etc/borough/backup"), b.machine.path("/etc/borough"))
        a.send("encryption.key", b)
        a.cut_power()
        b.shell("sudo systemctl enable --now borough-backup@hourly")
        self.expect_logged(b, "backup@hourly", "encrypted")
        self.assertIn(
            "0 problems", b.shell(f"sudo borough backup verify --from {BACKUPS} --key-file encryption.key --deep")
        )
        a.boot()
        eventually(is_whole)
        run("cp", "-a", b.machine.path(BACKUPS), a.machine.path("/root/copy"))
        a.admin("borough restore --from /root/copy --key-file encryption.key --collection users --as restored")
        self.assertIn("Ada", a.admin("borough get restored 1"))

        a.shell(f"sudo systemctl stop borough-serve; sudo find {DATA} -mindepth 1 -delete")
        self.expect_exit(a, "serve", 74)
        self.assertEqual(a.shell(f"sudo ls -A {DATA}"), "")

    def test_deb_serve_and_node_refuse_each_others_directory(self) -> None:
        server = self.server("a")
        server.boot()
        server.shell(examples("installation.md", "systemd")[0])
        server.shell("borough collection create users; borough put users 1 {}")
        pid, files = server.show("serve", "MainPID"), server.shell(f"sudo ls {DATA}")
        server.machine.write("/etc/borough/node.toml", f'data-dir = "{DATA}"\nlisten = "127.0.0.1:7170"\n')
        self.expect_exit(server, "node", 74)
        self.assertEqual((server.show("serve", "MainPID"), server.shell(f"sudo ls {DATA}")), (pid, files))

        server.shell(f"sudo systemctl stop borough-serve; sudo find {DATA} -mindepth 1 -delete")
        server.shell("sudo systemctl start --no-block borough-node")
        eventually(lambda: self.assertIn("cluster", server.show("node", "StatusText")))
        self.expect_exit(server, "serve", 74)
        server.shell(
            f"sudo systemctl stop borough-node; if sudo borough serve --data-dir {DATA} --prepare; then false; fi"
        )

    def test_deb_node_and_router(self) -> None:
        server = self.server("a")
        server.boot()
        self.assertEqual(server.shell("sudo systemd-analyze verify /lib/systemd/system/borough-* 2>&1"), "")
        self.expect_exit(server, "node", 78)
        # Settings that the sandbox must allow, and a backup that was set up under release 0.4.
        server.machine.write("/etc/systemd/system/borough-node.service.d/disk.conf", "[Service]\nReadWritePaths=/srv\n")
        released = f"OPTIONS=--to {BACKUPS} --keep 30d --nodes 127.0.0.1:7070\nBOROUGH_CERT_DIR=/etc/borough/backup\n"
        server.machine.write("/etc/borough/backup/hourly.env", released)
        server.shell(f"""sudo bash -e <<'END'
            cd /etc/borough
            for name in ca node router admin backup; do borough cert $name --dir .; done
            chown borough node.key router.key /srv
            install -g borough-backup -m 640 ca.crt backup.crt backup.key backup/
            install -d -o borough-backup -m 700 {BACKUPS}
            cpu=$(grep -oP 'Cpus_allowed_list:\\s*\\K\\d+' /proc/self/status)
            sed -i -e 's,{DATA},/srv/data,' -e "1ibatch-scheduling = true\\ncpu-affinity = '$cpu'" node.toml router.toml
            systemctl enable borough-node borough-router borough-backup@hourly borough-standby borough-sink@crm
END""")

        # Without a cluster the servers never become ready, which holds back neither the boot nor the workers.
        server.reboot()
        self.expect_logged(server, "backup@hourly", "Started")
        pids = {}
        for unit in ("node", "router"):
            eventually(lambda: self.assertIn("cluster", server.show(unit, "StatusText")))  # noqa: B023
            pids[unit] = server.show(unit, "MainPID")
            server.shell(f"sudo systemctl reload --no-block borough-{unit}; sudo systemctl kill -s HUP borough-{unit}")
        server.shell("sudo borough cluster init --node 127.0.0.1:7070 --shards 1 --cert-dir /etc/borough")
        for unit, pid in pids.items():
            self.expect(server, unit, ActiveState="active", MainPID=pid)
            self.assertIn("SCHED_BATCH", server.shell(f"chrt -p {pid}"))
            self.check_supervision(server, unit)
        self.expect_logged(server, "backup@hourly", "full backup")

        self.check_reload(server, "node", "/etc/borough/node.key", "chown root", "cluster-tls: .*Permission denied")
        self.check_reload(server, "router", "/etc/borough/router.crt", "truncate -s 9", "tls: ")
        self.check_reload(server, "router", "/etc/borough/router.toml", "sed -i 1ibogus=1", "settings: .*bogus")
        self.check_jwt_keys(server)
        self.check_upgrade(server)

        server.shell("sudo dpkg --purge borough; if pgrep -x borough; then false; fi")
        self.assertEqual(server.shell("find /etc/systemd/system -type l -name 'borough-*'"), "")
        self.assertEqual(server.shell("sudo cat /etc/borough/backup/hourly.env"), released)
        self.assertNotEqual(server.shell(f"sudo ls {BACKUPS}"), "")

    def check_jwt_keys(self, server: Booted) -> None:
        server.machine.write("/etc/borough/old.secret", "s" * 40)
        issuer = '[[auth.jwt]]\nissuer = "test"\naudience = "shop"\nsecret-file = "/etc/borough/old.secret"\n'
        with server.machine.path("/etc/borough/router.toml").open("a") as settings:
            settings.write(f'{issuer}[[auth.jwt.grants]]\nrights = ["read"]\ncollections = ["users"]\n')
        self.check_reload(server, "router", "/etc/borough/old.secret", "chmod 600", "JWT keys: ")
        server.shell("""
            sudo mv /etc/borough/{old,new}.secret
            sudo sed -i s/old.secret/new.secret/ /etc/borough/router.toml
            sudo systemctl reload borough-router
        """)

    def check_upgrade(self, server: Booted) -> None:
        """A process from before the upgrade has no socket for reloads, and must still get them."""
        earlier = "/etc/systemd/system/borough-router.service.d/earlier.conf"
        server.machine.write(earlier, "[Service]\nRuntimeDirectory=\n")
        server.shell(f"sudo systemctl daemon-reload; sudo systemctl restart borough-router; sudo rm {earlier}")
        pid = server.show("router", "MainPID")
        download(server.machine, DEB)
        server.shell("sudo dpkg -i /tmp/borough_*.deb; sudo sed -i 1iupgraded=1 /etc/borough/router.toml")
        server.shell("sudo systemctl reload borough-router")
        self.expect_logged(server, "router", "upgraded")
        self.expect_logged(server, "router", "until it is restarted")
        self.expect(server, "router", ActiveState="active", MainPID=pid, UnitFileState="enabled")
        self.expect(server, "backup@hourly", ActiveState="active", UnitFileState="enabled")

    def check_workers(self, package: str) -> None:
        """The packaged examples: a sink and a backup on one cluster, and a standby on another that shares its disk."""
        primary = self.server("a", package)
        # The users and groups of two machines rarely have the same numbers.
        second = self.server("b", package, before="for name in x y; do useradd --system -U $name; done")
        (self.folder / "disk").mkdir()
        for server in (primary, second):
            run("mount", "--bind", self.folder / "disk", server.machine.path(BACKUPS))
            server.boot()
            server.shell(f"sudo borough serve --data-dir {DATA} --address {server.machine.address} --prepare")
            server.shell("sudo systemctl enable --now borough-serve")

        def follow(server: Booted, script: str) -> None:
            script = script.replace("sudoedit", "sudo sed -i s,https://crm.example.com,http://127.0.0.1:9000,")
            server.shell(script.replace("/usr/share", "/usr/local/share") if package == ARCHIVE else script)

        primary.machine.write("/etc/hook.conf", "events {} http { server { listen 127.0.0.1:9000; return 204; } }")
        primary.machine.start(["nginx", "-c", "/etc/hook.conf", "-g", "daemon off;"])
        primary.admin("""
            borough collection create users
            borough subscription create crm --collection users --consumer crm
            borough put users 1 '{"name":"Ada"}'
        """)
        primary.shell("head -c 32 /dev/urandom | base64 >crm.secret")
        follow(primary, *examples("installation.md", "Sinks"))
        eventually(lambda: self.assertIn('"events":0', primary.admin("borough subscription show crm")))

        back_up, give_disk = examples("installation.md", "Backups")
        follow(primary, give_disk + back_up)
        self.expect_logged(primary, "backup@hourly", "backup 1 at ")
        primary.shell(f"""
            if sudo -u borough-sink cat /etc/borough/backup/backup.key || sudo -u borough-sink ls {BACKUPS}; then false; fi
        """)

        primary.send("encryption.key", second)
        follow(second, *examples("installation.md", "The standby"))
        self.expect_logged(second, "standby", "installed backup 1 ")
        # `--keep` must see the standby's mark.
        primary.shell(f"sudo -u borough-backup sh -c 'cat {BACKUPS}/standbys/*'")
        primary.admin("""borough put users 2 '{"name":"Grace"}'; systemctl restart borough-backup@hourly""")
        self.expect_logged(second, "standby", "installed backup 2 ")
        second.admin("borough standby promote --installed")
        self.expect(second, "standby", ActiveState="inactive", Result="success")
        self.assertIn("Grace", eventually(lambda: second.admin("borough get users 2")))

        for unit in ("sink@crm", "backup@hourly"):
            primary.shell(f"sudo systemctl stop borough-{unit}")
            self.expect(primary, unit, Result="success", ExecMainStatus="0")
        primary.shell(
            "echo invalid | sudo tee -a /etc/borough/sink/crm.toml; echo OPTIONS= | sudo tee /etc/borough/backup/hourly.env"
        )
        self.expect_exit(primary, "sink@crm", 78)
        self.expect_exit(primary, "backup@hourly", 2)

    def test_archive_workers(self) -> None:
        self.check_workers(ARCHIVE)

    def test_deb_workers(self) -> None:
        self.check_workers(DEB)
