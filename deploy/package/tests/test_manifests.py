"""Validates the Compose files and the Kubernetes manifests without running them."""

import json
import os
import tempfile
import unittest

import yaml

from commands import REPOSITORY, run

K8S = REPOSITORY / "deploy/k8s"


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

    def test_base_equals_the_single_file(self) -> None:
        base = run("kubectl", "kustomize", K8S / "base")
        self.assertCountEqual(yaml.safe_load_all(base), yaml.safe_load_all((K8S / "borough.yaml").read_text()))
