"""Sends statements with psycopg and asyncio. It is the counterpart of `drivers/pg.ts`."""

import asyncio
import json
import sys
from dataclasses import dataclass, field
from typing import Any

import psycopg
from psycopg.types.json import Jsonb

from program import Json


@dataclass
class Lane:
    cursor: psycopg.AsyncRawCursor[Any]
    calls: list[Json] = field(default_factory=list)
    results: list[Any] = field(default_factory=list)


lanes: dict[str, Lane] = {}


async def run(cursor: psycopg.AsyncRawCursor[Any], call: Json) -> list[Any]:
    rows: list[Any] = []
    for text, parameters in call["statements"]:
        await cursor.execute(text, [Jsonb(one) if isinstance(one, dict) else one for one in parameters])
        if cursor.rownumber is not None:
            rows += await cursor.fetchall()
    return rows


async def answer(op: str, id: str, calls: list[Json]) -> Any:
    if id not in lanes:
        connection = await psycopg.AsyncConnection.connect(sys.argv[1], autocommit=True, prepare_threshold=0)
        lanes[id] = Lane(psycopg.AsyncRawCursor(connection))
    lane = lanes[id]
    if op == "hold":
        earlier, lane.calls, lane.results = lane.results, calls, []
        return earlier
    lane.results = [await run(lane.cursor, call) for call in lane.calls]
    return None


async def reply(request: Json) -> None:
    try:
        result = {"ok": await answer(**request["call"])}
    except Exception as error:  # noqa: BLE001 - the benchmark reports it
        result = {"error": str(error)}
    print(json.dumps({"number": request["number"], "result": result}, default=str), flush=True)


async def main() -> None:
    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            tasks.create_task(reply(json.loads(line)))


if __name__ == "__main__":
    asyncio.run(main())
