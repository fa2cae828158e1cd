"""Talks to a driver: a program that makes calls with one of the clients."""

import asyncio
import contextlib
import itertools
import json
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

from cluster import environment

LINE_BYTES_MAX = 1 << 24
CALL_SECONDS = 90
NOT_COMBINING = ("own-fetch", "python", "python-httpx")


class Failure(Exception):
    """A client did not do what it must."""


class Driver:
    def __init__(self, name: str, requests: asyncio.StreamWriter) -> None:
        self.name = name
        self.combines = name not in NOT_COMBINING
        self.requests = requests
        self.numbers = itertools.count()
        self.waiting: dict[int, asyncio.Future[Any]] = {}

    async def call(self, client: dict[str, Any], call: dict[str, Any], seconds: float = CALL_SECONDS) -> Any:
        """Returns `{"ok": ...}` or `{"error": ...}`."""
        if self.requests.is_closing():
            raise Failure("the driver has exited")
        number = next(self.numbers)
        result = self.waiting[number] = asyncio.get_running_loop().create_future()
        self.requests.write(json.dumps({"number": number, "client": client, "call": call}).encode() + b"\n")
        try:
            return await asyncio.wait_for(result, seconds)
        except TimeoutError:
            raise Failure(f"{call['op']} did not return within {seconds} s") from None
        finally:
            del self.waiting[number]

    async def read(self, replies: asyncio.StreamReader) -> None:
        async for line in replies:
            reply = json.loads(line)
            if (result := self.waiting.get(reply["number"])) and not result.done():
                result.set_result(reply["result"])
        self.requests.close()
        for result in self.waiting.values():
            if not result.done():
                result.set_exception(Failure("the driver has exited"))


@contextlib.asynccontextmanager
async def start(name: str, command: Sequence[str | Path]) -> AsyncIterator[Driver]:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *command, stdin=pipe, stdout=pipe, limit=LINE_BYTES_MAX, env=environment()
    )
    assert process.stdin and process.stdout
    driver = Driver(name, process.stdin)
    reading = asyncio.create_task(driver.read(process.stdout))
    try:
        yield driver
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        await reading
