"""Lists what a binary offers: commands and flags, routes with their parameters and response fields, and metrics.
Compares that with a release, and accepts only the differences that the changelog names.

Usage: interface.py BOROUGH    prints the interface.json of a new release
"""

import json
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cluster import call, dev

METHODS = ("get", "put", "post", "patch", "delete", "head")
CHANGELOG = Path(__file__).resolve().parents[2] / "CHANGELOG.md"


def commands(borough: Path, *path: str) -> dict[str, list[str]]:
    """The command at `path` and all below it, each with its long flags."""
    text = subprocess.run([borough, *path, "--help"], stdout=subprocess.PIPE, text=True, check=True).stdout
    flags = set(re.findall(r"^\s+(?:-\w, )?(--[a-z][a-z-]*)", text, re.MULTILINE))
    found = {" ".join(path): sorted(flags - {"--help", "--version"})}
    if section := re.search(r"^Commands:\n(.*?)\n\n", text, re.MULTILINE | re.DOTALL):
        for name in re.findall(r"^  ([a-z][a-z-]*)\b", section[1], re.MULTILINE):
            if name != "help":
                found |= commands(borough, *path, name)
    return found


def resolve(api: Any, node: Any) -> Any:
    while "$ref" in node:
        steps, node = node["$ref"].lstrip("#/").split("/"), api
        for step in steps:
            node = node[step]
    return node


def routes(api: Any) -> dict[str, Any]:
    found = {}
    for path, item in api["paths"].items():
        for method in item.keys() & METHODS:
            parameters = item.get("parameters", []) + item[method].get("parameters", [])
            fields = {}
            for status, response in item[method]["responses"].items():
                schema = resolve(api, response).get("content", {}).get("application/json", {}).get("schema", {})
                fields[status] = sorted(resolve(api, schema).get("properties", {}))
            names = sorted(resolve(api, parameter)["name"].lower() for parameter in parameters)
            found[f"{method.upper()} {path}"] = {"parameters": names, "answers": fields}
    return found


def metrics(url: str) -> list[str]:
    return sorted(set(re.findall(r"^[a-z_]+", call(f"{url}/metrics").text, re.MULTILINE)))


def offered(borough: Path, awaited: Any = ()) -> dict[str, Any]:
    """The interface, once the metrics in `awaited` have appeared or 30 seconds have passed."""
    with tempfile.TemporaryDirectory() as temporary, dev(borough, data := Path(temporary, "data")) as url:
        # Some metrics appear with their first request.
        call(f"{url}/v1/users/1", "PUT", {})
        call(f"{url}/v1/users/1")
        node = json.loads((data / "dev.json").read_text())["nodes"][0]
        # Others appear when a periodic task first runs.
        deadline = time.monotonic() + 30
        while True:
            found = {"router": metrics(url), "node": metrics(f"http://{node['admin']}")}
            if not any(missing(awaited, found)) or time.monotonic() > deadline:
                break
            time.sleep(0.2)
        return {
            "metrics": found,
            "routes": routes(call(f"{url}/openapi.json").json()),
            "commands": commands(borough),
        }


def missing(old: Any, new: Any, *path: str) -> Iterator[tuple[str, ...]]:
    """The path of everything in the interface `old` that `new` lacks."""
    for key in old:
        if key not in new:
            yield (*path, key)
        elif isinstance(old, dict):
            yield from missing(old[key], new[key], *path, key)


def is_named(path: tuple[str, ...], entry: str) -> bool:
    """Whether a changelog entry has the name as code, and for a flag also its command. A status may be plain text."""
    code = " ".join(re.findall(r"`([^`]+)`", entry))
    names = path[1:] if path[0] == "commands" else [path[-1].split()[-1]]
    return all(
        re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", entry if name.isdigit() else code, re.IGNORECASE)
        for name in names
        if name
    )


def unnamed(old: Any, new: Any, changelog: str) -> Iterator[str]:
    """The differences between two interfaces that the changelog's newest release does not name."""
    entries = [" ".join(entry.split()) for entry in re.split(r"\n(?=\n|- |\d+\. |\| )", changelog.split("\n## ")[1])]
    # A metric can appear at any time, so it may only seem to be new.
    added = [path for path in missing(new, old) if path[0] != "metrics"]
    for paths, change in (list(missing(old, new)), "is gone"), (added, "is new"):
        for path in paths:
            if not any(is_named(path, entry) for entry in entries):
                yield f"{' > '.join(path)} {change}, but CHANGELOG.md does not name it"


def faults(borough: Path, release: Path) -> Iterator[str]:
    recorded = json.loads((release / "interface.json").read_text())
    yield from unnamed(recorded, offered(borough, recorded["metrics"]), CHANGELOG.read_text())


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    print(json.dumps(offered(Path(sys.argv[1])), indent=1, sort_keys=True))
