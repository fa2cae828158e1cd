"""Compares the crates' public items with those of the latest release, using cargo-semver-checks.

Usage: semver.py FOLDER    FOLDER keeps the build and the release's rustdoc output for the next run

The tool can turn a lint off only for a whole crate, so this script filters its findings instead.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
# The tool does not see items that a crate re-exports from another. This compile test imports them instead.
REEXPORTS = "jepsen-tests/tests/clusters/released_paths.rs"
# The flags that the tool uses itself. Left to it, every crate of both versions would get a build of its own.
RUSTDOCFLAGS = (
    "-Z unstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow"
)
LINTS_FAILED = 100

GROWTH = {"constructible_struct_adds_field", "enum_variant_added", "enum_struct_variant_field_added"}
# Command-line types are parsed. The others are built from `Default`, which a private field would break.
CLAP_GROWTH = GROWTH | {"constructible_struct_adds_private_field"}
CLAP_TRAITS = {"Args", "Subcommand", "ValueEnum"}
# Matched against `FILE TYPE`.
PROTOBUF = r".*/borough\.v1\.rs \w+|node/state/src/lib\.rs Header"
SETTINGS = (
    r"(node|node/placement|node/storage|router)/src/config(/\w+)?\.rs \w+"
    r"|proto/src/runtime/tls\.rs (ClusterTlsConfig|Mode)"
)
MISSING = {
    f"{kind}_missing"
    for kind in ("module", "struct", "enum", "trait", "function", "pub_module_level_const", "pub_static")
}


def output(*command: str) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True)


def released_crates(commit: str) -> dict[str, str]:
    """The name and the folder of each crate that programs may use."""

    def manifest(folder: str) -> Any:
        return tomllib.loads(output("git", "show", f"{commit}:{Path(folder, 'Cargo.toml')}"))

    members = manifest("")["workspace"]["members"]
    return {manifest(member)["package"]["name"]: member for member in members if not member.startswith("jepsen-tests")}


def extracted_crates(commit: str) -> dict[str, str]:
    """The crates that took over released items after `commit`, each with the commit that added it."""
    crates = released_crates(commit)
    return {
        crate: output("git", "log", "-1", "--format=%h", "--diff-filter=A", "--", f"{folder}/Cargo.toml").strip()
        for crate, folder in released_crates("HEAD").items()
        if crate not in crates
    }


def document(source: Path, crates: list[str], build: Path, into: Path) -> None:
    """Writes `CRATE.json` for each crate. The folder `into` appears only when it is complete."""
    host = output("rustc", "--print", "host-tuple").strip()
    command: list[str | Path] = ["cargo", "doc", "--locked", "--no-deps", "--lib", "--all-features"]
    command += ["--manifest-path", source / "Cargo.toml", "--target-dir", build]
    command += [f"--package={crate}" for crate in crates]
    # Nothing is linked, so jemalloc's C need not be compiled.
    command += ["--config", f"target.{host}.jemalloc.rustc-link-lib=[]"]
    env = os.environ | {"RUSTC_BOOTSTRAP": "1", "RUSTDOCFLAGS": RUSTDOCFLAGS}
    for stale in (build / "doc", into):
        shutil.rmtree(stale, ignore_errors=True)
    subprocess.run(command, cwd=ROOT, env=env, check=True)
    (build / "doc").rename(into)


def clap_types(rustdoc: Any) -> Iterator[str]:
    """`FILE TYPE` for each type that clap parses."""
    for item in rustdoc["index"].values():
        definition = item["inner"].get("struct") or item["inner"].get("enum") or {}
        for number in definition.get("impls", []):
            block = rustdoc["index"][str(number)]["inner"]["impl"]
            if block["trait"] and not block["blanket_impl"]:
                path = rustdoc["paths"].get(str(block["trait"]["id"]), {}).get("path", [""])
                if path[0] == "clap_builder" and path[-1] in CLAP_TRAITS:
                    yield f"{item['span']['filename']} {item['name']}"


def findings(report: str) -> Iterator[tuple[str, str]]:
    """The lint and the text of each failure in the tool's report."""
    for section in re.split(r"^--- ", report, flags=re.MULTILINE):
        if lint := re.match(r"failure (\w+):", section):
            lines = section.partition("\nFailed in:\n")[2].strip().splitlines()
            for line in lines or [section]:
                yield lint[1], line.strip()


def is_allowed(lint: str, text: str, clap: set[str], reexported: set[str]) -> bool:
    if lint in MISSING:
        if path := re.match(r"\w+ (\S+), previously in ", text):
            return path[1] in reexported
        # Constants and statics are reported without their module.
        return any(path.endswith(f"::{text.split()[0]}") for path in reexported)
    # Such as `field Config.zone in FILE:7`, `variant Mode:Off in FILE:7` or `field a of variant Mode::Off in FILE:7`.
    grown = re.fullmatch(r"(?:field|variant) (?:\S+ of variant )?(\w+)[.:]\S+ in (.+):\d+", text)
    if not grown:
        return False
    subject = f"{grown[2]} {grown[1]}"
    if subject in clap:
        return lint in CLAP_GROWTH
    return lint in GROWTH and re.fullmatch(f"{PROTOBUF}|{SETTINGS}", subject) is not None


def breaks(baseline: Path, current: Path) -> list[str]:
    command: list[str | Path] = ["cargo", "semver-checks", "--color", "never"]
    # Without a release type, going from 0.3 to 0.4 counts as a major change, and every lint is skipped.
    command += ["--release-type", "minor", "--baseline-rustdoc", baseline, "--current-rustdoc", current]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    found = list(findings(run.stdout))
    if run.returncode != (LINTS_FAILED if found else 0):
        return [f"cargo-semver-checks exited with {run.returncode}:\n{run.stdout}{run.stderr}"]
    clap = set(clap_types(json.loads(current.read_text())))
    reexported = set(
        re.findall(rf"^use\s+({current.stem}::[\w:]+)\s+as _;", (ROOT / REEXPORTS).read_text(), re.MULTILINE)
    )
    return [f"{lint}: {text}" for lint, text in found if not is_allowed(lint, text, clap, reexported)]


def baseline_of(commit: str, crates: list[str], folder: Path) -> Path:
    """The folder with the rustdoc output of these crates at `commit`."""
    # Both sides must have the same version of rustdoc's format.
    baseline = folder / f"{commit}-rust-{output('rustc', '--version').split()[1]}"
    if not baseline.exists():
        source = folder / f"{commit}-source"
        source.mkdir(parents=True, exist_ok=True)
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-xf", "-", "-C", source], input=archive, check=True)
        document(source, crates, folder / "build", baseline)
        shutil.rmtree(source)
    return baseline


def main(folder: Path) -> int:
    released = (ROOT / "jepsen-tests/compat/releases").read_text().split()[-1]
    commits = dict.fromkeys(released_crates(released), released) | extracted_crates(released)
    baselines = {
        commit: baseline_of(commit, [crate for crate in commits if commits[crate] == commit], folder)
        for commit in dict.fromkeys(commits.values())
    }
    current = folder / "current"
    document(ROOT, list(commits), folder / "build", current)
    failed = False
    for crate, commit in commits.items():
        name = f"{crate.replace('-', '_')}.json"
        found = breaks(baselines[commit] / name, current / name)
        print(f"{crate} against {commit}: {'FAILED' if found else 'ok'}", *found, sep="\n  ", flush=True)
        failed |= bool(found)
    if failed:
        print(f"If a missing item is now re-exported from another crate, add `use PATH as _;` to {REEXPORTS}.")
    return int(failed)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.exit(main(Path(sys.argv[1]).resolve()))
