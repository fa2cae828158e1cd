"""Runs the programs that were written for a release against the current clients."""

import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from cluster import dev, environment

CLIENTS = Path(__file__).resolve().parents[2] / "client"
PROGRAM_SECONDS = 300


def run(command: Sequence[str | Path], folder: Path, prints: str = "", **variables: str) -> list[str]:
    """The command's fault, if it has one. Its output must contain `prints`."""
    env = environment(**variables)
    done = subprocess.run(
        command, cwd=folder, input="", capture_output=True, text=True, env=env, timeout=PROGRAM_SECONDS, check=False
    )
    if done.returncode:
        return [f"exit code {done.returncode}: {done.stdout}{done.stderr}"]
    return [] if prints in done.stdout else [f"{prints!r} is missing from {done.stdout!r}"]


def rust(borough: Path, program: Path) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temporary, dev(borough, Path(temporary, "data")) as url:
        yield from run([program], Path(temporary), BOROUGH_ROUTER=url)


def typescript(borough: Path, release: Path) -> Iterator[str]:
    """Type-checks and runs the program in a project of its own, so that it gets only what the package exports."""
    package = CLIENTS / "typescript"
    with tempfile.TemporaryDirectory() as temporary:
        modules = Path(temporary, "node_modules")
        modules.mkdir()
        (modules / "borough-client").symlink_to(package)
        for name in ("@types", "express-session"):
            (modules / name).symlink_to(package / "node_modules" / name)
        program = Path(shutil.copy(release / "client.mts", temporary))
        options = ["--strict", "--skipLibCheck", "--target", "es2022", "--module", "nodenext", "--types", "node"]
        faults = run([package / "node_modules/.bin/tsc", *options, program], Path(temporary))
        yield from faults or run(["node", program.with_suffix(".mjs")], release, BOROUGH_BIN=str(borough))


def python(borough: Path, release: Path) -> Iterator[str]:
    source = CLIENTS / "python/src"
    yield from run([sys.executable, "-B", "client.py"], release, BOROUGH_BIN=str(borough), PYTHONPATH=str(source))
