"""What the tests of references and of word search share: writes, pages, and the rule that a run must prove enough."""

import argparse
import subprocess
import threading
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Literal, NamedTuple, TypeAlias

from check import PAGES_MAX, RESULT_CHARACTERS, Borough
from cluster import environment
from exact import dumps

Json: TypeAlias = dict[str, Any]
Action: TypeAlias = Literal["put", "patch", "delete"]


class Fault(Exception):
    """Borough did something wrong, or the run proved too little."""


class Key(NamedTuple):
    collection: str
    id: str
    # Empty in an unsorted collection.
    sort: str = ""

    @property
    def path(self) -> str:
        return "/v1/" + "/".join(filter(None, self))

    @property
    def members(self) -> Json:
        return {"id": self.id} | ({"sort": self.sort} if self.sort else {})

    @property
    def named(self) -> Json:
        return {"collection": self.collection} | self.members


@dataclass(frozen=True)
class Write:
    action: Action
    key: Key
    body: Json | None = None
    # Only in a transaction.
    if_exists: bool = False
    # Even if it is a put.
    needs_document: bool = False


class Request(NamedTuple):
    method: str
    path: str
    body: Json | None = None


def plain(write: Write) -> Request:
    return Request(write.action.upper(), write.key.path, write.body)


def batch(writes: Sequence[Write]) -> Request:
    """They must all be in one collection."""

    def item(write: Write) -> Json:
        body = {"put": {"document": write.body}, "patch": {"merge": write.body}, "delete": {}}[write.action]
        return {write.action: write.key.members | body}

    return Request("POST", f"/v1/{writes[0].key.collection}:batchWrite", {"writes": list(map(item, writes))})


def transaction(writes: Sequence[Write]) -> Request:
    def op(write: Write) -> Json:
        action: Json = {write.action: True if write.body is None else write.body}
        return write.key.named | action | ({"ifExists": True} if write.if_exists else {})

    return Request("POST", "/v1:transact", {"ops": list(map(op, writes))})


def new_key() -> str:
    return f"borough-random-{uuid.uuid4()}"


def kind_of(problem: Json) -> str:
    return str(problem["type"]).rpartition(":")[2]


def expect(found: object, right: object, what: object) -> None:
    if found != right:
        raise Fault(f"{what}\n  found: {str(found)[:RESULT_CHARACTERS]}\n  right: {str(right)[:RESULT_CHARACTERS]}")


def pages(borough: Borough, path: str, body: Json) -> Iterator[Json]:
    token: Json = {}
    for _ in range(PAGES_MAX):
        response = borough.send("POST", path, body | token)
        if response.status != 200:
            raise Fault(f"POST {path} {body | token} got {response.text}")
        yield (page := response.json())
        if not page.get("nextPageToken"):
            return
        token = {"pageToken": page["nextPageToken"]}
    raise Fault(f"POST {path} {body} has more than {PAGES_MAX} pages")


def items(borough: Borough, path: str, body: Json) -> list[Json]:
    return [item for page in pages(borough, path, body) for item in page["items"]]


class WriteMany:
    """A write by filter. It finds the matches at once, and changes them as its steps are sent."""

    def __init__(self, borough: Borough, scope: str, body: Json) -> None:
        self.borough, self.body = borough, body
        self.path = f"{scope}:{'updateMany' if 'update' in body else 'deleteMany'}"
        self.steps: list[str] = []
        # The steps that were sent, each with its count.
        self.sent: list[tuple[str, int]] = []
        self.problem: Json | None = None
        expect(self.send({}) or 0, 0, f"the count of the first request of {self}")

    def __str__(self) -> str:
        return f"POST {self.path} {dumps(self.body)}"

    def send(self, step: Json) -> int | None:
        response = self.borough.send("POST", self.path, self.body | step, key=new_key())
        if response.status != 200:
            self.problem, self.steps = response.json(), []
            return None
        self.steps[:0] = response.json()["steps"]
        return int(response.json()["count"])

    def step(self) -> None:
        expect(len(self.sent) < PAGES_MAX, True, f"{self} ends")
        step = self.steps.pop(0)
        if (count := self.send({"step": step})) is not None:
            self.sent.append((step, count))

    def repeat(self) -> None:
        """Sends the earlier steps again, under other keys. Their counts can differ, because a step ends when time is short."""
        for step, _ in self.sent:
            response = self.borough.send("POST", self.path, self.body | {"step": step}, key=new_key())
            expect(response.status, 200, f"a repeated step of {self} got {response.text[:300]}")

    def finish(self) -> int:
        while self.steps:
            self.step()
        return sum(count for _, count in self.sent)


def check_replicas(binary: Path, borough: Borough, *options: str) -> None:
    command = [str(binary), "cluster", "check", f"--router={borough.url}", "--wait-seconds=60", *options]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, check=False)
    expect(done.returncode, 0, f"{' '.join(command)}: {done.stdout}{done.stderr}")


class Coverage:
    """Counts what happened in a run, on any thread."""

    def __init__(self, required: Iterable[str]) -> None:
        self.required, self.lock = list(required), threading.Lock()
        self.seen: Counter[str] = Counter()

    def add(self, *names: str) -> None:
        with self.lock:
            self.seen.update(names)

    def gaps(self) -> list[str]:
        return [name for name in self.required if not self.seen[name]]

    def finish(self) -> None:
        print(*(f"{name}: {times}" for name, times in sorted(self.seen.items())), sep=", ")
        expect(self.gaps(), [], "the run proves too little, because these never happened")


def parser_of(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("borough", type=lambda text: Path(text).resolve(), help="the binary under test")
    parser.add_argument("--seed", type=int, default=Random().randrange(10**6), help="default: a random one")
    parser.add_argument("--engine", choices=["sled", "fjall"], default="sled")
    return parser
