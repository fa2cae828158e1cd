"""Reads the scenarios and runs one of them with one driver. README.md describes their format."""

import asyncio
import functools
import itertools
import json
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from driver import CALL_SECONDS, Driver, Failure
from load import Write, audit
from proxy import Exchange, Fault, Message, Proxy
from store import Store

SCHEMA = {
    "collections": {
        "docs": {"changes": {"images": "none"}, "indexes": {"byTag": {"fields": [{"field": "tag"}]}}},
        "counters": {
            "indexes": {"byTag": {"fields": [{"field": "tag"}, {"field": "n", "type": "number"}]}},
            "rules": {"positive": "n >= 0"},
        },
        "items": {"sortKey": True, "changes": {"images": "none"}},
    }
}
DEADLINE_MS = 40_000
REPEAT_PAUSE_SECONDS = 0.1
# A case with short times may fail because the machine is busy. It then runs again with longer ones.
TIME_SCALES = (1, 3, 9)

tags = (f"c{number}-" for number in itertools.count())


class Contradiction(Failure):
    """The cluster contradicts a reported outcome, which no busy machine excuses."""


@dataclass
class Case:
    """A scenario with one value for each of its variables."""

    name: str
    scenario: dict[str, Any]
    variables: dict[str, Any]


def cases(folder: Path) -> Iterator[Case]:
    for file in sorted(folder.glob("*.yaml")):
        for scenario in yaml.safe_load(file.read_text()):
            each = scenario.pop("each", {})
            for values in itertools.product(*each.values()):
                labels = [value["name"] if isinstance(value, dict) else json.dumps(value) for value in values]
                name = f"{file.stem}: {scenario['name']}" + (f" [{', '.join(labels)}]" if labels else "")
                yield Case(name, scenario, dict(zip(each, values, strict=True)))


def mapped(value: Any, change: Callable[[str], Any]) -> Any:
    """`value` with every string in it changed."""
    if isinstance(value, dict):
        return {change(name): mapped(member, change) for name, member in value.items()}
    if isinstance(value, list):
        return [mapped(element, change) for element in value]
    return change(value) if isinstance(value, str) else value


def numbered(template: Any, number: int) -> Any:
    return mapped(template, lambda text: number if text == "#" else text.replace("#", f"{number:04}"))


def difference(expected: Any, actual: Any) -> str | None:
    """Says where `actual` departs from the pattern `expected`. It may have more members."""
    if isinstance(expected, dict) and "one_of" in expected:
        found = [difference(option, actual) for option in expected["one_of"]]
        return ", and ".join(map(str, found)) if all(found) else None
    if isinstance(expected, dict) and "any_order" in expected and isinstance(actual, list):
        return difference(expected["any_order"], sorted(actual, key=lambda element: element["id"]))
    if isinstance(expected, dict) and isinstance(actual, dict) and expected.keys() <= actual.keys():
        inner = ((name, difference(member, actual[name])) for name, member in expected.items())
        return next((f"{name}: {found}" for name, found in inner if found), None)
    if isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        pairs = enumerate(map(difference, expected, actual))
        return next((f"[{position}]: {found}" for position, found in pairs if found), None)
    if type(expected) is type(actual) and expected == actual:
        return None
    return f"expected {json.dumps(expected)[:300]}, got {json.dumps(actual)[:600]}"


def require(what: str, expected: Any, actual: Any) -> None:
    if found := difference(expected, actual):
        raise Failure(f"{what}: {found}")


@dataclass
class Rule:
    fault: Fault
    on: str
    always: bool
    used: bool = False


@dataclass
class Run:
    store: Store
    driver: Driver
    variables: dict[str, Any]
    time_scale: int
    defect: str | None
    tag: str = field(default_factory=lambda: next(tags))
    rules: list[Rule] = field(default_factory=list)
    client: dict[str, Any] = field(default_factory=dict)

    def expand(self, value: Any) -> Any:
        """Fills in variables, repetitions and the tag, and scales the times."""
        if isinstance(value, str) and (variable := re.fullmatch(r"<([\w.]+)>", value)):
            found: Any = self.variables
            for name in variable[1].split("."):
                found = found[name]
            return self.expand(found)
        if isinstance(value, list):
            return [self.expand(element) for part in value for element in self.repeated(part)]
        if isinstance(value, dict):
            members = self.expand(value["with"]) if "with" in value else {}
            for name, member in value.items():
                if name != "with":
                    members[self.expand(name)] = member * self.time_scale if name.endswith("_ms") else self.expand(member)
            return members
        return value.replace("$", self.tag) if isinstance(value, str) else value

    @staticmethod
    def repeated(part: Any) -> list[Any]:
        if isinstance(part, dict) and "for" in part:
            return [numbered(part["repeat"], number) for number in range(*part["for"])]
        return [part]

    def choose(self, request: Message) -> Fault:
        for rule in self.rules:
            if (rule.always or not rule.used) and re.search(rule.on, request.start):
                rule.used = True
                return rule.fault
        return Fault()

    def rule(self, entry: Any, on: str) -> Rule:
        entry = {"do": entry} if isinstance(entry, str) else dict(entry)
        first, then = (functools.partial(self.inspect_all, entry.pop(name, [])) for name in ("first", "then"))
        on, always = entry.pop("to", on), entry.pop("always", False)
        optional = entry.pop("optional", False)
        return Rule(Fault(**entry, first=first, then=then), on, always, used=always and optional)

    async def run(self, scenario: dict[str, Any]) -> None:
        if "schema" in scenario:
            await self.store.apply(self.expand(scenario["schema"]))
        proxy = Proxy(self.choose, self.defect)
        states = self.expand(scenario.get("routers", ["up"]))
        async with proxy.listen([None if state == "down" else self.store.router for state in states]) as urls:
            listed = [url for url, state in zip(urls, states, strict=True) if state != "unlisted"]
            self.client = {"name": self.tag, "routers": listed, "deadline_ms": DEADLINE_MS} | scenario.get("client", {})
            self.variables = self.variables | {"router": {str(number): url for number, url in enumerate(urls)}}
            for number, template in enumerate(scenario["steps"], 1):
                step = self.expand(template)
                proxy.frozen = set(step.pop("frozen", proxy.frozen))
                try:
                    await (self.call(proxy, **step) if "call" in step else self.inspect(step))
                except Failure as failure:
                    requests = "".join(f"\n    {sent.fault}: {sent.request.start[:100]}" for sent in proxy.log[:8])
                    raise type(failure)(f"step {number}: {failure}{requests}") from None

    async def call(
        self,
        proxy: Proxy,
        call: dict[str, Any],
        expect: Any = None,
        client: dict[str, Any] | None = None,
        faults: tuple[Any, ...] = (),
        faults_to: str = "",
        requests: dict[str, Any] | None = None,
        within_ms: int = CALL_SECONDS * 1000,
        audited: bool = False,
        keep: str | None = None,
        times: int = 1,
        for_ms: int = 0,
        probed: list[str] | None = None,
    ) -> None:
        self.rules = [self.rule(entry, faults_to) for entry in faults]
        proxy.log.clear()
        proxy.probes.clear()
        end = time.monotonic() + for_ms / 1000
        while time.monotonic() < end:
            require(call["op"], expect, await self.driver.call(self.client | (client or {}), call, within_ms / 1000))
            await asyncio.sleep(REPEAT_PAUSE_SECONDS)
        for _ in range(times):
            result = await self.driver.call(self.client | (client or {}), call, within_ms / 1000)
        await proxy.settle()
        if self.defect == "last-outcome":
            result = mapped(result, lambda text: "not-applied" if text == "unknown" else text)
        if keep:
            self.variables = self.variables | {keep: result}
        if expect is not None:
            require(call["op"], expect, result)
        if audited and (wrong := await audit(self.store, call["collection"], Write.all_of(call, result))):
            raise Contradiction("; ".join(wrong[:3]))
        if unused := [rule.fault.do for rule in self.rules if not rule.used]:
            raise Failure(f"no request met the faults {unused}; the result was {json.dumps(result)[:600]}")
        check_requests(proxy.log, **(requests or {}))
        check_requests(proxy.probes, routers=probed, headers={"authorization": ""})

    async def inspect_all(self, steps: list[dict[str, Any]]) -> None:
        for step in steps:
            await self.inspect(step)

    async def inspect(self, step: dict[str, Any]) -> None:
        for name, argument in step.items():
            match name:
                case "store":
                    for collection, documents in argument.items():
                        await self.store.put(collection, documents)
                case "store_text":
                    for path, text in argument.items():
                        await self.store.request("PUT", f"/v1/{path}", text.encode())
                case "stored":
                    for collection, documents in argument.items():
                        require(collection, list(documents.values()), await self.store.get(collection, list(documents)))
                case "responses":
                    for path, expected in argument.items():
                        require(path, expected, await self.store.request("GET", path))
                case "changes":
                    for key, count in argument.items():
                        require(f"changes of {key}", count, len(await self.store.changes(f"partitions/{key}")))
                case "meanwhile":
                    await self.driver.call(self.client, argument)
                case "wait_ms":
                    await asyncio.sleep(argument / 1000)
                case _:
                    raise ValueError(f"unknown step {name}")


def check_requests(
    log: list[Exchange],
    count: int | None = None,
    at_most: int | None = None,
    pause_seconds: float = 0,
    headers: dict[str, str] | None = None,
    last_status: int | None = None,
    routers: list[str] | None = None,
    to: str = "",
) -> None:
    log = [sent for sent in log if re.search(to, sent.request.start + sent.request.body.decode(errors="replace"))]
    if last_status is not None:
        require("the router's last status", [last_status], [sent.status for sent in log[-1:]])
    if routers is not None:
        require("the routers", sorted(routers), sorted({sent.url for sent in log}))
    if count not in (None, len(log)) or len(log) > (at_most or len(log)):
        raise Failure(f"{len(log)} requests were sent")
    for earlier, later in itertools.pairwise(log):
        if later.time - earlier.time < pause_seconds:
            raise Failure(f"a request followed after {later.time - earlier.time:.3f} s")
    for sent, (name, pattern) in itertools.product(log, (headers or {}).items()):
        if not re.fullmatch(pattern, value := sent.request.headers.get(name, "")):
            raise Failure(f"the header {name} is {value!r}, which does not match {pattern}")


async def failure_of(case: Case, store: Store, driver: Driver, defect: str | None = None) -> str | None:
    is_timed = '_ms"' in json.dumps([case.scenario, case.variables])
    message = None
    for scale in TIME_SCALES if is_timed and not defect else (1,):
        if message:
            print(f"{driver.name}: {case.name}: trying {scale} times the time, after {message.splitlines()[0][:200]}")
        try:
            await Run(store, driver, case.variables, scale, defect).run(case.scenario)
        except Contradiction as failure:
            return str(failure)
        except Failure as failure:
            message = str(failure)
        else:
            return None
    return message
