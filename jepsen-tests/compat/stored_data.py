"""Opens what a release stored, and compares the responses with the ones that the release gave."""

import json
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cluster import call, dev, environment

LARGE_TEXT_LENGTH = 300_000
PULL_SECONDS = 30


def faults(borough: Path, release: Path, engine: str) -> Iterator[str]:
    """Checks ENGINE.tar.xz in the folder `release` against ENGINE.json."""
    expected = json.loads((release / f"{engine}.json").read_text())
    check = documents if release.name == "0.1" else cluster_and_backup
    with tempfile.TemporaryDirectory() as temporary:
        with tarfile.open(release / f"{engine}.tar.xz") as archive:
            archive.extractall(temporary)
        yield from check(borough, Path(temporary), engine, expected)


def documents(borough: Path, directory: Path, engine: str, expected: Any) -> Iterator[str]:
    """`expected` has the ETag, expiry time and body for each path."""
    with dev(borough, directory / engine, engine) as url:
        for path, recorded in expected.items():
            response = call(url + path)
            body = response.json()
            if len(body.get("text", "")) == LARGE_TEXT_LENGTH:
                body["text"] = f"{LARGE_TEXT_LENGTH} x"
            found = [response.headers.get("etag"), response.headers.get("borough-expires"), body]
            if (response.status, found) != (200, recorded):
                yield f"{path}: {response.status} {found!s:.200} instead of {recorded!s:.200}"
        for path in ("/v1/users/deleted", "/v1/sessions/short"):
            if call(url + path).status != 404:
                yield f"{path} exists again"
        posts = sum(len(call(f"{url}/v1/posts/{user}?pageSize=100").json()["items"]) for user in range(1, 11))
        if posts != 100:
            yield f"{posts} posts instead of 100"
        for collection in ("posts", "sessions", "users"):
            if call(f"{url}/admin/v1/collections/{collection}").status != 200:
                yield f"collection {collection} is missing"


def cluster_and_backup(borough: Path, directory: Path, engine: str, expected: Any) -> Iterator[str]:
    """`expected` has requests with their responses, and the queued jobs. The cluster was killed."""
    with dev(borough, directory / engine, engine) as url:
        yield from replay(url, expected["calls"])
        if "queued" in expected:
            # Release 0.2 has one subscription, which its backups lack.
            jobs = pull(url, "mailer", expected["queued"])
            if len(jobs) != expected["queued"]:
                yield f"{len(jobs)} queued jobs instead of {expected['queued']}"
        yield from backlogs(url, expected)
    with dev(borough, directory / "restored", engine) as url:
        restore = subprocess.run(
            [borough, "restore", "--from", directory / "backup", "--router", url],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env=environment(),
            check=False,
        )
        if restore.returncode != 0:
            yield f"the restore failed: {restore.stderr}"
            return
        requests = [request for request in expected["calls"] if not request["clusterOnly"]]
        for fault in [*replay(url, requests), *backlogs(url, expected)]:
            yield f"after the restore: {fault}"


def pull(url: str, subscription: str, count: int) -> dict[str, Any]:
    """The events by subject, once there are `count` of them or the time is up."""
    events: dict[str, Any] = {}
    request = {"subscription": subscription, "max": 100, "lease": "1h", "wait": "2s"}
    deadline = time.monotonic() + PULL_SECONDS
    while len(events) < count and time.monotonic() < deadline:
        items = call(f"{url}/v1/-:pull", "POST", request).json().get("items", [])
        events |= {item["event"]["subject"]: item["event"] for item in items}
    return events


def backlogs(url: str, expected: Any) -> Iterator[str]:
    """Each subscription must deliver exactly its due events, and keep the others waiting."""
    for name, want in expected.get("backlogs", {}).items():
        pulled = pull(url, name, len(want["due"]))
        due = {subject: [event["id"], event["data"]["document"]] for subject, event in pulled.items()}
        if due != want["due"]:
            yield f"{name} delivered {due} instead of {want['due']}"
        deadline = time.monotonic() + PULL_SECONDS
        while True:
            backlog = call(f"{url}/admin/v1/subscriptions/{name}").json().get("backlog", {})
            if backlog.get("unavailableShards") == 0 or time.monotonic() > deadline:
                break
            time.sleep(0.2)
        if (backlog.get("events"), backlog.get("waiting", 0)) != (len(want["due"]), want["waiting"]):
            yield f"{name} has {backlog} instead of {len(want['due'])} events and {want['waiting']} waiting"


def replay(url: str, requests: list[Any]) -> Iterator[str]:
    """Compares only the recorded fields and headers, because a new version may add others."""
    for request in requests:
        want = request["want"]
        response = call(url + request["path"], request["method"], request["send"], request["headers"])
        found = {"status": response.status, "body": {key: response.json().get(key) for key in want["body"]}}
        if "headers" in want:
            found["headers"] = {name: response.headers.get(name) for name in want["headers"]}
        if found != want:
            yield f"{request['method']} {request['path']}: {found!s:.200} instead of {want!s:.200}"
