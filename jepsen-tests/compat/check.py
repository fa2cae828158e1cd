"""Checks a build against the data of every release, and against the interface and client programs of the latest.

PROGRAMS is the folder in which Cargo put the binary of borough-compat and the preload library. The TypeScript client
must be built, and this Python needs the Python client's dependencies. `--killed` needs only the preload library.
"""

import argparse
import sys
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeAlias

import interface
import killed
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
# Without `--killed`, each release has one of its killed clusters opened, in one way.
KILLED = {
    "0.1": ("shared", "plain"),
    "0.2": ("sled", "lost node"),
    "0.3": ("shared", "interrupted"),
    "0.4": ("sled", "plain"),
    "0.5": ("fjall", "interrupted"),
    "0.6": ("fjall", "lost node"),
    "0.7": ("shared", "plain"),
}

Check: TypeAlias = tuple[str, Iterable[str]]


def killed_check(borough: Path, binaries: Path, recording: Path, way: str) -> Check:
    name = f"release {recording.parent.name}, {recording.stem}, {way}"
    return name, killed.faults(borough, binaries / "libjepsen_preload.so", recording, way)


def killed_checks(borough: Path, binaries: Path, releases: list[str]) -> Iterator[Check]:
    """Every killed cluster in every way. Two checks of one cluster cannot overlap, so they are far apart."""
    recordings = [path for release in releases for path in sorted((HERE / release).glob("killed-*.json"))]
    for way in killed.WAYS:
        yield from (killed_check(borough, binaries, path, way) for path in recordings if way in killed.ways(path))


def checks(borough: Path, binaries: Path, releases: list[str]) -> Iterator[Check]:
    """The name and the faults of each check. A check runs only when its faults are read."""
    for release in releases:
        folder = HERE / release
        conversions = stored_data.CONVERSIONS if release == WITH_CONVERSIONS else ()
        for archive in ("sled", "fjall", *conversions):
            yield f"release {release}, data in {archive}", stored_data.faults(borough, folder, archive)
        name, way = KILLED[release]
        yield killed_check(borough, binaries, folder / f"killed-{name}.json", way)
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
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("borough", type=Path, metavar="BOROUGH")
    parser.add_argument("binaries", type=Path, metavar="PROGRAMS")
    parser.add_argument("releases", nargs="*", default=RELEASES, metavar="RELEASE")
    parser.add_argument("--killed", action="store_true", help="only open the killed clusters, each in every way")
    options = parser.parse_args()
    chosen = killed_checks if options.killed else checks
    planned = chosen(options.borough.resolve(), options.binaries.resolve(), options.releases)
    with ThreadPoolExecutor(CHECKS_AT_ONCE) as pool:
        results = list(pool.map(lambda check: passes(*check), planned))
    sys.exit(0 if results and all(results) else 1)
