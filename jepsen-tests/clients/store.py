"""Sets up and inspects the cluster over plain HTTP, without any of the clients or the proxy."""

import asyncio
import json
import subprocess
import time
import uuid
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cluster import call, environment

RETRY_SECONDS = 90
BATCH_ITEMS_MAX = 100


@dataclass
class Store:
    borough: Path
    router: str

    async def apply(self, schema: Any) -> None:
        command: list[str | Path] = [self.borough, "apply", "-"]
        env = environment(BOROUGH_ROUTER=self.router)
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            done = await asyncio.to_thread(
                subprocess.run, command, input=json.dumps(schema), text=True, capture_output=True, env=env, check=False
            )
            if done.returncode == 0:
                return
            # A busy machine can leave the catalog without a leader for longer than the command waits.
            if time.monotonic() > deadline:
                raise RuntimeError(f"cannot apply {schema}: {done.stderr}")
            await asyncio.sleep(1)

    async def request(self, method: str, path: str, body: Any = None) -> Any:
        """Repeats the request under one key until it succeeds, and with it each item of a batch."""
        headers = {"Idempotency-Key": str(uuid.uuid4())} if path.endswith(":batchWrite") else {}
        deadline = time.monotonic() + RETRY_SECONDS
        while True:
            try:
                response = await asyncio.to_thread(call, self.router + path, method, body, headers)
            except OSError as error:
                last = str(error)
            else:
                last = response.text
                if 400 <= response.status < 500:
                    break
                items = response.json().get("items", [])
                if response.status < 300 and all(item.get("status", 200) < 500 for item in items):
                    return response.json()
            if time.monotonic() > deadline:
                break
            await asyncio.sleep(0.1)
        raise RuntimeError(f"{method} {path}: {last}")

    async def batches(self, path: str, member: str, values: list[Any]) -> list[Any]:
        parts = [values[start : start + BATCH_ITEMS_MAX] for start in range(0, len(values), BATCH_ITEMS_MAX)]
        return [item for part in parts for item in (await self.request("POST", path, {member: part}))["items"]]

    async def put(self, collection: str, documents: list[dict[str, Any]]) -> None:
        """Stores each document under its own `id` and `sort`."""
        writes = [
            {"put": {name: document[name] for name in ("id", "sort") if name in document} | {"document": document}}
            for document in documents
        ]
        for item in await self.batches(f"/v1/{collection}:batchWrite", "writes", writes):
            if item["status"] >= 300:
                raise RuntimeError(f"cannot store a document: {item}")

    async def get(self, collection: str, ids: list[str]) -> list[Any]:
        return [item.get("document") for item in await self.batches(f"/v1/{collection}:batchGet", "ids", ids)]

    async def changes(self, path: str) -> list[Any]:
        """All events of a collection, or of `partitions/ID`."""
        events: list[Any] = []
        start = "from=oldest"
        while (page := await self.request("GET", f"/v1/{path}:watch?pageSize=1000&{start}"))["items"]:
            events += page["items"]
            start = f"pageToken={page['nextPageToken']}"
        return events
