"""Runs the tests that `.ci/run` defers, for as long as there is time, and lists those that it left out.

Deferred are the tests that match a FILTER, all ignored tests, and the commands in deferred.toml, except for what that
file excludes. The test whose subject changed last comes first, and the seed orders the rest.
"""

import argparse
import hashlib
import json
import math
import subprocess
import sys
import tempfile
import threading
import time
import tomllib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
SETTINGS: dict[str, Any] = tomllib.loads((ROOT / ".ci/deferred.toml").read_text())
BUILD = ["cargo", "test", "--workspace", "--all-features", "--locked", "--tests", "--no-run"]
#: Two commands at once would fail on the lock of the package manager.
ONE_COMMAND = threading.Lock()


@dataclass
class Test:
    name: str
    command: list[str]
    folder: Path
    #: The beginnings of the paths whose changes are most likely to break it.
    subject: tuple[str, ...]


def output(*command: str) -> str:
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout


def listed(executable: str, *options: str) -> list[str]:
    lines = output(executable, "--list", "--format", "terse", *options).splitlines()
    return [line.removesuffix(": test") for line in lines if line.endswith(": test")]


def own_module(name: str, main: Path) -> Path:
    """The outermost module in the test's name that has code of its own, and does not just group other modules."""
    module = main.parent
    for part in name.split("::"):
        module /= part
        file = module.with_suffix(".rs")
        if not file.exists() or "fn " in file.read_text():
            break
    return module.relative_to(ROOT)


def subject(name: str, main: Path) -> tuple[str, ...]:
    """The test's own module, and the paths that deferred.toml gives it."""
    module = own_module(name, main)
    named = (it for it in SETTINGS["subjects"] if any(part in name for part in it["tests"]))
    return (f"{module}.rs", f"{module}/", *(path for it in named for path in it["paths"]))


def rust_tests(filters: Sequence[str]) -> Iterator[Test]:
    for unit in map(json.loads, output(*BUILD, "--message-format", "json", "--quiet").splitlines()):
        # `dev` has no test harness, and would run instead of listing.
        if unit.get("executable") and unit["profile"]["test"] and unit["target"]["name"] != "dev":
            executable, target = unit["executable"], unit["target"]
            for name in sorted({*listed(executable, "--ignored"), *listed(executable, *filters)}):
                command = [executable, "--include-ignored", "--exact", name]
                folder = Path(unit["manifest_path"]).parent
                yield Test(f"{target['name']} {name}", command, folder, subject(name, Path(target["src_path"])))


def all_tests(filters: Sequence[str]) -> list[Test]:
    tests = list(rust_tests(filters))
    excluded = [part for parts in SETTINGS["excluded"].values() for part in parts]
    # After a renaming, a stale entry would go unnoticed.
    for part in [*filters, *excluded, *(part for it in SETTINGS["subjects"] for part in it["tests"])]:
        if not any(part in test.name for test in tests):
            sys.exit(f"no deferred test matches {part}; correct .ci/deferred.toml or .ci/lib.sh")
    for path in (path for it in [*SETTINGS["subjects"], *SETTINGS["commands"]] for path in it["paths"]):
        if not any(ROOT.glob(f"{path}*")):
            sys.exit(f"no path begins with {path}; correct .ci/deferred.toml")
    commands = [Test(it["run"], ["bash", "-ec", it["run"]], ROOT, tuple(it["paths"])) for it in SETTINGS["commands"]]
    return [test for test in tests if not any(part in test.name for part in excluded)] + commands


def recent_changes(since: str) -> list[list[str]]:
    """The paths that the work tree has changed, and then those of each commit after `since`, newest first."""
    if not since:
        return []
    commits = output("git", "log", "--format=%x00", "--name-only", "--no-renames", f"{since}..HEAD").split("\0")
    return [paths.split() for paths in [output("git", "diff", "--name-only", "HEAD"), *commits]]


def in_order(tests: Sequence[Test], changes: Sequence[Sequence[str]], seed: str) -> list[Test]:
    def rank(test: Test) -> tuple[int, bytes]:
        ages = (age for age, paths in enumerate(changes) if any(path.startswith(test.subject) for path in paths))
        return next(ages, len(changes)), hashlib.sha256(f"{seed} {test.name}".encode()).digest()

    return sorted(tests, key=rank)


def passes(test: Test) -> bool:
    start = time.monotonic()
    # A file, because a failed test may leave a child that would hold a pipe open.
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        status = subprocess.call(test.command, cwd=test.folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        log.seek(0)
        details = log.read() if status else ""
    result = "FAILED" if status else "ok"
    # One write, so that the reports of two tests do not mix.
    print(f"{result:6} {time.monotonic() - start:4.0f} s  {test.name}\n{details}", end="", flush=True)
    return status == 0


def run(tests: Sequence[Test], jobs: int, deadline: float) -> list[bool | None]:
    """Whether each test has passed, or `None` if its turn came after the deadline."""

    def attempt(test: Test) -> bool | None:
        with ONE_COMMAND if test.command[0] == "bash" else threading.Lock():
            return passes(test) if time.monotonic() < deadline else None

    with ThreadPoolExecutor(jobs) as pool:
        return list(pool.map(attempt, tests))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("filters", metavar="FILTER", nargs="+")
    parser.add_argument("--since", default="", help="the commit after which changes count as recent")
    parser.add_argument("--seed", required=True)
    parser.add_argument("--jobs", type=int, required=True, help="tests at a time")
    parser.add_argument("--seconds", type=float, default=math.inf, help="start no test later than this")
    parser.add_argument("--first", type=int, help="run only this many tests")
    parser.add_argument("--piece", default="1/1", help="run only one of several pieces, such as 2/4")
    options = parser.parse_args()
    deadline = time.monotonic() + options.seconds

    piece, pieces = map(int, options.piece.split("/"))
    # Divided before they are ordered, so that the pieces fit together whatever each job knows of the history.
    tests = sorted(all_tests(options.filters), key=lambda test: test.name)[piece - 1 :: pieces]
    tests = in_order(tests, recent_changes(options.since), options.seed)
    results = run(tests[: options.first], options.jobs, deadline)
    results += [None] * (len(tests) - len(results))

    for title, result in ("left out", None), ("failed", False):
        if names := [test.name for test, its in zip(tests, results, strict=True) if its is result]:
            print(f"\n{title}:", *sorted(names), sep="\n  ")
    started = max((place for place, result in enumerate(results, 1) if result is not None), default=0)
    part = "deferred" if pieces == 1 else f"deferred-{piece}"
    # CI_FIRST also defers the tests of a skipped part, which a named part without it does not.
    limit = f" CI_FIRST={started}" if options.first is not None or options.seconds < math.inf else ""
    print(f"\nto repeat this choice: CI_SINCE={options.since} CI_SEED={options.seed}{limit} .ci/run {part}")
    print(f"deferred: {results.count(True)} passed, {results.count(False)} failed, {results.count(None)} skipped")
    return 1 if False in results else 0


if __name__ == "__main__":
    sys.exit(main())
