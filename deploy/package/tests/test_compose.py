"""Builds the image and runs both Compose stacks on a real Docker engine."""

import json
import os
import re
import shutil
import signal
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from commands import Object, eventually, run
from deployed import Cluster, check_prometheus
from engine import DEPLOY, DOCKER, SANDBOX, docker_engine, image_name, image_root, import_image, step, write

FILES = DEPLOY / "docker"
URL = "https://localhost:8443"
ROUTERS = ("router-1", "router-2")


def setUpModule() -> None:
    unittest.enterModuleContext(docker_engine())
    # conda-forge has a wrapper on the PATH. Its nginx takes paths relative to a prefix.
    nginx = Path(str(shutil.which("nginx"))).parents[1] / "sbin/nginx"
    root = image_root(nginx)
    for folder in ("etc/nginx/conf.d", "var/log/nginx", "var/run/nginx", "var/tmp/nginx"):
        (root / folder).mkdir(parents=True)
    write(root / "etc/nginx/nginx.conf", "error_log stderr; events {} http { include /etc/nginx/conf.d/*.conf; }")
    import_image(root, image_name("nginx"), "CMD " + json.dumps([str(nginx), "-p", "/", "-g", "daemon off;"]))


class Stack(unittest.TestCase):
    file: str

    def setUp(self) -> None:
        self.env = {**os.environ, "COMPOSE_BAKE": "false", "DOCKER_BUILDKIT": "1"}
        self.finished = False

    def tearDown(self) -> None:
        if not self.finished:
            print(self.compose("ps", "--all"), self.compose("logs", "--tail=25"))
        self.compose("down", "--volumes", "--timeout=0")

    def compose(self, *args: str) -> str:
        return run("docker-compose", "--progress=quiet", "--file", FILES / self.file, *args, env=self.env)

    def inspect(self, service: str) -> Object:
        return dict(json.loads(run(DOCKER, "inspect", self.compose("ps", "--all", "--quiet", service).strip()))[0])

    def pid(self, service: str) -> int:
        pid = int(self.inspect(service)["State"]["Pid"])
        self.assertGreater(pid, 0, f"{service} is not running")
        return pid

    def crash(self, service: str) -> None:
        """Kills the service, and waits until Docker has restarted it."""
        pid = self.pid(service)
        os.kill(pid, signal.SIGKILL)
        eventually(lambda: self.assertNotEqual(self.pid(service), pid))

    def volume(self, service: str) -> Path:
        (mount,) = [mount for mount in self.inspect(service)["Mounts"] if mount["Type"] == "volume"]
        return Path(mount["Source"])

    def check_init_found_the_cluster(self) -> None:
        self.assertEqual(run(DOCKER, "wait", self.inspect("init")["Id"]), "0\n")
        self.assertIn("already exists", self.compose("logs", "init"))


class Open(Stack):
    file = "compose.yaml"

    def test_stack(self) -> None:
        step("first start")
        self.compose("up", "--build", "--wait")
        cluster = Cluster("127.0.0.1:8080")
        cluster.first_use(nodes=3)
        self.assertEqual((self.volume("node-1") / "identity.json").stat().st_uid, 65532)

        step("kill a node")
        with cluster.under_load():
            self.crash("node-1")
            cluster.wait_balanced(3)

        step("add and remove a node")
        with cluster.under_load():
            container = ["-d", "--name=node-4", "--network=borough_default", "--env=BOROUGH_INSECURE=true", "borough"]
            listen = ["--listen=0.0.0.0:7070", "--advertise=node-4:7070", "--data-dir=/var/lib/borough"]
            run(DOCKER, "run", *container, "node", *listen, "--zone=a", "--join=node-1:7070")
            eventually(lambda: self.assertGreater(sum(node["replicas"] for node in cluster.members()[3:]), 0))
            cluster.remove("node-4")
            run(DOCKER, "rm", "--force", "node-4")

        step("down and up, on volumes that belong to root as in release 0.2")
        volumes = [self.volume(f"node-{n}") for n in (1, 2, 3)]
        self.compose("down")
        run("chown", "--recursive", "0:0", *volumes)
        self.env["CONTAINER_USER"] = "0"
        self.compose("up", "--wait")
        self.check_init_found_the_cluster()
        cluster.wait_balanced(3)
        cluster.read_back()
        self.finished = True


class Secure(Stack):
    file = "compose.secure.yaml"

    def test_stack(self) -> None:
        step("first start")
        # Without `borough` on the PATH, it builds the image. The second run must change nothing.
        tokens = set()
        for _ in range(2):
            run(FILES / "setup", env={"PATH": "/usr/bin:/bin", "HOME": str(SANDBOX)})
            tokens.add((FILES / ".env").read_text().strip().removeprefix("BOROUGH_TOKEN="))
        (token,) = tokens
        self.cluster = Cluster("localhost:8443", FILES / "certs/ca.crt", token)
        self.compose("up", "--build", "--wait")
        self.cluster.first_use(nodes=3)
        check_prometheus("127.0.0.1:9090")
        for check in (
            self.nginx_is_transparent,
            self.nginx_streams_changes,
            self.nginx_never_repeats_a_write,
            self.nginx_follows_routers_to_new_addresses,
            self.restarting_a_router_fails_no_write,
            self.nginx_starts_and_serves_without_a_router,
            self.two_of_three_nodes_are_enough_to_start,
            self.an_empty_node_starts_no_second_cluster,
        ):
            step(check.__name__.replace("_", " "))
            check()
        self.finished = True

    def curl(self, *args: str, token: str | None = None) -> str:
        token = self.cluster.token if token is None else token
        headers = ["-H", "Content-Type: application/json", *(["--oauth2-bearer", token] if token else [])]
        return run("curl", "-sS", "--cacert", FILES / "certs/ca.crt", *headers, *args)

    def requests_seen(self, router: str) -> int:
        """How many requests this router has answered with 404."""
        metrics = run("curl", "-fsS", f"{self.address(router)}:8080/metrics")
        return sum(map(int, re.findall(r'(?m)^borough_router_requests_total{.*"404".* (\d+)$', metrics)))

    def wait_for_both_routers(self) -> None:
        def check() -> None:
            before = [self.requests_seen(router) for router in ROUTERS]
            self.assertEqual(
                self.curl("-o", os.devnull, "-w", "%{http_code} ", f"{URL}/v1/users/none[1-4]"), "404 " * 4
            )
            self.assertEqual([self.requests_seen(router) > seen for router, seen in zip(ROUTERS, before)], [True] * 2)

        eventually(check)

    def nginx_is_transparent(self) -> None:
        largest = write(SANDBOX / "largest", '{"a":"' + "x" * (2**20 - 8) + '"}')
        put = ["-X", "PUT", f"{URL}/v1/users/a%2F%2Fb%3Ac"]
        created = self.curl(*put, "-i", "--compressed", "-d", f"@{largest}")[:1000]
        self.assertIn('"id":"a//b:c"', created)
        (etag,) = re.findall(r"(?i)etag: (\S+)", created)
        replace = [*put, "-H", f"If-Match: {etag}", "-d", "{}"]
        self.assertEqual(self.curl(*replace), '{"id":"a//b:c"}')
        self.assertIn("precondition-failed", self.curl(*replace))
        self.assertIn("problem:too-large", self.curl(*put, "-d", f"@{largest}", "-d", "x"))
        self.assertIn("<title>Borough", self.curl("-L", "-H", "Accept: text/html", URL, token=""))
        self.assertIn("borough_router_requests_total", self.curl(f"{URL}/metrics"))
        self.assertIn("401 Auth", self.curl(f"{URL}/metrics", token=""))
        self.assertRegex(self.curl("-i", f"{URL}/v1/users", token="x" * 16384), r"(?s)^HTTP/2 401.*unknown token")

    def nginx_streams_changes(self) -> None:
        self.cluster.request("PUT", "/admin/v1/collections/feed", '{"changes":{}}')
        connection = self.cluster.connect()
        self.addCleanup(connection.close)
        headers = {"Accept": "text/event-stream", "Authorization": f"Bearer {self.cluster.token}"}
        connection.request("GET", "/v1/feed:watch", headers=headers)
        self.assertIn(b"event: checkpoint\n", iter(connection.getresponse()))

    def nginx_never_repeats_a_write(self) -> None:
        """Of two writes in a row, one goes to router 1, which is killed after the request has reached it."""
        self.wait_for_both_routers()
        pid = self.pid("router-1")
        os.kill(pid, signal.SIGSTOP)
        statuses = ["-o", os.devnull, "-w", "%{http_code} ", f"{URL}/v1/users/once[1-2]"]
        unread = ["nsenter", f"--target={pid}", "--net", "ss", "-Htn", "dst", self.address("nginx")]
        with ThreadPoolExecutor() as pool:
            writes = pool.submit(self.curl, *statuses, "-X", "PUT", "-d", "{}")
            eventually(lambda: self.assertRegex(run(*unread), r"ESTAB +[1-9]"))
            self.crash("router-1")
        self.assertCountEqual(writes.result().split(), ["201", "502"])
        self.wait_for_both_routers()
        self.assertCountEqual(self.curl(*statuses).split(), ["200", "404"])

    def address(self, service: str) -> str:
        (network,) = self.inspect(service)["NetworkSettings"]["Networks"].values()
        return str(network["IPAddress"])

    def nginx_follows_routers_to_new_addresses(self) -> None:
        nginx = self.pid("nginx")
        old = {self.address(router) for router in ROUTERS}
        self.compose("stop", *ROUTERS)
        take = [DOCKER, "run", "--detach", "--network=borough-secure_default", image_name("nginx")]
        # One more than the routers, for the address that `init` has left.
        others = [run(*take).strip() for _ in range(3)]
        self.compose("start", *ROUTERS)
        run(DOCKER, "rm", "--force", *others)
        self.assertFalse(old & {self.address(router) for router in ROUTERS})
        self.wait_for_both_routers()
        self.cluster.write()
        self.assertEqual(self.pid("nginx"), nginx)

    def restarting_a_router_fails_no_write(self) -> None:
        with self.cluster.under_load():
            self.compose("restart", "router-2")
            self.wait_for_both_routers()

    def nginx_starts_and_serves_without_a_router(self) -> None:
        self.compose("stop", "router-1")
        # For longer than fail_timeout, so that nginx tries the stopped router again.
        written = self.curl("--rate", "4/s", "-X", "PUT", "-d", '{"n":1}', f"{URL}/v1/users/a%2F[1-30]")
        self.assertEqual(written, "".join(f'{{"id":"a/{n}","n":1}}' for n in range(1, 31)))
        self.compose("restart", "nginx")
        eventually(self.cluster.write)

    def two_of_three_nodes_are_enough_to_start(self) -> None:
        volume = self.volume("node-1")
        self.compose("down")
        volume.chmod(0)
        self.compose("up", "--detach")
        self.check_init_found_the_cluster()
        eventually(self.cluster.write)
        self.cluster.read_back()
        eventually(lambda: self.assertGreater(self.inspect("node-1")["RestartCount"], 0))

    def an_empty_node_starts_no_second_cluster(self) -> None:
        self.compose("down")
        run(DOCKER, "volume", "rm", "borough-secure_node-1")
        self.compose("up", "--detach", "--no-deps", "node-1", "init")
        eventually(lambda: self.assertRegex(self.compose("logs", "init"), "waiting: .*node-2"))
        self.assertFalse((self.volume("node-1") / "identity.json").exists())
        self.compose("up", "--detach")
        self.check_init_found_the_cluster()
        eventually(self.cluster.write)
        self.cluster.read_back()
