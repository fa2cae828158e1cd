"""What the comparisons share: all peers run at once and take turns under each load, so that the machine's drift
affects them alike. With much data, each peer is loaded, measured and deleted before the next."""

import argparse
import json
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import facts
import table
from processes import INTERRUPTS, Failed, Servers
from stores import store
from stores.store import DOCUMENT_BYTES, Data, Peer

Sample = store.Sample


@dataclass(frozen=True)
class Entry:
    """A peer, the data that it starts with, and the loads that it gets."""

    peer: Peer
    data: Data
    loads: Sequence[str]
    measure: Callable[[Servers, str], Sample]
    # Runs once, when the work on the loaded data has ended.
    prepare: Callable[[Servers], None] = lambda _: None
    memory_limit: int | None = None


def number(kind: Callable[[str], float], low: float, high: float) -> Callable[[str], float]:
    """A parser of numbers from `low` to `high`."""

    def parse(text: str) -> float:
        try:
            value = kind(text)
        except ValueError:
            raise argparse.ArgumentTypeError(f"{text!r} is not a {'whole ' * (kind is int)}number") from None
        if not low <= value <= high:
            raise argparse.ArgumentTypeError(f"{text} is not between {low} and {high}")
        return value

    return parse


def parser(description: str | None, loads: Sequence[str], seconds: float) -> argparse.ArgumentParser:
    """Durations must be whole numbers if `seconds` is an int. wrk and pgbench take no others."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    binary = Path(__file__).resolve().parents[2] / "target/release/borough"
    duration = number(type(seconds), 0.1, 3600)
    parser.add_argument("--borough", type=os.path.abspath, default=str(binary), help="default: target/release/borough")
    parser.add_argument("--loads", nargs="+", choices=loads, default=list(loads))
    parser.add_argument("--rounds", type=number(int, 1, 100), default=5)
    parser.add_argument("--seconds", type=duration, default=seconds, help="of each measurement")
    parser.add_argument("--warm-up", type=duration, default=2, help="seconds before each")
    rest = "the most seconds to wait for compactions after loading; with 0, they run during the measurements"
    parser.add_argument("--rest", type=number(int, 0, 86400), default=0, help=rest)
    parser.add_argument("--json", metavar="FILE", help="write all samples")
    return parser


def megabytes(directory: str) -> int:
    """The disk space below `directory`. Files may vanish meanwhile."""
    blocks = 0
    for folder, _, files in os.walk(directory):
        for file in files:
            try:
                blocks += os.lstat(os.path.join(folder, file)).st_blocks
            except FileNotFoundError:
                continue
    return round(blocks * 512 / 1e6)


def turns(options: argparse.Namespace, entries: Mapping[str, Entry]) -> Iterator[tuple[str, int, str]]:
    """Yields load, round and peer. Each round begins with another peer.

    Every second round goes backwards. Otherwise the same peer would always pay for the work that another left behind.
    """
    for load in options.loads:
        names = [name for name, entry in entries.items() if load in entry.loads]
        for turn in range(options.rounds if names else 0):
            first = turn % len(names)
            order = names[first:] + names[:first]
            if turn % 2:
                order[1:] = reversed(order[1:])
            yield from ((load, turn + 1, name) for name in order)


def label(name: str, entry: Entry) -> str:
    if not entry.memory_limit:
        return name
    return f"{name} with {entry.data.size_bytes() / 1e6:,.0f} MB of data and {entry.memory_limit >> 20} MiB of memory"


def run(options: argparse.Namespace, entries: Mapping[str, Entry], told: dict[str, Any]) -> None:
    with ExitStack() as stack:
        running = {}
        for name, entry in entries.items():
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="borough-peers-"))
            # PostgreSQL may run as another user.
            os.chmod(directory, 0o711)
            running[name] = stack.enter_context(Servers(directory, entry.memory_limit))
            start = time.monotonic()
            entry.peer.start(running[name], entry.data)
            loaded = f"loaded in {time.monotonic() - start:.0f} s, then {megabytes(directory):,} MB with all logs"
            if busy := running[name].rest(options.rest):
                loaded += f", and busy for {'at least ' * (busy >= options.rest)}{busy:.0f} s more"
            entry.prepare(running[name])
            told["peers"][label(name, entry)] = described = f"{entry.peer.version()}; {loaded}"
            print(f"{label(name, entry)}: {described}", file=sys.stderr)
        for load, turn, name in turns(options, entries):
            try:
                found = entries[name].measure(running[name], load)
            except (Failed, OSError) as failure:
                told["failures"].append(f"round {turn}, {name}, {load}: {failure}")
                continue
            told["samples"].append({"round": turn, "peer": name, "load": load, **found})
            if found.get("failed"):
                told["failures"].append(f"round {turn}, {name}, {load}: {found['failed']} requests failed")
            print(f"{load}, {name}: {found['perSecond']:.0f}/s, {found['cpuUs']:.0f} µs", file=sys.stderr)
        for name, entry in entries.items():
            # A cluster may have split its shards under the load.
            if not told["peers"][label(name, entry)].startswith(f"{(version := entry.peer.version())};"):
                told["peers"][label(name, entry)] += f"; at the end: {version}"


def require_disk(groups: Sequence[Mapping[str, Entry]]) -> None:
    directory = tempfile.gettempdir()
    free = shutil.disk_usage(directory).free
    for group in groups:
        if (needed := sum(entry.peer.disk_bytes(entry.data) for entry in group.values())) > free:
            sys.exit(
                f"{', '.join(group)}: about {needed / 1e9:.1f} GB of disk are needed, but {directory} has "
                f"{free / 1e9:.1f} GB free. Point TMPDIR at a larger disk, or use less data or fewer peers."
            )


def collect(
    options: argparse.Namespace,
    entries: Mapping[str, Entry],
    setup: Mapping[str, object],
    columns: Sequence[table.Column] = table.COLUMNS,
    alone: Sequence[tuple[str, Entry]] = (),
) -> table.Told:
    """Measures, and prints the table of all figures. `setup` has at least `connections` and `keys`.

    `entries` take turns. Then those in `alone` follow, one at a time.
    """
    INTERRUPTS.install()
    wanted = [(name, entry) for name, entry in [*entries.items(), *alone] if set(entry.loads) & set(options.loads)]
    skipped = {name: missing for name, entry in wanted if (missing := entry.peer.missing())}
    installed = [(name, entry) for name, entry in wanted if name not in skipped]
    groups = [{name: entry for name, entry in installed if (name, entry) not in alone}]
    groups += [{name: entry} for name, entry in installed if (name, entry) in alone]
    require_disk(groups)
    told: dict[str, Any] = {
        "machine": facts.machine(),
        "options": {"rounds": options.rounds, "seconds": options.seconds, "value_bytes": DOCUMENT_BYTES, **setup},
        "peers": {},
        "samples": [],
        "failures": [f"{name} was left out, for lack of {', '.join(missing)}" for name, missing in skipped.items()],
    }
    try:
        for group in groups:
            try:
                run(options, group, told)
            except (Failed, OSError) as failure:
                told["failures"].append(str(failure))
    except KeyboardInterrupt:
        told["failures"].append("interrupted; the table has what was measured until then")
    told["rows"] = table.summary(told["samples"], list(dict(installed)), options.loads, columns)
    print(table.markdown(told, columns))
    if options.json:
        Path(options.json).write_text(json.dumps(told, indent=1), encoding="utf-8")
    return told


def compare(
    options: argparse.Namespace,
    entries: Mapping[str, Entry],
    setup: Mapping[str, object],
    columns: Sequence[table.Column] = table.COLUMNS,
) -> int:
    """Like `collect`, but returns the exit code."""
    return 1 if collect(options, entries, setup, columns)["failures"] else 0
