"""Checks a build against the interface, data and client program of every release.

Usage: check.py BOROUGH PROGRAMS    the binary, and the folder in which `cargo build -p borough-compat` put its own
"""

import json
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

import interface
import stored_data
from cluster import dev, environment

HERE = Path(__file__).resolve().parent
PROGRAM_SECONDS = 300


def client_faults(borough: Path, program: Path) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temporary, dev(borough, Path(temporary, "data")) as url:
        env = environment(BOROUGH_ROUTER=url)
        run = subprocess.run([program], capture_output=True, text=True, env=env, timeout=PROGRAM_SECONDS, check=False)
        if run.returncode != 0:
            yield f"exit code {run.returncode}: {run.stderr}"


def passes(name: str, faults: Iterable[str]) -> bool:
    found = list(faults)
    print(f"{name}: {'FAILED' if found else 'ok'}", *found, sep="\n  ", flush=True)
    return not found


def check(borough: Path, programs: Path) -> Iterator[bool]:
    for line in (HERE / "releases").read_text().splitlines():
        release, _commit = line.split()
        recorded = json.loads((HERE / release / "interface.json").read_text())
        offered = interface.offered(borough, recorded["metrics"])
        yield passes(f"release {release}, interface", interface.missing(recorded, offered))
        for engine in ("sled", "fjall"):
            yield passes(f"release {release}, data in {engine}", stored_data.faults(borough, HERE / release, engine))
        program = programs / f"client-{release.replace('.', '-')}"
        yield passes(f"release {release}, client program", client_faults(borough, program))


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    results = list(check(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve()))
    sys.exit(0 if results and all(results) else 1)
