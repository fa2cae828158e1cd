"""Generates a TypeScript and a Python client from /openapi.json, and type-checks and runs a program with each.

Usage: check.py BOROUGH    with this folder's packages installed, and ../launch on PYTHONPATH and MYPYPATH
"""

import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import call, dev, environment

HERE = Path(__file__).resolve().parent
COMMAND_SECONDS = 600

# The commands for each prefix of `borough.toml`.
COMMANDS = {
    "ts-": [
        "node_modules/.bin/openapi-typescript generated/openapi.json --output generated/api.ts",
        "node_modules/.bin/tsc",
        "node generated/js/program.js",
        "node_modules/.bin/eslint --max-warnings 0 .",
    ],
    "py-": [
        (
            "openapi-python-client generate --path generated/openapi.json --output-path generated/borough"
            " --meta none --config python-generator.yaml --fail-on-warning"
        ),
        "mypy --strict --follow-imports silent --cache-dir generated/mypy check.py program.py",
        "python3 -B program.py",
    ],
}


def check(borough: Path, url: str, prefix: str) -> None:
    env = environment(BOROUGH_ROUTER=url, NO_PROXY="127.0.0.1")
    apply = [str(borough), "apply", "borough.toml", "--prefix", prefix]
    for command in [apply, *map(str.split, COMMANDS[prefix])]:
        subprocess.run(command, cwd=HERE, env=env, timeout=COMMAND_SECONDS, check=True)


def main(borough: Path) -> None:
    generated = HERE / "generated"
    shutil.rmtree(generated, ignore_errors=True)
    generated.mkdir()
    with tempfile.TemporaryDirectory() as temporary, dev(borough, Path(temporary, "data")) as url:
        (generated / "openapi.json").write_text(call(f"{url}/openapi.json").text)
        with ThreadPoolExecutor() as pool:
            for result in [pool.submit(check, borough, url, prefix) for prefix in COMMANDS]:
                result.result()


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve())
