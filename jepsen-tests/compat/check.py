"""Checks a build against the interface, data and client programs of every release.

Usage: check.py BOROUGH PROGRAMS [RELEASE...]

PROGRAMS is the folder in which `cargo build -p borough-compat` put its binaries. The TypeScript client must be built,
and this Python needs the Python client's dependencies.
"""

import json
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import interface
import programs
import stored_data

HERE = Path(__file__).resolve().parent
RUST_ONLY = ("0.1", "0.2")


def passes(name: str, faults: Iterable[str]) -> bool:
    found = list(faults)
    print(f"{name}: {'FAILED' if found else 'ok'}", *found, sep="\n  ", flush=True)
    return not found


def check(borough: Path, binaries: Path, release: str) -> Iterator[bool]:
    folder = HERE / release
    recorded = json.loads((folder / "interface.json").read_text())
    offered = interface.offered(borough, recorded["metrics"])
    yield passes(f"release {release}, interface", interface.missing(recorded, offered))
    for engine in ("sled", "fjall"):
        yield passes(f"release {release}, data in {engine}", stored_data.faults(borough, folder, engine))
    program = binaries / f"client-{release.replace('.', '-')}"
    yield passes(f"release {release}, Rust program", programs.rust(borough, program))
    if release not in RUST_ONLY:
        yield passes(f"release {release}, TypeScript program", programs.typescript(borough, folder))
        yield passes(f"release {release}, Python program", programs.python(borough, folder))


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    borough, binaries = (Path(argument).resolve() for argument in sys.argv[1:3])
    releases = sys.argv[3:] or [line.split()[0] for line in (HERE / "releases").read_text().splitlines()]
    results = [result for release in releases for result in check(borough, binaries, release)]
    sys.exit(0 if results and all(results) else 1)
