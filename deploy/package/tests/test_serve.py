"""Follows the deployment guide through the life of a `borough serve` cluster, under load and without systemd."""

import json
import socket
import ssl
from pathlib import Path

from commands import BINARY, Object, eventually, run
from ledger import SCHEMA, Ledger
from machines import NetworkTest
from reader import COMPUTER, Reader, Terminal, steps

SURVIVES = "the cluster keeps serving and loses no data if any one node fails"


def address(number: int) -> str:
    return f"10.0.0.{number}"


class Serve(NetworkTest):
    def setUp(self) -> None:
        super().setUp()
        machines = {address(number): self.machine(f"server-{number}") for number in range(1, 8)}
        machines[COMPUTER] = self.computer = self.machine("computer")
        for machine in machines.values():
            machine.path("/usr/local/bin/borough").touch()
            run("mount", "--bind", "-o", "ro", BINARY, machine.path("/usr/local/bin/borough"))
        # The application runs in this process, whose network namespace holds nothing but the bridge.
        run("ip", "address", "add", f"{address(100)}/24", "dev", "lan")
        self.reader = Reader(machines)
        self.certs = self.computer.root / "tmp/production/certs"

    def test_serve_loses_nothing_in_the_life_of_a_cluster(self) -> None:
        self.begin_on_loopback()
        self.create()
        token = self.reader.follow(steps("Connect an application")).strip()
        self.computer.shell(SCHEMA)
        self.ledger = Ledger(list(self.reader.servers), self.certs / "ca.crt", token)
        stages = (self.kill_each, self.back_up, self.replace, self.grow, self.shrink, self.renew, self.lose_the_first)
        for stage in stages:
            with self.ledger.under_load():
                stage()
        self.restore()
        # The ledger must notice a loss.
        self.computer.shell(f"borough delete transfers {min(self.ledger.documents['transfers'])}")
        self.assertRaisesRegex(AssertionError, "transfers, as acknowledged", self.ledger.check)

    def status(self) -> Object:
        return dict(json.loads(self.computer.shell("borough cluster status --json")))

    def shards(self) -> list[int]:
        return [shard["id"] for shard in self.status()["shards"]]

    def wait_until_whole(self, *numbers: int, shards: int = 1) -> None:
        def check() -> None:
            status = self.status()
            nodes = [node for node in status["nodes"] if node["state"] != "removed"]
            self.assertCountEqual(
                [(node["addr"], node["state"]) for node in nodes], [(f"{address(n)}:7070", "up") for n in numbers]
            )
            self.assertEqual([shard["state"] for shard in status["shards"]], ["healthy"] * shards)
            self.assertEqual([work for work in status["operations"] if work["state"] == "running"], [])
            self.assertTrue(all(node["replicas"] for node in nodes), nodes)
            self.assertIn(SURVIVES, self.computer.shell("borough doctor"))

        eventually(check, 900)

    def use(self, *numbers: int) -> None:
        self.ledger.hosts = [address(number) for number in numbers]

    def kill(self, number: int) -> None:
        self.reader.servers[address(number)].signal("KILL")

    def check_closed(self, *ports: int) -> None:
        for port in ports:
            self.assertRaises(ConnectionRefusedError, socket.create_connection, (address(1), port))

    def begin_on_loopback(self) -> None:
        self.reader.follow(steps("One machine"))
        self.check_closed(7070, 7071, 8080)
        self.reader.machines[address(1)].shell("borough collection create notes; borough put notes first {}")
        self.assertEqual(self.reader.servers[address(1)].signal("INT"), 0)

    def create(self) -> None:
        self.reader.follow(steps("One machine", 1) + steps("One machine", 2))
        first = self.reader.machines[address(1)]
        self.check_token_required(first)
        self.check_closed(7071)
        self.assertNotIn(SURVIVES, first.shell("borough doctor"))
        self.reader.follow(steps("Three machines") + steps("Keep the keys off the servers"))
        first.env = {"PATH": first.env["PATH"]}
        for secret in ((self.certs / "ca.key").read_text().splitlines()[1], self.computer.env["BOROUGH_TOKEN"]):
            for host in self.reader.servers:
                self.reader.machines[host].shell(f"if grep -rlF -e '{secret}' /tmp; then false; fi")
        self.wait_until_whole(1, 2, 3)

    def kill_each(self) -> None:
        for number in (1, 2, 3):
            self.kill(number)
            self.ledger.wait_for_writes()
            self.assertNotIn("created", self.reader.serve(address(number)))
            self.wait_until_whole(1, 2, 3)

    def back_up(self) -> None:
        self.reader.follow(steps("Back up"))

    def replace(self) -> None:
        shards = self.shards()
        self.reader.follow(steps("Replace a machine"))
        self.assertEqual(self.reader.servers.pop(address(3)).process.wait(180), 0)
        self.use(1, 2, 4)
        self.wait_until_whole(1, 2, 4)
        self.assertEqual(self.shards(), shards)

        self.reader.follow(steps("Revoke an invitation"))
        old = self.reader.machines[address(3)]
        old.shell("rm -r borough-data")
        refused = Terminal(old, "borough serve --join node-3.invite")
        refused.expect("was revoked", logged=True)
        self.assertEqual(refused.process.wait(180), 78)

    def grow(self) -> None:
        for number in (5, 6, 7):
            self.reader.follow(steps("Grow and shrink", n5=number))
        self.use(1, 2, 4, 5, 6, 7)
        self.wait_until_whole(1, 2, 4, 5, 6, 7, shards=4)

    def shrink(self) -> None:
        for number in (5, 6, 7):
            self.reader.follow(steps("Grow and shrink", 1, n5=number))
            self.assertEqual(self.reader.servers.pop(address(number)).process.wait(180), 0)
        self.use(1, 2, 4)
        merge = steps("Grow and shrink", 2)
        eventually(lambda: self.assertIn(merge[0].command, self.computer.shell("borough doctor")), 600)
        self.reader.follow(merge)
        self.wait_until_whole(1, 2, 4)

    def renew(self) -> None:
        self.reader.follow(steps("Renew certificates"))
        for number in (1, 2, 4):
            self.renew_one(number)
        self.assertEqual([server.process.poll() for server in self.reader.servers.values()], [None] * 3)

    def renew_one(self, number: int) -> None:
        def issued() -> set[Path]:
            return set(self.certs.glob(f"invited/{address(number)}/*.crt"))

        def presented() -> bytes:
            return ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate((address(number), 8080)))

        (old,) = issued()
        self.reader.follow(steps("Renew certificates", 1, n2=number))
        (new,) = issued() - {old}
        eventually(lambda: self.assertEqual(presented(), ssl.PEM_cert_to_DER_cert(new.read_text())))
        # This is refused while a node uses the old key, and closes the connections that were made with it.
        revoke = f"borough cert revoke production/certs/{old.relative_to(self.certs)} --node {address(1)}:7070"
        eventually(lambda: self.computer.shell(revoke))

    def lose_the_first(self) -> None:
        """Its successor has the same address, and all that it needs comes from the operator's computer."""
        shards = self.shards()
        self.kill(1)
        self.reader.machines[address(1)].shell("rm -r /tmp/*")
        self.reader.follow(steps("Replace a machine", n3=1, n4=1))
        self.wait_until_whole(1, 2, 4)
        self.assertEqual(self.shards(), shards)

    def restore(self) -> None:
        _, again, _ = steps("Back up")
        self.computer.shell(again.command)
        lost = self.status()["clusterId"]
        for number in (1, 2, 4):
            self.kill(number)
        self.reader.servers.clear()
        for machine in self.machines.values():
            machine.shell("rm -rf borough-data production node-*.invite")

        self.create()
        self.assertNotEqual(self.status()["clusterId"], lost)
        self.reader.follow(steps("Restore a backup"))
        token = self.reader.follow(steps("Connect an application")[1:]).strip()
        self.ledger.connect(list(self.reader.servers), self.certs / "ca.crt", token)
        self.ledger.check()
        self.computer.shell("borough get notes first")
        with self.ledger.under_load():
            self.wait_until_whole(1, 2, 3)
