"""Validates the Compose files and the Kubernetes manifests without running them."""

import json
import os
import re
import shutil
import tempfile
import unittest
from pathlib import Path

import yaml

from commands import REPOSITORY, run

K8S = REPOSITORY / "deploy/k8s"


def example(page: str) -> str:
    """The only YAML example on that page of the manual."""
    (block,) = re.findall(r"(?ms)^```yaml\n(.*?)^```", (REPOSITORY / "docs/operate" / page).read_text())
    return str(block)


class Manifests(unittest.TestCase):
    def test_one_service_of_each_stack_builds_the_image(self) -> None:
        for name in ("compose.yaml", "compose.secure.yaml", "compose.embedded.yaml"):
            command = ["docker-compose", "--file", f"{REPOSITORY}/deploy/docker/{name}", "config", "--format=json"]
            services = json.loads(run(*command, env={**os.environ, "BOROUGH_TOKEN": "token"}))["services"]
            self.assertEqual(sum("build" in service for service in services.values()), 1)

    def test_each_stack_can_start_small(self) -> None:
        for name in ("compose.yaml", "compose.secure.yaml", "compose.embedded.yaml"):
            command = ["docker-compose", "--file", f"{REPOSITORY}/deploy/docker/{name}", "config", "--format=json"]
            env = {**os.environ, "BOROUGH_TOKEN": "token", "INIT_FLAGS": "--start-small"}
            self.assertIn("--start-small", json.loads(run(*command, env=env))["services"]["init"]["command"])
        objects = yaml.safe_load_all(run("kubectl", "kustomize", K8S / "overlays/start-small"))
        (job,) = (item for item in objects if item["kind"] == "Job")
        self.assertIn("--start-small", job["spec"]["template"]["spec"]["containers"][0]["args"])

    def test_overlays_match_the_api_schemas(self) -> None:
        for folder in (K8S / "base", *(K8S / "overlays").iterdir()):
            objects = yaml.safe_load_all(run("kubectl", "kustomize", folder))
            with self.subTest(folder.name), tempfile.NamedTemporaryFile("w", suffix=".yaml") as built_in:
                yaml.dump_all((item for item in objects if "cert-manager" not in item["apiVersion"]), built_in)
                built_in.flush()
                run("kubernetes-validate", "--strict", built_in.name)

    def test_only_overlays_without_tls_are_insecure(self) -> None:
        for folder in (K8S / "base", *(K8S / "overlays").iterdir()):
            manifests = run("kubectl", "kustomize", folder)
            self.assertEqual(manifests.count("BOROUGH_INSECURE"), 0 if "CLUSTER_TLS" in manifests else 2, folder.name)

    def test_base_equals_the_single_file(self) -> None:
        base = run("kubectl", "kustomize", K8S / "base")
        self.assertCountEqual(yaml.safe_load_all(base), yaml.safe_load_all((K8S / "borough.yaml").read_text()))

    def test_the_manuals_example_adds_nodes(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            overlay = shutil.copytree(K8S, Path(folder, "k8s")) / "overlays/tls"
            with (overlay / "kustomization.yaml").open("a") as file:
                file.write(example("installation.md"))
            objects = yaml.safe_load_all(run("kubectl", "kustomize", overlay))
        self.assertEqual([item["spec"]["replicas"] for item in objects if item["kind"] == "StatefulSet"], [5])

    def test_the_manuals_mesh_annotations_name_the_ports_of_the_nodes(self) -> None:
        objects = yaml.safe_load_all(run("kubectl", "kustomize", K8S / "base"))
        (nodes,) = (item for item in objects if item["kind"] == "StatefulSet")
        (container,) = nodes["spec"]["template"]["spec"]["containers"]
        ports = {port["name"]: str(port["containerPort"]) for port in container["ports"]}
        for name, listed in yaml.safe_load(example("proxies.md"))["annotations"].items():
            self.assertEqual(listed, ",".join(ports.values()) if "inbound" in name.lower() else ports["grpc"], name)
