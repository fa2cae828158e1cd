"""What the comparisons share: all peers run at once and take turns under each load, so that the machine's drift
affects them alike."""

import argparse
import json
import os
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
from generator import number
from processes import INTERRUPTS, Failed, Servers
from stores import loop
from stores.store import DOCUMENT_BYTES, Data, Peer, Store

Sample = dict[str, float]


@dataclass(frozen=True)
class Entry:
    """A peer, the data that it starts with, and the loads that it gets."""

    peer: Peer
    data: Data
    loads: Sequence[str]
    measure: Callable[[Servers, str], Sample]


def parser(description: str | None, loads: Sequence[str], seconds: float) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    binary = Path(__file__).resolve().parents[2] / "target/release/borough"
    parser.add_argument("--borough", default=str(binary), help="its binary (default: target/release/borough)")
    parser.add_argument("--loads", nargs="+", choices=loads, default=list(loads))
    parser.add_argument("--rounds", type=number(int, 1, 100), default=5)
    parser.add_argument("--seconds", type=number(float, 0.1, 3600), default=seconds, help="of each measurement")
    parser.add_argument("--warm-up", type=number(float, 0.1, 3600), default=2.0, help="seconds before each")
    parser.add_argument("--json", metavar="FILE", help="write all samples, for picture.py")
    return parser


def sample(latencies: list[float], seconds: float, server_cpu: float, client_cpu: float) -> Sample:
    """All arguments are in seconds."""
    latencies, count = sorted(latencies), len(latencies)
    return {
        "requests": count,
        "perSecond": count / seconds,
        "p50Ms": latencies[count // 2] * 1e3,
        "p99Ms": latencies[count * 99 // 100] * 1e3,
        "cpuUs": server_cpu * 1e6 / count,
        "generatorCpuUs": client_cpu * 1e6 / count,
        "load1": os.getloadavg()[0],
    }


def warmed_up(
    stack: ExitStack, options: argparse.Namespace, store: Store, connections: int, request: loop.Request, data: Data
) -> Callable[[Servers], Sample]:
    """Connects to `store` until `stack` closes, and warms it up. Returns the function that measures."""
    sessions = []
    for _ in range(connections):
        sessions.append(store.connect())
        stack.enter_context(sessions[-1].socket)
    loop.run(sessions, request, data, options.warm_up)

    def measure(servers: Servers) -> Sample:
        cpu, own, start = servers.cpu_seconds(), time.process_time(), time.perf_counter()
        latencies = loop.run(sessions, request, data, options.seconds)
        elapsed, own = time.perf_counter() - start, time.process_time() - own
        return sample(latencies, elapsed, servers.cpu_seconds() - cpu, own)

    return measure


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
    """Yields load, round and peer. Each round begins with another peer."""
    for load in options.loads:
        names = [name for name, entry in entries.items() if load in entry.loads]
        for turn in range(options.rounds if names else 0):
            first = turn % len(names)
            yield from ((load, turn + 1, name) for name in names[first:] + names[:first])


def run(options: argparse.Namespace, entries: Mapping[str, Entry], told: dict[str, Any]) -> None:
    with ExitStack() as stack:
        running, loaded = {}, {}
        for name, entry in entries.items():
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="borough-peers-"))
            # PostgreSQL may run as another user.
            os.chmod(directory, 0o711)
            running[name] = stack.enter_context(Servers(directory))
            start = time.monotonic()
            entry.peer.start(running[name], entry.data)
            loaded[name] = f"loaded in {time.monotonic() - start:.0f} s, then {megabytes(directory):,} MB with all logs"
            told["peers"][name] = f"{entry.peer.version()}; {loaded[name]}"
            print(f"{name}: {told['peers'][name]}", file=sys.stderr)
        for load, turn, name in turns(options, entries):
            try:
                found = entries[name].measure(running[name], load)
            except (Failed, OSError) as failure:
                told["failures"].append(f"round {turn}, {name}, {load}: {failure}")
                continue
            told["samples"].append({"round": turn, "peer": name, "load": load, **found})
            print(f"{load}, {name}: {found['perSecond']:.0f}/s, {found['cpuUs']:.0f} µs", file=sys.stderr)
        for name, entry in entries.items():
            # A cluster may have split its shards under the load.
            if not told["peers"][name].startswith(f"{(version := entry.peer.version())};"):
                told["peers"][name] += f"; at the end: {version}"


def compare(
    options: argparse.Namespace,
    entries: Mapping[str, Entry],
    setup: Mapping[str, object],
    columns: Sequence[table.Column] = table.COLUMNS,
) -> int:
    """Measures, prints the table and returns the exit code. `setup` has at least `connections` and `keys`."""
    INTERRUPTS.install()
    entries = {name: entry for name, entry in entries.items() if set(entry.loads) & set(options.loads)}
    skipped = {name: missing for name, entry in entries.items() if (missing := entry.peer.missing())}
    lengths = {"rounds": options.rounds, "seconds": options.seconds}
    told: dict[str, Any] = {
        "machine": facts.machine(),
        "options": {**lengths, "value_bytes": DOCUMENT_BYTES, "batch": 0, **setup},
        "peers": {},
        "samples": [],
        "skipped": skipped,
        "failures": [],
    }
    installed = {name: entry for name, entry in entries.items() if name not in skipped}
    try:
        run(options, installed, told)
    except (Failed, OSError) as failure:
        told["failures"].append(str(failure))
    except KeyboardInterrupt:
        told["failures"].append("interrupted; the table has what was measured until then")
    told["rows"] = table.summary(told["samples"], list(installed), options.loads, columns)
    print(table.markdown(told, columns))
    if options.json:
        Path(options.json).write_text(json.dumps(told, indent=1), encoding="utf-8")
    return 1 if told["failures"] or skipped else 0
