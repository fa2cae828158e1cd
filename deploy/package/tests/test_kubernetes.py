"""Validates the manifests against Kubernetes' schemas, and runs their pods as plain processes until the probes pass."""

import re
from typing import Any

import yaml

from machines import REPOSITORY, Machine, NetworkTest, eventually, run

K8S = REPOSITORY / "deploy/k8s"
TOKEN = "kubernetes-test-token"
Object = dict[str, Any]


class Kubernetes(NetworkTest):
    def render(self, folder: str) -> list[Object]:
        objects = list(yaml.safe_load_all(run("kubectl", "kustomize", K8S / folder)))
        built_in = self.folder / "built-in.yaml"
        built_in.write_text(yaml.dump_all(item for item in objects if "cert-manager" not in item["apiVersion"]))
        run("kubernetes-validate", "--strict", built_in)
        return objects

    def apply(self, folder: str) -> None:
        objects = self.render(folder)
        self.data = {item["metadata"]["name"]: item["data"] for item in objects if item["kind"] == "ConfigMap"}
        self.data["borough-admin-token"] = {"token": TOKEN}
        certificates = [item["spec"] for item in objects if item["kind"] == "Certificate"]
        for spec in sorted(certificates, key=lambda spec: "isCA" not in spec):
            self.data[spec["secretName"]] = self.issue(spec)
        workloads = [item for item in objects if "template" in item.get("spec", {})]
        pods = {self.machine(host): item["spec"]["template"]["spec"] for item in workloads for host in hosts(item)}
        for machine, pod in pods.items():
            self.start(machine, pod)
        self.machines["borough-init"].finish_job()
        for machine, pod in pods.items():
            probe(machine, pod["containers"][0])

    def issue(self, spec: Object) -> dict[str, str]:
        """Creates the secret that a cert-manager Certificate asks for."""
        ca, own = self.folder / spec["issuerRef"]["name"], self.folder / spec["secretName"]
        key = run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout")
        own.write_text(key)
        command = ["openssl", "req", "-x509", "-key", str(own), "-subj", f"/CN={spec['commonName']}"]
        if "isCA" not in spec:
            names = ",".join(f"DNS:{name}" for name in spec["dnsNames"])
            uses = ",".join(use.replace(" auth", "Auth") for use in spec["usages"] if "auth" in use)
            command += ["-CA", str(ca), "-addext", "basicConstraints=CA:FALSE"]
            command += ["-addext", f"subjectAltName={names}", "-addext", f"extendedKeyUsage={uses}"]
        certificate = run(*command)
        own.write_text(key + certificate)
        root = certificate if "isCA" in spec else self.data[ca.name]["tls.crt"]
        return {"tls.key": key, "tls.crt": certificate, "ca.crt": root}

    def start(self, machine: Machine, pod: Object) -> None:
        (container,) = pod["containers"]
        for variable in container.get("env", []):
            machine.env[variable["name"]] = variable.get("value") or self.resolve(machine, variable["valueFrom"])
        mounts = {mount["name"]: mount["mountPath"] for mount in container.get("volumeMounts", [])}
        for volume in pod.get("volumes", []):
            source = volume.get("secret") or volume["configMap"]
            files = self.data[source.get("secretName") or source["name"]]
            folder = mounts.pop(volume["name"])
            for item in source.get("items", [{"key": key, "path": key} for key in files]):
                machine.write(f"{folder}/{item['path']}", files[item["key"]])
        args = [re.sub(r"\$\((\w+)\)", lambda name: machine.env[name[1]], arg) for arg in container["args"]]
        machine.start_image(container["image"], args, list(mounts.values()))

    def resolve(self, machine: Machine, source: Object) -> str:
        match source:
            case {"secretKeyRef": {"name": name, "key": key}}:
                return str(self.data[name][key])
            case {"fieldRef": {"fieldPath": "metadata.name"}}:
                return machine.name.split(".")[0]
            case {"resourceFieldRef": {"resource": "requests.cpu"}}:
                return "1"
        self.fail(f"unsupported: {source}")

    def test_base_equals_the_single_file(self) -> None:
        self.assertCountEqual(self.render("base"), yaml.safe_load_all((K8S / "borough.yaml").read_text()))

    def test_backup_is_valid(self) -> None:
        self.assertIn("CronJob", [item["kind"] for item in self.render("overlays/backup")])

    def test_single(self) -> None:
        self.apply("overlays/single")
        self.check_cluster(self.machines["borough-router"], nodes=1)

    def test_tls_with_monitoring(self) -> None:
        self.apply("overlays/monitoring")
        client = self.machines["borough-init"]
        client.write("/etc/hosts", f"{self.machines['borough-router'].address} borough.borough.svc\n")
        client.env.update(BOROUGH_ROUTER="https://borough.borough.svc:8080", BOROUGH_CA="/etc/borough/ca.crt")
        self.check_cluster(client, nodes=3)
        self.check_token_required(client)
        prometheus = self.machines["borough-prometheus-0.borough-prometheus.borough.svc"]
        self.assertIn("ShardsUnavailable", prometheus.shell("curl -sS localhost:9090/api/v1/rules"))


def hosts(workload: Object) -> list[str]:
    name, spec = workload["metadata"]["name"], workload["spec"]
    if workload["kind"] != "StatefulSet":
        return [name]
    return [
        f"{name}-{n}.{spec['serviceName']}.{workload['metadata']['namespace']}.svc"
        for n in range(spec.get("replicas", 1))
    ]


def probe(machine: Machine, container: Object) -> None:
    ports = {port["name"]: port["containerPort"] for port in container.get("ports", [])}
    probes = [value["httpGet"] for key, value in container.items() if key.endswith("Probe")]
    urls = [f"{get.get('scheme', 'http')}://{machine.address}:{ports[get['port']]}{get['path']}" for get in probes]
    # Like the kubelet, without verifying certificates.
    checks = [f"curl -fsS --insecure {url}" for url in urls] + [
        f": </dev/tcp/{machine.address}/{port}" for port in ports.values()
    ]
    eventually(lambda: machine.shell("\n".join(checks)))
