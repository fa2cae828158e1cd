"""Floods every route with its largest and costliest requests, while it checks memory, leaders and another user."""

import argparse
import asyncio
import contextlib
import enum
import re
import sys
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from cluster import call
from connection import RETRYABLE, Connection, Reply, Request
from elements import Elements
from features import COLLECTIONS, Features
from machines import MIB, WAIT_SECONDS, Cluster, Failure, Machine, repeating, serve, wait_for
from no_token import without_token
from table import OWN_COLLECTIONS, Route, Table

MEMORY_BYTES_MAX = 512 * MIB
BUDGET, RESERVED = "borough_memory_budget_bytes", "borough_memory_reserved_bytes"
# A write counts here until it is applied, also after its caller has gone.
UNAPPLIED = "borough_proposed_bytes"
# Light callers may exceed the budget by an eighth, and one oversized request by its size.
BUDGET_FACTOR, OVERSIZED_BYTES = 1.125, 256 * MIB
TIMEOUT_MS_MAX = 60_000
# From before a request is parsed to after it is logged.
SHORT_TIMEOUTS_MS = [100, 1, 30, 10, 300]
METHODS = {"get", "put", "post", "delete", "patch", "head", "options"}


class Manner(enum.Enum):
    READ = "read"
    UNREAD = "never read"
    TIMED_OUT = "timed out"
    DISCONNECTED = "disconnected"


@dataclass(frozen=True)
class Form:
    machines: int
    connections: int
    # How long a burst's connections wait for their responses.
    seconds: float
    # See `Table`.
    share: float
    # How soon after a burst its work and memory must be gone.
    drain_seconds: float


FULL = Form(machines=3, connections=400, seconds=2, share=1, drain_seconds=5)
SHORT = Form(machines=1, connections=16, seconds=0.2, share=1 / 32, drain_seconds=WAIT_SECONDS)


@dataclass
class Findings:
    """What was seen during one route's bursts."""

    outcomes: Counter[str] = field(default_factory=Counter)
    reserved_bytes: float = 0
    light_seconds: float = 0
    drain_seconds: float = 0
    failures: Counter[str] = field(default_factory=Counter)

    def fail(self, text: str) -> None:
        self.failures[text] += 1


@dataclass
class Burst:
    """One route's requests on all connections at once."""

    cluster: Cluster
    form: Form
    route: Route
    findings: Findings

    async def run(self, requests: Sequence[Request], manners: Sequence[Manner]) -> None:
        machines, callers = self.cluster.machines, []
        # Every request gets every manner, and each such pair goes to all machines.
        pairs = [(request, manner) for request in requests for manner in manners]
        for number in range(max(self.form.connections, len(pairs))):
            turn, pair = divmod(number, len(pairs))
            request, manner = pairs[pair]
            connection = Connection(machines[turn % len(machines)], self.cluster.tls, manner is Manner.UNREAD)
            callers.append((connection, request, manner, turn))
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                await asyncio.gather(*(connection.open() for connection, *_ in callers))
            await asyncio.gather(*(self.send(*caller) for caller in callers))
        finally:
            # Only now, so that the server has all unread responses at the same time.
            for connection, *_ in callers:
                connection.close()

    async def send(self, connection: Connection, request: Request, manner: Manner, turn: int) -> None:
        seconds = self.form.seconds
        # The responses that come at their deadline are read too.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1.25 * seconds):
                if manner is Manner.READ:
                    await self.repeat(connection, request, manner, int(1000 * seconds))
                elif manner is Manner.TIMED_OUT:
                    await self.repeat(connection, request, manner, SHORT_TIMEOUTS_MS[turn % len(SHORT_TIMEOUTS_MS)])
                elif manner is Manner.UNREAD:
                    await connection.send(request, TIMEOUT_MS_MAX)
                    await connection.wait_for_response()
                else:
                    # Some leave in the middle of the body, and the others at different points of the work.
                    await connection.send(request, TIMEOUT_MS_MAX, len(request.body) // 2 if turn % 4 == 3 else None)
                    await asyncio.sleep(0.01 * (turn % 5))
                    connection.close()

    async def repeat(self, connection: Connection, request: Request, manner: Manner, timeout_ms: int) -> None:
        """Ignores `Retry-After`, as a careless client does."""
        end = time.monotonic() + (self.form.seconds / 2 if self.route.is_heavy else 0)
        while True:
            try:
                reply = await connection.exchange(request, timeout_ms)
            except OSError as error:
                self.findings.fail(f"{manner.value}: no complete response: {error}")
                return
            self.findings.outcomes.update(reply.problems or ["ok"])
            if not is_expected(reply, RETRYABLE | self.route.also | self.route.limits | {self.route.refusal}):
                self.findings.fail(f"{manner.value}: got {reply.status} {' '.join(sorted(reply.problems))}")
            if time.monotonic() >= end:
                return


def is_expected(reply: Reply, problems: frozenset[str | None]) -> bool:
    return reply.problems <= problems and (reply.status < 400 or bool(reply.problems))


class Test:
    def __init__(self, cluster: Cluster, form: Form):
        self.cluster, self.form = cluster, form
        self.light_headers = {"Authorization": f"Bearer {cluster.user_token('light')}"}
        self.light_turn = 0
        self.findings = Findings()

    def run(self, name: str, route: Route) -> Findings:
        self.findings = Findings()
        route.set_up()
        self.light_headers["Borough-Timeout-Ms"] = str(route.light_timeout_ms)
        for machine in self.cluster.machines:
            machine.peak_bytes = 0
        terms = self.terms()
        requests = route.requests()
        for request in requests:
            check_target(name, request)
            self.check_alone(request, route)
        self.check_without_token(without_token(served_route(name), requests))
        is_separate = route.is_heavy and self.form.machines > 1
        for manners in [[manner] for manner in Manner] if is_separate else [list(Manner)]:
            requests = route.requests()
            with repeating(self.act_as_light_user, 0.05), repeating(self.check_reserved, 0.25):
                asyncio.run(Burst(self.cluster, self.form, route, self.findings).run(requests, manners))
                self.wait_until_drained()
        self.cluster.check_running()
        if (now := self.terms()) != terms:
            self.findings.fail(f"a leader changed: the terms were {terms}, and are {now}")
        for machine in self.cluster.machines:
            if machine.peak_bytes >= MEMORY_BYTES_MAX:
                self.findings.fail(f"{machine.host} used {machine.peak_bytes // MIB} MiB")
        return self.findings

    def check_without_token(self, route: Route) -> None:
        for request in route.requests():
            self.check_alone(request, route)
        if self.form.machines > 1:
            with repeating(self.act_as_light_user, 0.05):
                asyncio.run(Burst(self.cluster, self.form, route, self.findings).run(route.requests(), list(Manner)))

    async def send_alone(self, request: Request) -> Reply:
        with contextlib.closing(Connection(self.cluster.machines[-1], self.cluster.tls)) as connection:
            async with asyncio.timeout(WAIT_SECONDS):
                return await connection.exchange(request, TIMEOUT_MS_MAX)

    def check_alone(self, request: Request, route: Route) -> None:
        reply = asyncio.run(self.send_alone(request))
        if "overloaded" in reply.problems:
            # The last burst's requests may have waited in the kernel while the cluster looked idle.
            self.findings.outcomes["overloaded alone"] += 1
            self.wait_until_drained()
            reply = asyncio.run(self.send_alone(request))
        limited = reply.problems & route.limits
        problems = {route.refusal} if route.refusal else limited
        is_right = reply.problems == problems and is_expected(reply, frozenset(problems))
        if not is_right or (reply.size < request.reply_bytes and not limited):
            self.findings.fail(f"alone, {request.target} with {request.body[:100]!r} got {reply}")

    def act_as_light_user(self) -> None:
        """Writes through one machine and reads through the next, without retries. Each request has a new connection."""
        self.light_turn += 1
        machines, document = self.cluster.machines, {"id": "light", "turn": self.light_turn}
        for offset, (method, body) in enumerate([("PUT", document), ("GET", None)]):
            url, start = f"{machines[(self.light_turn + offset) % len(machines)].url}/v1/light/light", time.monotonic()
            response = call(url, method, body, self.light_headers, self.cluster.opener)
            self.findings.light_seconds = max(self.findings.light_seconds, time.monotonic() - start)
            if response.status >= 300 or response.json() != document:
                self.findings.fail(f"the light user's {method} got {response.status}: {response.text}")
                return

    def check_reserved(self) -> None:
        for machine in self.cluster.machines:
            metrics = machine.metrics()
            self.findings.reserved_bytes = max(self.findings.reserved_bytes, metrics[RESERVED])
            if metrics[RESERVED] > metrics[BUDGET] * BUDGET_FACTOR + OVERSIZED_BYTES:
                self.findings.fail(f"{machine.host} reserved far more than its budget of {metrics[BUDGET] // MIB} MiB")

    def wait_until_drained(self) -> None:
        """The light user goes on meanwhile, so each machine need be idle only for a moment."""
        machines, start = self.cluster.machines, time.monotonic()

        def is_idle(machine: Machine) -> bool:
            metrics = machine.metrics()
            return metrics[UNAPPLIED] == metrics[RESERVED] == 0

        def has_applied(machine: Machine, last: dict[int | None, int]) -> bool:
            return all(replica["appliedIndex"] >= last[replica["shard"]] for replica in machine.replicas())

        for machine in machines:
            wait_for(f"{machine.host} to have no unapplied writes and no reserved memory", partial(is_idle, machine))
        # Only leaders count their unapplied writes.
        last = self.highest("appliedIndex")
        for machine in machines:
            wait_for(f"{machine.host} to apply the log", partial(has_applied, machine, last))
        seconds = time.monotonic() - start
        self.findings.drain_seconds = max(self.findings.drain_seconds, seconds)
        if seconds > self.form.drain_seconds:
            self.findings.fail(f"work or memory was left for {seconds:.1f} s after the load")

    def highest(self, member: str) -> dict[int | None, int]:
        """For each shard, and for the meta group under `None`, the highest value among its replicas."""
        values: dict[int | None, int] = {}
        for replica in (replica for machine in self.cluster.machines for replica in machine.replicas()):
            values[replica["shard"]] = max(values.get(replica["shard"], 0), replica[member])
        return values

    def terms(self) -> dict[int | None, int]:
        return self.highest("appliedTerm")


def served_route(name: str) -> str:
    return name.partition(" (")[0]


def check_coverage(cluster: Cluster, routes: dict[str, Route]) -> None:
    paths = cluster.admin("GET", "/openapi.json")["paths"]
    served = {f"{method.upper()} {path}" for path, item in paths.items() for method in METHODS & item.keys()}
    listed = set(map(served_route, routes))
    if missing := sorted(served - listed):
        raise Failure(f"add the largest and costliest requests of these routes to table.py: {missing}")
    if unknown := sorted(listed - served):
        raise Failure(f"/openapi.json lacks these routes of table.py: {unknown}")


def check_target(name: str, request: Request) -> None:
    pattern = re.sub(r"\{\w+\}", "[^/:]+", served_route(name))
    if not re.fullmatch(pattern, f"{request.method} {request.target.partition('?')[0]}"):
        raise Failure(f"{request.method} {request.target} is not a request of {name}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=Path, help="the binary")
    parser.add_argument("--short", action="store_true", help="for a debug build: one machine, and a lighter load")
    parser.add_argument("--only", default="", metavar="PATTERN", help="a regular expression, such as 'GET /v1|:query'")
    parser.add_argument("--connections", type=int, help=f"{FULL.connections}, or {SHORT.connections} with --short")
    parser.add_argument("--seconds", type=float, help=f"of each burst: {FULL.seconds}, or {SHORT.seconds} with --short")
    options = parser.parse_args()
    form = SHORT if options.short else FULL
    form = replace(form, connections=options.connections or form.connections, seconds=options.seconds or form.seconds)

    with serve(options.borough, form.machines, [*OWN_COLLECTIONS, *COLLECTIONS], MEMORY_BYTES_MAX) as cluster:
        table, test = Table(cluster, form.share), Test(cluster, form)
        features = Features(table)
        # The table's last routes leave work running in the background.
        routes = features.routes() | table.routes()
        routes = Elements(table).routes(routes) | routes
        check_coverage(cluster, routes)
        chosen = {name: route for name, route in routes.items() if re.search(options.only, name)}
        if not chosen:
            raise Failure(f"no route matches {options.only}")
        table.create_data()
        features.create_data()
        print(f"{'':58} {'memory':>8} {'reserved':>8} {'light':>7} {'drain':>7} {'time':>7}  responses")
        failed, peak_bytes, light_seconds = [], 0, 0.0
        for name, route in chosen.items():
            start = time.monotonic()
            print(f"{name:58}", end=" ", flush=True)
            found = test.run(name, route)
            used = max(machine.peak_bytes for machine in cluster.machines)
            sizes = (f"{size / MIB:4.0f} MiB" for size in (used, found.reserved_bytes))
            times = (f"{it:5.1f} s" for it in (found.light_seconds, found.drain_seconds, time.monotonic() - start))
            print(*sizes, *times, "", ", ".join(f"{count} {kind}" for kind, count in found.outcomes.most_common()))
            for text, count in found.failures.items():
                print(f"  FAILED ({count} times): {text}" if count > 1 else f"  FAILED: {text}")
            if found.failures:
                failed.append(name)
            peak_bytes, light_seconds = max(peak_bytes, used), max(light_seconds, found.light_seconds)
        print(f"{len(chosen)} routes: at most {peak_bytes // MIB} MiB, and {light_seconds:.1f} s for the light user")
        if failed:
            raise Failure(f"these routes failed: {failed}")


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
