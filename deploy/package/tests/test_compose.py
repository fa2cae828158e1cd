"""Runs the Compose files' services as plain processes, with their commands, variables and mounted files."""

import json
import os
import re
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from machines import BINARY, PATH, REPOSITORY, Machine, NetworkTest, eventually, run

CURL = 'curl -sS --cacert /ca.crt -H "Authorization: Bearer $BOROUGH_TOKEN" -H "Content-Type: application/json"'
URL = "https://nginx:8443"


class Compose(NetworkTest):
    def up(self, file: Path) -> Machine:
        """Starts all services and returns a client machine."""
        project = json.loads(run("docker-compose", "--file", file, "config", "--format=json"))
        services = project["services"]
        self.assertEqual(sum("build" in service for service in services.values()), 1)
        for machine in [self.machine(name) for name in services]:
            service = services[machine.name]
            machine.env.update(service.get("environment", {}))
            for name in (secret["source"] for secret in service.get("secrets", [])):
                machine.copy(Path(project["secrets"][name]["file"]), f"/run/secrets/{name}")
            mounts = service.get("volumes", [])
            for mount in (mount for mount in mounts if mount["type"] == "bind"):
                machine.copy(Path(mount["source"]), mount["target"])
            volumes = [mount["target"] for mount in mounts if mount["type"] == "volume"]
            machine.start_image(service["image"], service["command"], volumes)
        self.machines["init"].finish_job()
        for name, service in services.items():
            if service["image"] == "borough" and "healthcheck" not in service:
                self.wait_healthy(self.machines[name])
        client = self.machine("client")
        client.copy(BINARY, "/usr/local/bin/borough")
        return client

    def wait_healthy(self, machine: Machine) -> None:
        (check,) = re.findall(r"HEALTHCHECK .* CMD (.*)", (REPOSITORY / "deploy/docker/Dockerfile").read_text())
        enter = ["--net", "--pid", "--mount", "--root", "--wd", "--setuid=65532", "--setgid=65532"]
        eventually(lambda: run("nsenter", f"--target={machine.pid()}", *enter, *json.loads(check), env=machine.env))

    def test_open(self) -> None:
        client = self.up(REPOSITORY / "deploy/docker/compose.yaml")
        client.env["BOROUGH_ROUTER"] = "http://router:8080"
        self.check_cluster(client, nodes=3)

    def test_secure(self) -> None:
        for name in ("docker", "monitoring"):
            shutil.copytree(
                REPOSITORY / "deploy" / name, self.folder / name, ignore=shutil.ignore_patterns("certs", ".env")
            )
        docker = self.folder / "docker"
        (self.folder / "borough").symlink_to(BINARY)
        for hosts in (["nginx"], []):
            run(docker / "setup", *hosts, env={"PATH": f"{self.folder}:{PATH}"})
        client = self.up(docker / "compose.secure.yaml")
        client.copy(docker / "certs/ca.crt", "/ca.crt")
        _, token = (docker / ".env").read_text().strip().split("=")
        client.env.update(BOROUGH_ROUTER=URL, BOROUGH_CA="/ca.crt", BOROUGH_TOKEN=token)
        self.check_cluster(client, nodes=3)
        self.check_token_required(client)
        eventually(
            lambda: self.assertIn(',"5"]', client.shell("curl -sS 'prometheus:9090/api/v1/query?query=sum(up)'"))
        )
        self.assertIn("ShardsUnavailable", client.shell("curl -sS prometheus:9090/api/v1/rules"))
        self.check_nginx_is_transparent(client)
        self.check_nginx_streams_changes(client)
        self.check_nginx_never_repeats_a_write(client)
        self.check_nginx_avoids_a_dead_router(client)

    def check_nginx_is_transparent(self, client: Machine) -> None:
        client.write("/tmp/largest", '{"a":"' + "x" * (2**20 - 8) + '"}')
        document = f"{URL}/v1/users/a%2F%2Fb%3Ac"
        created = client.shell(f"{CURL} -i --compressed -X PUT {document} -d @largest")[:1000]
        self.assertIn('"id":"a//b:c"', created)
        (etag,) = re.findall(r"(?i)etag: (\S+)", created)
        replace = f"{CURL} -X PUT {document} -H 'If-Match: {etag}' -d {{}}"
        self.assertEqual(client.shell(replace), '{"id":"a//b:c"}')
        self.assertIn("precondition-failed", client.shell(replace))
        self.assertIn("problem:too-large", client.shell(f"{CURL} -X PUT {document} -d @largest -d x"))
        self.assertIn("<title>Borough", client.shell(f"curl -sSL --cacert /ca.crt -H 'Accept: text/html' {URL}"))
        self.assertIn("borough_router_requests_total", client.shell(f"{CURL} {URL}/metrics"))
        long_token = f"curl -sSi --cacert /ca.crt -H 'Authorization: Bearer {'x' * 16384}' {URL}/v1/users"
        self.assertRegex(client.shell(long_token), r"(?s)^HTTP/2 401.*unknown token")
        self.assertIn("401 Auth", client.shell(f"curl -sS --cacert /ca.crt {URL}/metrics"))

    def check_nginx_streams_changes(self, client: Machine) -> None:
        client.shell(f"""{CURL} -X PUT {URL}/admin/v1/collections/feed -d '{{"changes":{{}}}}'""")
        stream = f"{CURL} -N --max-time 3 -H 'Accept: text/event-stream' {URL}/v1/feed:watch"
        self.assertIn("event: checkpoint", client.shell(f"{stream} || true"))

    def check_nginx_never_repeats_a_write(self, client: Machine) -> None:
        """Of two writes in a row, one goes to router 1, which is killed after the request has reached it."""
        router = self.machines["router-1"]
        os.kill(router.pid(), signal.SIGSTOP)
        statuses = f"{CURL} -o /dev/null -w '%{{http_code}} ' '{URL}/v1/users/once[1-2]'"
        with ThreadPoolExecutor() as pool:
            writes = pool.submit(client.shell, f"{statuses} -X PUT -d {{}}")
            unread = ["ss", "-N", router.name, "-Htn", "dst", self.machines["nginx"].address]
            eventually(lambda: self.assertRegex(run(*unread), r"ESTAB +[1-9]"))
            os.kill(router.pid(), signal.SIGKILL)
        self.assertCountEqual(writes.result().split(), ["201", "502"])
        self.assertCountEqual(client.shell(statuses).split(), ["200", "404"])

    def check_nginx_avoids_a_dead_router(self, client: Machine) -> None:
        """Writes for longer than fail_timeout, so that nginx tries the dead router again."""
        written = client.shell(f"""{CURL} --rate 4/s -X PUT -d '{{"n":1}}' '{URL}/v1/users/a%2F[1-30]'""")
        self.assertEqual(written, "".join(f'{{"id":"a/{n}","n":1}}' for n in range(1, 31)))
        self.assertRegex(
            self.machines["nginx"].path("/var/log/nginx/error.log").read_text(), "refused.*PUT /v1/users/a%2F"
        )
