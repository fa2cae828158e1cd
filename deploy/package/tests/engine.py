"""A Docker engine inside `.ci/sandbox`, with local stand-ins for the images that the deployment files name.

Nothing is pulled or compiled: the stand-ins hold this machine's programs, and their `cargo` copies the binary under test.
"""

import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from commands import BINARY, REPOSITORY, eventually, run

SANDBOX = Path(os.environ["SANDBOX"])
# The tests write next to the deployment files, so they work on a copy.
DEPLOY = SANDBOX / "source/deploy"
# The client that belongs to Debian's engine. Newer ones need a plugin to build.
DOCKER = "/usr/bin/docker"
# Python warns about a running process that nothing refers to.
daemons: list[subprocess.Popen[bytes]] = []


def step(name: str) -> None:
    print(f"\n{time.strftime('%T')} {name}", end=" ", flush=True)


def write(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def daemon(program: str, *args: str | Path) -> subprocess.Popen[bytes]:
    """Starts a process that ends with the sandbox."""
    assert socket.gethostname() == "sandbox", "run these tests through .ci/full"
    with (SANDBOX / f"{program}.log").open("a") as log:
        daemons.append(subprocess.Popen([program, *args], stdout=log, stderr=log))
    return daemons[-1]


@contextmanager
def docker_engine() -> Iterator[None]:
    for name in ("docker", "k8s", "monitoring"):
        shutil.copytree(REPOSITORY / "deploy" / name, DEPLOY / name, ignore=shutil.ignore_patterns("certs", ".env"))
    dockerfile = DEPLOY / "docker/Dockerfile"
    # This line would pull a frontend. The built-in one understands the file.
    dockerfile.write_text(re.sub(r"^# syntax=.*\n", "", dockerfile.read_text()))
    settings = write(SANDBOX / "daemon.json", '{"dns": ["127.0.0.1"]}')
    engine = daemon("dockerd", "--config-file", settings, "--data-root", SANDBOX / "docker")
    try:
        eventually(lambda: run(DOCKER, "info"))
        build, final = re.findall(r"(?m)^FROM (\S+)", dockerfile.read_text())
        root = image_root("/bin/sh", "/usr/bin/cp", "/usr/bin/mkdir", "/usr/bin/uname")
        shutil.copy(BINARY, root / "built")
        cargo = "#!/bin/sh\nmkdir -p target/release && cp /built target/release/borough\n"
        write(root / "usr/bin/cargo", cargo).chmod(0o755)
        import_image(root, build)
        # Like distroless/cc: the C and C++ runtimes, and no shell.
        import_image(image_root(f"/lib/{os.uname().machine}-linux-gnu/libstdc++.so.6"), final, "USER 65532")
        root = image_root("/usr/bin/prometheus")
        run("install", "-d", "-o", "65534", root / "prometheus")
        import_image(root, image_name("prom/prometheus"), "USER nobody", 'ENTRYPOINT ["prometheus"]')
        yield
    finally:
        engine.terminate()
        engine.wait()


def image_name(repository: str) -> str:
    (name,) = re.findall(rf"image: ({repository}:\S+)", (DEPLOY / "docker/compose.secure.yaml").read_text())
    return str(name)


def image_root(*programs: str | Path) -> Path:
    """A new folder with these programs and their libraries, at their paths on this machine."""
    root = Path(tempfile.mkdtemp(dir=SANDBOX))
    root.chmod(0o755)
    users = {"root": 0, "nonroot": 65532, "nobody": 65534}
    write(root / "etc/passwd", "".join(f"{name}:x:{uid}:{uid}::/:\n" for name, uid in users.items()))
    write(root / "etc/group", "root:x:0:\nnonroot:x:65532:\nnogroup:x:65534:\nnobody:x:65534:\n")
    run("install", "-d", "-m", "1777", root / "tmp")
    # It fails for a static program.
    libraries = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=False).stdout
    for file in {*map(str, programs), *re.findall(r"(/\S+) \(", libraries)}:
        run("install", "-D", file, f"{root}{os.path.normpath(file)}")
    return root


def import_image(root: Path, name: str, *instructions: str) -> None:
    changes = [f"--change={line}" for line in ("ENV PATH=/usr/local/bin:/usr/bin:/bin", *instructions)]
    archive = root.with_suffix(".tar")
    run("tar", "-C", root, "-cf", archive, ".")
    run(DOCKER, "import", *changes, archive, name)
    shutil.rmtree(root)
    archive.unlink()
