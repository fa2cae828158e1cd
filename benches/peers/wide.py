#!/usr/bin/env python3
"""What every feature costs through REST, each client and the command line, beside PostgreSQL and MongoDB.

Each system is one server without TLS, which syncs every write. The systems take turns, and each figure is the median
of the rounds. It is the CPU time of the client, and of the server until that is idle again. REST counts only servers.
A case that writes gets a new collection for every run. All results, and the collections' totals afterwards, must agree.

PostgreSQL's clients are pg beside TypeScript, psql beside the command line, and otherwise psycopg. MongoDB is measured
if `mongod` is on the PATH, always with PyMongo. A case that none of the chosen interfaces offers uses the first that does.

Exits with 1 if a call failed or results differed, and otherwise with 3 if --growth or --latency found a limit exceeded.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

sys.dont_write_bytecode = True

from features.borough import Borough, CommandLine, Library, Rest
from features.cases import READS, Case, aggregate, cases
from features.data import Json
from features.mongodb import Mongodb
from features.postgresql import Postgresql
from features.system import Client, System
from processes import INTERRUPTS, Failed, Servers
from program import ROOT
from rounds import number

GROWTH, GROWTH_MAX, SLOWDOWN_MAX = 10, 12, 3
# A command costs a process, so the command line makes fewer calls of a case that has many.
COMMANDS_MAX = 20
# A job is repeated until the probes have run beside it for this long, or it has run this often.
PROBE_SECONDS, PROBE_RUNS_MAX = 2, 60
# A p99 of more seconds without any job means that the machine is overloaded, which would hide the job's effect.
ALONE_P99_MAX = 0.05
# The operations that each interface lacks.
LACKS = dict.fromkeys(System.INTERFACES, Library.lacks) | {"rest": Rest.lacks, "cli": CommandLine.lacks}


@dataclass(frozen=True)
class Cost:
    """CPU seconds."""

    server: float
    client: float

    def total(self, interface: str) -> float:
        return self.server + self.client * (interface != "rest")


@dataclass
class Trial:
    """The runs of one case, whose results must all be equal."""

    case: Case
    calls: list[Json]
    first: tuple[str, list[Any]] | None = None
    operations: set[str] = field(init=False)

    def __post_init__(self) -> None:
        tests = [test for call in (self.calls[0], self.case.check or {}) for test in call.get("where", [])]
        self.operations = {self.calls[0]["op"], *(operator for _, operator, _ in tests)}

    def run(
        self, system: System, client: Client, beside: Callable[[], AbstractContextManager[object]] = ExitStack
    ) -> Cost:
        case, is_read = self.case, self.calls[0]["op"] in READS
        table = system.table(case.collection, is_shared=is_read)
        system.settle()
        client.prepare(table, [self.calls[lane :: case.lanes] for lane in range(case.lanes)])
        with beside():
            server, before = system.servers.cpu_seconds(), client.cpu_seconds()
            client.run()
            spent = client.cpu_seconds() - before
        cost = Cost(system.settle() - server, spent)
        results = client.results()
        found = list(map(comparable, self.calls, results)) if is_read else []
        if checks := [aggregate(scan=True)] * (not is_read) + ([case.check] if case.check else []):
            checker = system.clients["rest"]
            checker.prepare(table, [checks])
            checker.run()
            found += checker.results()
        self.first = self.first or (system.name, found)
        for ours, theirs in zip(found, self.first[1], strict=True):
            if ours != theirs:
                raise Failed(f"got {str(ours)[:500]}, but {self.first[0]} got {str(theirs)[:500]}")
        return cost


def comparable(call: Json, rows: list[Any]) -> Any:
    """Each system ranks words in its own way, so only the number of ranked results must agree."""
    if call.get("order_by") == "MATCH":
        return len(rows)
    if "order_by" in call or len(rows) < 2:
        return rows
    return sorted(rows, key=lambda row: row["seq"] if "seq" in row else sorted(row["group"].items()))


class Bench:
    def __init__(self, options: argparse.Namespace, stack: ExitStack) -> None:
        self.options = options
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="borough-wide-")))
        # PostgreSQL may run as another user.
        self.folder.chmod(0o711)
        self.stack, self.failures, self.is_over = stack, 0, False

    def servers(self) -> Servers:
        return self.stack.enter_context(Servers(str(self.folder)))

    def borough(self, name: str, binary: Path) -> Borough:
        driver = self.options.rust_driver or self.options.borough.with_name("borough-driver")
        return Borough(name, self.servers(), self.folder, binary, driver, self.options.default_caches)

    def cases(self, factor: int = 1) -> list[Case]:
        wanted = [case for case in cases(self.options.scale * factor) if re.search(self.options.cases, case.name)]
        return [case for case in wanted if case.is_bulk or not (self.options.bulk or self.options.latency)]

    def trials(self, case: Case) -> dict[str, Trial]:
        """By interface. Those that make the same calls share a trial."""
        # A small scale is a quick check, so it also makes fewer calls.
        trial = Trial(case, case.calls(min(1, 10 * self.options.scale)))
        short = Trial(case, trial.calls[:COMMANDS_MAX]) if len(trial.calls) > COMMANDS_MAX else trial
        able = [interface for interface in LACKS if not trial.operations & LACKS[interface]]
        chosen = [interface for interface in self.options.interfaces if interface in able] or able[:1]
        return {interface: short if interface == "cli" else trial for interface in chosen}

    @contextlib.contextmanager
    def reporting(self, *where: str) -> Iterator[None]:
        """Reports a failure, and goes on."""
        try:
            yield
        except Exception as failure:  # noqa: BLE001 - each client has errors of its own
            self.failures += 1
            print(f"FAILED: {', '.join(where)}: {failure!r}", file=sys.stderr)

    def medians(self, runs: Sequence[tuple[Trial, System, Client]]) -> dict[Client, Cost]:
        """Every second round goes backwards. A client that fails is left out."""
        costs: dict[Client, list[Cost]] = defaultdict(list)
        for turn in range(self.options.rounds):
            for trial, system, client in runs[:: -1 if turn % 2 else 1]:
                if len(costs[client]) == turn:
                    interface = next(name for name, one in system.clients.items() if one is client)
                    with self.reporting(trial.case.name, system.name, interface):
                        costs[client].append(trial.run(system, client))
        return {
            client: Cost(statistics.median(one.server for one in all_), statistics.median(one.client for one in all_))
            for client, all_ in costs.items()
            if len(all_) == self.options.rounds
        }

    def compare(self) -> None:
        options, ours = self.options, self.borough("Borough", self.options.borough)
        peers: list[System] = [Postgresql(self.servers(), self.folder)] if "postgresql" in options.peers else []
        if "mongodb" in options.peers:
            peers.append(Mongodb(self.servers(), self.folder))
        if options.other:
            peers.append(self.borough("other", options.other))
        ratios: dict[str, dict[str, dict[str, float]]] = {peer.name: defaultdict(dict) for peer in peers}
        print("CPU milliseconds of a run, as server + client", file=sys.stderr)
        for case in self.cases():
            trials = self.trials(case)
            runs = {
                client: (trial, system, client)
                for system in [*peers, ours]
                for interface, trial in trials.items()
                if (client := system.clients.get(interface)) and not trial.operations & client.lacks
            }
            costs = self.medians(list(runs.values()))
            for interface in trials:
                found = {
                    one.name: costs[client] for one in [ours, *peers] if (client := one.clients.get(interface)) in costs
                }
                figures = [
                    f"{name} {cost.server * 1e3:.1f}" + f" + {cost.client * 1e3:.1f}" * (interface != "rest")
                    for name, cost in found.items()
                ]
                print(f"{case.name:26} {interface:10} {', '.join(figures)}", file=sys.stderr)
                if own := found.pop(ours.name, None):
                    for name, cost in found.items():
                        ratios[name][case.name][interface] = own.total(interface) / cost.total(interface)
        for name, rows in ratios.items():
            columns = [interface for interface in LACKS if any(interface in row for row in rows.values())]
            table = [
                (max(row.values()), [case, *(f"{row[one]:.2f}" if one in row else "" for one in columns)])
                for case, row in rows.items()
            ]
            show(f"Borough's CPU ÷ that of {name}", columns, table)

    def growth(self) -> None:
        small, large = (self.borough(name, self.options.borough) for name in ("small", "large"))
        table = []
        for few, many in zip(self.cases(), self.cases(GROWTH), strict=True):
            interface, first = next(iter(self.trials(few).items()))
            second = self.trials(many)[interface]
            if (few.collection, first.calls) == (many.collection, second.calls):
                continue
            runs = [(first, small, small.clients[interface]), (second, large, large.clients[interface])]
            large.peak_bytes()
            if len(costs := self.medians(runs)) == len(runs):
                before, after = (costs[client].total(interface) for _, _, client in runs)
                peak = large.peak_bytes()
                verdict = self.verdict(after / before > GROWTH_MAX or peak > large.memory_bytes)
                cells = [f"{before * 1e3:.0f}", f"{after * 1e3:.0f}", f"{after / before:.1f}", str(peak >> 20), verdict]
                table.append((after / before, [f"{few.name}, {interface}", *cells]))
                print(*table[-1][1], file=sys.stderr)
        mebibytes = large.memory_bytes >> 20
        title = f"At {GROWTH} times the size, CPU may grow {GROWTH_MAX} times, and memory reach {mebibytes} MiB"
        show(title, ["CPU, ms", "Larger", "Growth", "Server's peak, MiB", ""], table)

    def latency(self) -> None:
        ours, table = self.borough("Borough", self.options.borough), []
        for case in self.cases():
            interface, trial = next(iter(self.trials(case).items()))
            alone, beside = Probes(ours.address), Probes(ours.address)
            with self.reporting(case.name, interface):
                for turn in range(max(self.options.rounds, PROBE_RUNS_MAX)):
                    if turn >= self.options.rounds and beside.seconds >= PROBE_SECONDS:
                        break
                    trial.run(ours, ours.clients[interface], beside.running)
                    if turn < self.options.rounds:
                        with alone.running():
                            time.sleep(PROBE_SECONDS / self.options.rounds)
                pairs = [(alone.p99(method), beside.p99(method)) for method in Probes.METHODS]
                worst = max(after / before for before, after in pairs)
                cells = [f"{before * 1e3:.1f} → {after * 1e3:.1f}" for before, after in pairs]
                is_overloaded = max(before for before, _ in pairs) > ALONE_P99_MAX
                verdict = self.verdict(is_overloaded, "too slow even alone") or self.verdict(worst > SLOWDOWN_MAX)
                cells += [str(len(beside.latencies["GET"])), f"{worst:.1f}", verdict]
                table.append((worst, [f"{case.name}, {interface}", *cells]))
                print(*table[-1][1], file=sys.stderr)
        title = f"The p99 of single requests, alone and beside each job, may grow {SLOWDOWN_MAX} times"
        show(title, ["GET, ms", "PUT, ms", "Requests of each", "Growth", ""], table)

    def verdict(self, is_over: bool, text: str = "over the limit") -> str:
        self.is_over |= is_over
        return text * is_over


class Probes:
    """The latencies of single requests, from processes of their own. They go to the shard that the job uses."""

    METHODS = ("GET", "PUT")

    def __init__(self, address: str) -> None:
        self.address, self.seconds = address, 0.0
        self.latencies: dict[str, list[float]] = defaultdict(list)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with ExitStack() as stack:
            probes = {}
            for method in self.METHODS:
                command = [
                    sys.executable,
                    "-B",
                    str(ROOT / "benches/peers/features/probe.py"),
                    self.address,
                    method,
                    f"/v1/users/{method}",
                ]
                probes[method] = stack.enter_context(
                    subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
                )
            for probe in probes.values():
                assert probe.stdout
                probe.stdout.readline()
            start = time.monotonic()
            yield
            self.seconds += time.monotonic() - start
            for method, probe in probes.items():
                if not (printed := probe.communicate()[0]):
                    raise Failed(f"a single {method} failed")
                self.latencies[method] += json.loads(printed)

    def p99(self, method: str) -> float:
        return statistics.quantiles(self.latencies[method], n=100, method="inclusive")[-1]


def show(title: str, columns: list[str], rows: list[tuple[float, list[str]]]) -> None:
    """Prints a Markdown table, with the row of the greatest number first."""
    print(f"\n{title}:\n\n| Case | {' | '.join(columns)} |\n|---|{'--:|' * len(columns)}")
    for _, (name, *cells) in sorted(rows, reverse=True):
        print(f"| {name:36} | {' | '.join(f'{cell:>6}' for cell in cells)} |")


def main() -> int:
    def path(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--borough", type=path, default=ROOT / "target/release/borough", help="default: target/release/borough"
    )
    parser.add_argument("--other", type=path, metavar="BINARY", help="also compare with this build of Borough")
    parser.add_argument("--rust-driver", type=path, help="default: borough-driver, beside the binary")
    parser.add_argument("--cases", default="", metavar="REGEX", help="only the cases whose names contain this")
    parser.add_argument("--bulk", action="store_true", help="only bulk changes, builds, scans and other long jobs")
    parser.add_argument("--interfaces", nargs="+", choices=System.INTERFACES, default=System.INTERFACES)
    installed = ["postgresql", *["mongodb"] * bool(shutil.which("mongod"))]
    parser.add_argument("--peers", nargs="*", choices=["postgresql", "mongodb"], default=installed)
    parser.add_argument(
        "--scale",
        type=number(float, 0.005, 100),
        default=1,
        help="multiplies the collections' sizes; most have 20,000 or 100,000 documents",
    )
    parser.add_argument("--rounds", type=number(int, 1, 100), default=3, help="default: %(default)s")
    parser.add_argument(
        "--default-caches", action="store_true", help="let Borough size its caches for this machine, not for 2 GiB"
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--growth",
        action="store_true",
        help=f"instead, compare Borough with itself at {GROWTH} times the scale, through the first interface",
    )
    mode.add_argument(
        "--latency", action="store_true", help="instead, compare single requests beside each bulk job with those alone"
    )
    options = parser.parse_args()
    INTERRUPTS.install()
    start = time.monotonic()
    with ExitStack() as stack:
        bench = Bench(options, stack)
        if not bench.cases():
            parser.error(f"no case is chosen; they are {', '.join(case.name for case in cases(1))}")
        (bench.growth if options.growth else bench.latency if options.latency else bench.compare)()
    print(f"\n{bench.failures} failures, in {time.monotonic() - start:.0f} s and {sum(os.times()[:4]):.0f} s of CPU")
    return 1 if bench.failures else 3 if bench.is_over else 0


if __name__ == "__main__":
    sys.exit(main())
