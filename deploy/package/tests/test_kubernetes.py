"""Runs the manifests on a real kubelet, under the Pod Security level "restricted"."""

import json
import secrets
import unittest
from pathlib import Path

import yaml

from commands import Object, eventually, run
from deployed import Cluster, check_prometheus
from engine import DEPLOY, SANDBOX, step, write
from kubelet import FOLDER, ZONE, get, kubectl, start_kubernetes

K8S = DEPLOY / "k8s"
NODES = "statefulset/borough-node"
ROUTERS = "deployment/borough-router"


def render(folder: str) -> list[Object]:
    return list(yaml.safe_load_all(kubectl("kustomize", K8S / folder)))


def apply(folder: str, *options: str, replicas: int | None = None, one_machine: bool = True) -> None:
    """Applies an overlay without cert-manager's objects, and with CPU requests that fit two cores."""
    objects = [item for item in render(folder) if "cert-manager" not in item["apiVersion"]]
    for item in objects:
        if item["kind"] in ("StatefulSet", "Deployment"):
            pod = item["spec"]["template"]["spec"]
            pod["containers"][0]["resources"]["requests"]["cpu"] = "150m"
            if one_machine:
                pod.pop("affinity", None)
        if replicas and (item["kind"], item["metadata"]["name"]) == ("StatefulSet", "borough-node"):
            item["spec"]["replicas"] = replicas
    kubectl(
        "apply", "--filename=-", "--validate=strict", "--warnings-as-errors", *options, stdin=yaml.dump_all(objects)
    )


def issue(spec: Object) -> None:
    """Stands in for cert-manager: creates the secret that a Certificate asks for."""
    ca, own = FOLDER / spec["issuerRef"]["name"], FOLDER / spec["secretName"]
    key, certificate = own.with_suffix(".key"), own.with_suffix(".crt")
    run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", key)
    command = [
        "openssl",
        "req",
        "-x509",
        "-key",
        str(key),
        "-out",
        str(certificate),
        "-subj",
        f"/CN={spec['commonName']}",
    ]
    if "isCA" in spec:
        run(*command)
        return
    names = ",".join(f"DNS:{name}" for name in spec["dnsNames"])
    uses = ",".join(use.replace(" auth", "Auth") for use in spec["usages"] if "auth" in use)
    command += ["-CA", f"{ca}.crt", "-CAkey", f"{ca}.key", "-addext", "basicConstraints=CA:FALSE"]
    run(*command, "-addext", f"subjectAltName={names}", "-addext", f"extendedKeyUsage={uses}")
    files = [f"--from-file={file}" for file in (f"ca.crt={ca}.crt", f"tls.crt={certificate}", f"tls.key={key}")]
    kubectl("create", "secret", "generic", spec["secretName"], *files)


def service_address(name: str) -> str:
    return str(get("service", name)["spec"]["clusterIP"])


def wait_for_rollout(workload: str) -> None:
    kubectl("rollout", "status", workload, "--timeout=800s")


class Kubernetes(unittest.TestCase):
    def test_manifests(self) -> None:
        step("start Kubernetes")
        try:
            start_kubernetes()
            kubectl("apply", "--filename", K8S / "base/namespace.yaml")
            levels = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
            kubectl("label", "namespace", "borough", *levels)
            for check in (
                self.all_overlays_are_accepted,
                self.the_single_overlay_serves,
                self.production_nodes_do_not_share_a_machine,
                self.the_monitoring_overlay_serves,
                self.rolling_restarts_fail_no_write,
                self.applying_again_does_not_stop_added_nodes,
                self.a_node_is_removed_and_added_again,
            ):
                step(check.__name__.replace("_", " "))
                check()
            self.cluster.read_back()
        except AssertionError:
            for log in [*SANDBOX.glob("*.log"), *Path("/var/log/pods").glob("*/*/*.log")]:
                print(f"== {log}\n{log.read_text()[-2000:]}")
            print(kubectl("get", "pods,pvc,events"))
            raise

    def all_overlays_are_accepted(self) -> None:
        for folder in ("base", *(f"overlays/{overlay.name}" for overlay in (K8S / "overlays").iterdir())):
            apply(folder, "--dry-run=server", one_machine=False)

    def the_single_overlay_serves(self) -> None:
        apply("overlays/single")
        write(Path("/etc/hosts"), f"127.0.0.1 localhost\n{service_address('borough')} borough.borough.svc\n")
        cluster = Cluster("borough.borough.svc:8080")
        cluster.first_use(nodes=1)
        cluster.read_back()
        kubectl("delete", "statefulset,deployment,job,pvc", "--all", "--cascade=foreground")

    def production_nodes_do_not_share_a_machine(self) -> None:
        def check() -> None:
            pods = get("pods", "--selector=app=borough-node")["items"]
            self.assertEqual(sum("anti-affinity" in json.dumps(pod["status"]) for pod in pods), 2)

        # No container starts, because the secrets are missing.
        apply("overlays/tls", one_machine=False)
        eventually(check)
        kubectl("delete", "statefulset,deployment,job", "--all", "--cascade=foreground")

    def the_monitoring_overlay_serves(self) -> None:
        token = f"bo_{secrets.token_hex(20)}"
        kubectl("create", "secret", "generic", "borough-admin-token", "--from-file=token=/dev/stdin", stdin=token)
        certificates = [item["spec"] for item in render("overlays/tls") if item["kind"] == "Certificate"]
        for spec in sorted(certificates, key=lambda spec: "isCA" not in spec):
            issue(spec)
        apply("overlays/monitoring")
        write(Path("/etc/hosts"), f"127.0.0.1 localhost\n{service_address('borough')} borough.borough.svc\n")
        self.cluster = Cluster("borough.borough.svc:8080", FOLDER / "borough-ca.crt", token)
        self.cluster.first_use(nodes=3)
        (job,) = get("pods", "--selector=job-name=borough-init")["items"]
        self.assertEqual(job["status"]["containerStatuses"][0]["restartCount"], 0)
        self.assertEqual([node["zone"] for node in self.cluster.members()], [ZONE] * 3)
        instances = check_prometheus(f"{service_address('borough-prometheus')}:9090")
        self.assertLess({f"borough-node-{number}" for number in range(3)}, set(instances))
        wait_for_rollout(NODES)

    def rolling_restarts_fail_no_write(self) -> None:
        with self.cluster.under_load():
            for workload in (NODES, ROUTERS):
                kubectl("rollout", "restart", workload)
                wait_for_rollout(workload)

    def applying_again_does_not_stop_added_nodes(self) -> None:
        with self.cluster.under_load():
            kubectl("scale", NODES, "--replicas=5")
            self.cluster.wait_balanced(5)
            with self.assertRaisesRegex(AssertionError, "stopping several nodes at once"):
                apply("overlays/monitoring")
            with self.assertRaisesRegex(AssertionError, "stopping several nodes at once"):
                kubectl("scale", NODES, "--replicas=3")
            kubectl("scale", NODES, "--replicas=0", "--dry-run=server")
            self.assertEqual(get(NODES)["spec"]["replicas"], 5)
            apply("overlays/monitoring", replicas=5)

    def a_node_is_removed_and_added_again(self) -> None:
        with self.cluster.under_load():
            self.cluster.remove("borough-node-4.")
            apply("overlays/monitoring", replicas=4)
            kubectl("delete", "pvc", "data-borough-node-4")
            self.cluster.wait_balanced(4)
            apply("overlays/monitoring", replicas=5)
            self.cluster.wait_balanced(5)
