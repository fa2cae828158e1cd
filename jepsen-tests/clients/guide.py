"""Runs the tutorial and the guide's TypeScript and Python examples, as the pages have them, against real clusters."""

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import call, dev, environment
from page import SUFFIXES, Example, guide_page, tutorial

REPOSITORY = Path(__file__).resolve().parents[2]
TYPESCRIPT = REPOSITORY / "client/typescript"
EXAMPLE_SECONDS = 300
SHOWN_ROUTER = "http://127.0.0.1:8080"
#: The tutorial replaces this with the definition that it gives its readers.
RUN = {"ts": 'run() { node "$1.js"; }', "python": 'run() { python "$1.py"; }'}


def prepare(work: Path, borough: Path, examples: list[Example]) -> None:
    """Lays out a folder for each example, below one with the clients and the programs."""
    (work / "bin").mkdir()
    (work / "bin/borough").symlink_to(borough)
    # A copy, so that Python caches its bytecode outside the checkout.
    shutil.copytree(REPOSITORY / "client/python/src", work / "python")
    (work / "node_modules").mkdir()
    (work / "node_modules/borough-client").symlink_to(TYPESCRIPT)
    for package in ("@types", "tsx"):
        (work / "node_modules" / package).symlink_to(TYPESCRIPT / "node_modules" / package)
    (work / "package.json").write_text('{"type":"module"}')
    for example in examples:
        (work / example.name).mkdir()
        for name, text in example.files.items():
            (work / example.name / name).write_text(text)


def compile_typescript(work: Path) -> bool:
    options = {"noEmit": False}
    settings = {"extends": str(TYPESCRIPT / "tsconfig.json"), "compilerOptions": options, "include": ["*/*.ts"]}
    (work / "tsconfig.json").write_text(json.dumps(settings))
    return subprocess.run([TYPESCRIPT / "node_modules/.bin/tsc"], cwd=work, check=False).returncode == 0


def type_commands(example: Example, folder: Path, router: str) -> None:
    """Runs the commands in one shell until one fails. Each leaves its output in a file, and a mark if it succeeds."""
    script = [RUN[example.language]]
    for number, command in enumerate(example.commands):
        line = command.line.replace(SHOWN_ROUTER, router)
        script.append(f"{{ {line}\n}} >{number}.out 2>&1 || exit; : >{number}.done")
    path = os.pathsep.join([str(folder.parent / "bin"), str(Path(sys.executable).parent), os.environ["PATH"]])
    env = environment(BOROUGH_ROUTER=router, PATH=path, PYTHONPATH=str(folder.parent / "python"))
    env.pop("PYTHONDONTWRITEBYTECODE", None)
    shell = ["bash", "-c", "\n".join(script)]
    with subprocess.Popen(shell, cwd=folder, env=env, stdin=subprocess.DEVNULL, start_new_session=True) as process:
        try:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(EXAMPLE_SECONDS)
        finally:
            # The tutorial leaves a node in the background.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def first_failure(example: Example, folder: Path) -> str | None:
    for number, command in enumerate(example.commands):
        output = folder / f"{number}.out"
        printed = output.read_text() if output.exists() else ""
        if not (folder / f"{number}.done").exists():
            return f"$ {command.line}\nfailed or did not finish:\n{printed[-2000:]}"
        if not command.accepts(printed):
            return f"$ {command.line}\nexpected:\n{command.output}\ngot:\n{printed}"
    return None


def check(example: Example, folder: Path, router: str) -> bool:
    start = time.monotonic()
    type_commands(example, folder, router)
    failure = first_failure(example, folder)
    result = "ok" if failure is None else f"FAILED\n{failure}"
    print(f"{example.name} ({time.monotonic() - start:.1f} s): {result}", flush=True)
    return failure is None


def reset(router: str) -> None:
    """Leaves only an empty `users`, as in a new cluster. That is much faster than starting one."""
    admin = f"{router}/admin/v1"
    # A collection cannot be deleted while another refers to it.
    references = [f"collections/{item['name']}/references" for item in call(f"{admin}/collections").json()["items"]]
    responses = [
        call(f"{admin}/{kind}/{item['name']}", "DELETE")
        for kind in ("subscriptions", *references, "collections")
        for item in call(f"{admin}/{kind}").json()["items"]
    ]
    for response in [*responses, call(f"{admin}/collections/users", "PUT", {})]:
        if response.status >= 300:
            raise RuntimeError(f"cannot reset the cluster: {response.text}")


def check_in_one_cluster(examples: list[Example], work: Path) -> bool:
    first, *others = examples
    options = [] if first.page == "tutorial" else ["--nodes", "1", "--shards", "2"]
    with dev(work / "bin/borough", work / first.name / "borough-dev", options=options) as router:
        passed = [check(first, work / first.name, router)]
        for example in others:
            reset(router)
            passed.append(check(example, work / example.name, router))
    if not all(passed):
        for log in sorted((work / first.name).rglob("*.log")):
            print(f"{log.relative_to(work)} ends with:", *log.read_text().splitlines()[-10:], sep="\n  ")
    return all(passed)


def needs_own_cluster(example: Example) -> bool:
    """Whether it changes more than `reset` undoes."""
    return any(re.search(r"borough (auth|cluster|node|token) ", command.line) for command in example.commands)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=Path)
    parser.add_argument("--only", default="", help="run the pages with this text in their file name")
    parser.add_argument("--jobs", type=int, default=4, help="clusters at a time")
    options = parser.parse_args()
    pages = sorted(path for path in (REPOSITORY / "docs/guide").glob("*.md") if options.only in path.name)
    if not pages:
        parser.error(f"no page matches {options.only}")
    read = {"tutorial": tutorial}
    examples = [read.get(path.stem, guide_page)(path, language) for path in pages for language in SUFFIXES]
    own = [[example] for example in examples if needs_own_cluster(example)]
    # Idempotency keys outlive a reset, and a page uses the same ones in both languages.
    shared = [[e for e in examples if e.language == language and not needs_own_cluster(e)] for language in SUFFIXES]
    clusters = sorted(filter(None, own + shared), key=lambda group: -sum(len(e.commands) for e in group))
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        work = Path(temporary)
        prepare(work, options.borough.resolve(), examples)
        if not compile_typescript(work):
            return 1
        with ThreadPoolExecutor(options.jobs) as pool:
            passed = list(pool.map(lambda group: check_in_one_cluster(group, work), clusters))
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
