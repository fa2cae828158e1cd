"""A one-machine Kubernetes inside `.ci/sandbox`: etcd, the control plane, containerd, kubelet, kube-proxy and CoreDNS."""

import json
import os
import secrets
from pathlib import Path

from commands import Object, eventually, run
from engine import DEPLOY, DOCKER, SANDBOX, daemon, docker_engine, image_name, image_root, import_image, write

FOLDER = SANDBOX / "kubernetes"
CONFIG = f"--kubeconfig={FOLDER}/kubeconfig"
# The sandbox's own address. Its network has no link to any other.
ADDRESS = "10.200.0.1"
PODS = "10.244.0.0/24"
ZONE = "zone-a"


def kubectl(*args: str | Path, stdin: str = "") -> str:
    return run("kubectl", CONFIG, *args, stdin=stdin)


def get(*args: str) -> Object:
    return dict(json.loads(kubectl("get", *args, "--output=json")))


def write_json(name: str, value: Object) -> Path:
    return write(FOLDER / name, json.dumps(value))


def start_kubernetes() -> None:
    FOLDER.mkdir()
    save_images()
    start_control_plane()
    start_machine()
    for number in range(10):
        add_volume(f"volume-{number}")


def save_images() -> None:
    with docker_engine():
        build = ["build", "--file", f"{DEPLOY}/docker/Dockerfile", "--tag=borough", str(DEPLOY.parent)]
        run(DOCKER, *build, env={**os.environ, "DOCKER_BUILDKIT": "1"})
        pause = 'ENTRYPOINT ["tini", "--", "sleep", "infinity"]'
        import_image(image_root("/usr/bin/sleep", "/usr/bin/tini"), "pause:test", "USER 65535", pause)
        run(DOCKER, "save", "--output", FOLDER / "images.tar", "borough", "pause:test", image_name("prom/prometheus"))
    # Docker has set it to DROP.
    run("iptables", "-P", "FORWARD", "ACCEPT")


def start_control_plane() -> None:
    network = f"link add host0 up type bridge\naddress add {ADDRESS}/24 dev host0\nroute add default dev host0\n"
    run("ip", "-batch", "-", stdin=network)
    token, key, ca = secrets.token_hex(), FOLDER / "accounts.key", FOLDER / "apiserver.crt"
    run("openssl", "genrsa", "-out", key, "2048")
    daemon("etcd", "--data-dir=/run/etcd")
    daemon(
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        f"--cert-dir={FOLDER}",
        f"--advertise-address={ADDRESS}",
        f"--token-auth-file={write(FOLDER / 'tokens.csv', f'{token},admin,admin,system:masters')}",
        "--authorization-mode=RBAC",
        "--service-cluster-ip-range=10.96.0.0/24",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-account-key-file={key}",
        f"--service-account-signing-key-file={key}",
        "--kubelet-preferred-address-types=InternalIP",
        # The default from Kubernetes 1.35.
        "--feature-gates=PodTopologyLabelsAdmission=true",
    )
    kubectl("config", "set-cluster", "test", f"--server=https://{ADDRESS}:6443", f"--certificate-authority={ca}")
    kubectl("config", "set-credentials", "admin", f"--token={token}")
    kubectl("config", "set-context", "test", "--cluster=test", "--user=admin", "--namespace=borough")
    kubectl("config", "use-context", "test")
    eventually(lambda: kubectl("get", "--raw=/readyz"))
    alone = [CONFIG, "--leader-elect=false", "--secure-port=0"]
    daemon("kube-controller-manager", *alone, f"--service-account-private-key-file={key}", f"--root-ca-file={ca}")
    daemon("kube-scheduler", *alone)


def start_containerd() -> None:
    ipam = {"type": "host-local", "subnet": PODS}
    bridge = {"type": "bridge", "bridge": "cni0", "isDefaultGateway": True, "hairpinMode": True, "ipam": ipam}
    write_json("cni/test.conflist", {"cniVersion": "1.0.0", "name": "test", "plugins": [bridge]})
    settings = f"""
        version = 2
        root = "{FOLDER}/containerd"
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "docker.io/library/pause:test"
        # Asks for no protection from the OOM killer, which would need CAP_SYS_RESOURCE.
        restrict_oom_score_adj = true
        disable_hugetlb_controller = true
        cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{FOLDER}/cni"}}
    """
    daemon("containerd", "--config", write(FOLDER / "containerd.toml", settings))
    eventually(lambda: run("ctr", "version"))
    run("ctr", "--namespace=k8s.io", "images", "import", FOLDER / "images.tar")


def start_machine() -> None:
    start_containerd()
    # The kubelet insists on setting these, which would affect the whole machine. It gets private copies instead.
    for name in ("vm/overcommit_memory", "kernel/panic", "kernel/panic_on_oops"):
        setting = Path("/proc/sys", name)
        run("mount", "--bind", write(FOLDER / name, setting.read_text()), setting)
    settings = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "cgroupDriver": "cgroupfs",
        "clusterDNS": [ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "failSwapOn": False,
        "oomScoreAdj": 0,
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"memory.available": "100Mi"},
    }
    folders = [f"--root-dir={FOLDER}/kubelet", f"--cert-dir={FOLDER}/kubelet-pki"]
    machine = [f"--node-ip={ADDRESS}", f"--node-labels=topology.kubernetes.io/zone={ZONE}"]
    daemon("kubelet", CONFIG, "--config", write_json("kubelet.json", settings), *folders, *machine)
    daemon("kube-proxy", CONFIG, f"--cluster-cidr={PODS}", "--conntrack-max-per-core=0")
    # The same cache and TTL as kubeadm's.
    corefile = f""".:53 {{
        bind {ADDRESS}
        kubernetes cluster.local {{
            kubeconfig {FOLDER}/kubeconfig test
            ttl 30
        }}
        cache 30
    }}"""
    daemon("coredns", "-conf", write(FOLDER / "Corefile", corefile))
    eventually(lambda: kubectl("wait", "--for=condition=Ready", "node/sandbox"))


def add_volume(name: str) -> None:
    """Adds an empty volume that any claim may take."""
    (FOLDER / name).mkdir()
    anywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    spec = {
        "capacity": {"storage": "20Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": str(FOLDER / name)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [anywhere]}},
    }
    volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}
    kubectl("create", "--filename=-", stdin=json.dumps(volume))
