"""Starts the machines of a release's `borough serve` cluster, uses its credentials, and adds a machine."""

# serve.tar.xz holds private keys and tokens. They are test fixtures, and protect nothing else.
#
# It has the data directories of three machines, a backup with its key, an invitation that nobody has used, and one
# that a machine has used before it was removed. The clocks were in 2020, and the CA and all certificates were renewed
# with `--days 36500`, so they are valid until December 2119. Record a new release's cluster in the same way, as 0.7's was.
#
# Release 0.6 renews certificates by itself, and a renewal keeps its start date. Only its CA and its invitations got
# `--days 36500`. The other certificates were issued in 2020 for a year, and the cluster renewed them after its clocks
# had jumped to 2118. The third machine's node.crt was then put back, as if it had been unwritable. That certificate has
# expired, so the machine starts only if the build reads the renewal that the release has stored.

import contextlib
import json
import shlex
import socket
import ssl
import subprocess
import tarfile
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import START_SECONDS, environment, server
from programs import PROGRAM_SECONDS, run
from stored_data import replay, upgrade

MACHINES = ("machine-1", "machine-2", "machine-3")
SETTINGS = ("--set", "admin-listen=127.0.0.1:0", "--set", "router.drain-delay=0s")
DATA_DIR_REFUSED = 74


@contextlib.contextmanager
def reserved(network: str) -> Iterator[None]:
    """Waits for any other run of this check, because the stored files fix the machines' addresses."""
    deadline = time.monotonic() + PROGRAM_SECONDS
    with socket.socket(socket.AF_UNIX) as lock:
        while True:
            try:
                lock.bind(f"\0borough-compat-{network}")
                break
            except OSError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.2)
        yield


def faults(borough: Path, release: Path) -> Iterator[str]:
    """Checks serve.tar.xz in the folder `release` against serve.json."""
    expected = json.loads((release / "serve.json").read_text())
    with reserved(expected["network"]), tempfile.TemporaryDirectory() as temporary, contextlib.ExitStack() as running:
        directory = Path(temporary)
        with tarfile.open(release / "serve.tar.xz") as archive:
            archive.extractall(directory)
        tls = ssl.create_default_context(cafile=directory / "machine-1/certs/ca.crt")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))

        def command(name: str, *options: str | Path) -> list[str | Path]:
            return [borough, "serve", "--data-dir", directory / name, *SETTINGS, *options]

        def start(name: str, *options: str | Path) -> str:
            log = directory / f"{name}.out"
            return running.enter_context(server(command(name, *options), log, "ready", environment()))

        # No machine is ready without a quorum.
        with ThreadPoolExecutor(len(MACHINES)) as pool:
            urls = list(pool.map(start, MACHINES))
        # The first machine has corrected the paths in admin.env by now.
        words = shlex.split((directory / "machine-1/admin.env").read_text(), comments=True)
        admin = dict(word.split("=", 1) for word in words if word != "export")
        for line in expected["commands"]:
            yield from (f"{line}: {fault}" for fault in run([borough, *line.split()], directory, **admin))

        spent = command("refused", "--join", directory / "spent.invite")
        done = subprocess.run(spent, capture_output=True, env=environment(), timeout=START_SECONDS, check=False)
        if done.returncode != DATA_DIR_REFUSED:
            yield f"the spent invitation gave exit code {done.returncode}: {done.stderr.decode()}"

        urls.append(start("machine-4", "--join", directory / "unused.invite"))
        for url in urls:
            yield from (f"{url}: {fault}" for fault in replay(url, expected["calls"], opener))
        yield from upgrade(borough, directory, **admin)
