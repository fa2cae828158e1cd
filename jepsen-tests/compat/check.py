"""Checks a build against the data of every release, and against the interface and client programs of the latest.

Usage: check.py BOROUGH PROGRAMS [RELEASE...]

PROGRAMS is the folder in which `cargo build -p borough-compat` put its binary. The TypeScript client must be built,
and this Python needs the Python client's dependencies.
"""

import sys
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import interface
import programs
import serve
import stored_data

HERE = Path(__file__).resolve().parent
RELEASES = [line.split()[0] for line in (HERE / "releases").read_text().splitlines()]
WITHOUT_SERVE = ("0.1", "0.2", "0.3", "0.4")
# Later releases store a conversion as this one does.
WITH_CONVERSIONS = "0.4"
# A check spends much of its time waiting for its cluster.
CHECKS_AT_ONCE = 3


def checks(borough: Path, binaries: Path, releases: list[str]) -> Iterator[tuple[str, Iterable[str]]]:
    """The name and the faults of each check. A check runs only when its faults are read."""
    for release in releases:
        folder = HERE / release
        conversions = stored_data.CONVERSIONS if release == WITH_CONVERSIONS else ()
        for archive in ("sled", "fjall", *conversions):
            yield f"release {release}, data in {archive}", stored_data.faults(borough, folder, archive)
        if release not in WITHOUT_SERVE:
            yield f"release {release}, serve cluster", serve.faults(borough, folder)
        if release == RELEASES[-1]:
            yield f"release {release}, interface", interface.faults(borough, folder)
            program = binaries / f"client-{release.replace('.', '-')}"
            yield f"release {release}, Rust program", programs.rust(borough, program)
            yield f"release {release}, TypeScript program", programs.typescript(borough, folder)
            yield f"release {release}, Python program", programs.python(borough, folder)


def passes(name: str, faults: Iterable[str]) -> bool:
    found = list(faults)
    # One write, so that the reports of two checks do not mix.
    print("\n  ".join([f"{name}: {'FAILED' if found else 'ok'}", *found]) + "\n", end="", flush=True)
    return not found


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    borough, binaries = (Path(argument).resolve() for argument in sys.argv[1:3])
    releases = sys.argv[3:] or RELEASES
    with ThreadPoolExecutor(CHECKS_AT_ONCE) as pool:
        results = list(pool.map(lambda check: passes(*check), checks(borough, binaries, releases)))
    sys.exit(0 if releases and all(results) else 1)
