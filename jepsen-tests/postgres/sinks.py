"""Starts PostgreSQL sinks and writes to their collections."""

import json
from collections.abc import Iterable
from typing import Any

from servers import Borough, Process, wait_until


def subscribe(borough: Borough, name: str, **options: object) -> None:
    """Creates a collection and a subscription of the same name."""
    borough.api("PUT", f"/admin/v1/collections/{name}", options)
    borough.api("PUT", f"/admin/v1/subscriptions/{name}", {"collection": name, "retryDelay": "0s"})


def sink(url: str, name: str, mode: str, more: str = "", table: str = "") -> str:
    settings = {"subscription": name, "url": url, "table": table or name, "mode": mode}
    return "\n".join(["[[postgres]]", *(f"{key} = {json.dumps(value)}" for key, value in settings.items()), more, ""])


def start(borough: Borough, *sinks: str, lease: str = "2s", **env: str) -> Process:
    file = borough.directory / f"sinks-{len(borough.processes)}.toml"
    file.write_text(f"lease = '{lease}'\n" + "".join(sinks))
    return borough.start("sink", "run", "--config", file, **env)


def write(borough: Borough, name: str, documents: Iterable[tuple[object, Any]]) -> None:
    """Puts each document under its id, or deletes the id if the document is `None`."""
    writes = [
        {"delete": {"id": str(key)}} if document is None else {"put": {"id": str(key), "document": document}}
        for key, document in documents
    ]

    def send() -> bool:
        items = borough.api("POST", f"/v1/{name}:batchWrite", {"writes": writes[:100]})["items"]
        assert all(item["status"] in (200, 201, 204, 404, 503, 504) for item in items), items
        return all(item["status"] < 500 for item in items)

    while writes:
        wait_until(send)
        del writes[:100]


def backlog(borough: Borough, name: str) -> int:
    return int(borough.api("GET", f"/admin/v1/subscriptions/{name}")["backlog"]["events"])


def drain(borough: Borough, name: str, left: int = 0) -> None:
    wait_until(lambda: backlog(borough, name) == left, lambda: borough.processes[-1].output()[-3000:])
