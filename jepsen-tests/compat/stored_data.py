"""Opens what a release stored, and compares the responses with the ones that the release gave."""

# From release 0.3 on, the data was written with the servers' clocks in the year 2100, so that its idempotency
# keys and events do not expire. Write a new release's data in the same way.
#
# Release 0.6 split a shard after most of its writes. On fjall that split was local, so those documents and their index
# rows are in no log of the new shards.
#
# Release 0.7 stored definitions with defaults that have changed since: an index that folds only A to Z, a subscription
# that drops events, and a reference that an orphan keeps unenforced. Its backup chain has outlived two restores, and
# lacks the copy that one of them made. The chain continues only once that copy is deleted.

import json
import re
import subprocess
import tarfile
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cluster import OPENER, START_SECONDS, call, dev, environment
from programs import run

CONVERSIONS = ("sled-to-fjall", "fjall-to-sled")
LARGE_TEXT_LENGTH = 300_000
PULL_SECONDS = 30
# The data format that older data reaches by itself. Only `cluster upgrade` raises it further.
MIGRATED_FORMAT = 7
CHECK = f"cluster check --wait-seconds {START_SECONDS}"


def faults(borough: Path, release: Path, name: str) -> Iterator[str]:
    """Checks NAME.tar.xz in the folder `release` against NAME.json. The name is an engine, or one of `CONVERSIONS`."""
    expected = json.loads((release / f"{name}.json").read_text())
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        with tarfile.open(release / f"{name}.tar.xz") as archive:
            archive.extractall(directory)
        if release.name == "0.1":
            yield from documents(borough, directory, name, expected)
            return
        yield from cluster(borough, directory, name, expected)
        if name not in CONVERSIONS:
            yield from backup(borough, directory, name, expected)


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
        yield from upgrade(borough, directory, BOROUGH_ROUTER=url)


def cluster(borough: Path, directory: Path, name: str, expected: Any) -> Iterator[str]:
    """`expected` has requests with their responses, and what no fixed request shows. The cluster was killed."""
    # A converted node keeps the setting that it began with, and must ignore it.
    engine = name.partition("-to-")[0]
    with dev(borough, directory / name, engine, expected.get("options", ())) as url:
        yield from replay(url, expected["calls"])
        for line in expected.get("commands", ()):
            yield from (f"{line}: {fault}" for fault in run([borough, *line.split()], directory, BOROUGH_ROUTER=url))
        if "queued" in expected:
            # Release 0.2 has one subscription, which its backups lack.
            jobs = pull(url, "mailer", expected["queued"])
            if len(jobs) != expected["queued"]:
                yield f"{len(jobs)} queued jobs instead of {expected['queued']}"
        yield from backlogs(url, expected)
        if "rights" in expected:
            rights = {token["name"]: token["rights"] for token in call(f"{url}/admin/v1/tokens").json()["items"]}
            if rights != expected["rights"]:
                yield f"the tokens have the rights {rights} instead of {expected['rights']}"
        if "revoked" in expected:
            node = json.loads((directory / name / "dev.json").read_text())["nodes"][0]["addr"]
            listed = subprocess.check_output([borough, "cert", "revoked", "--node", node], env=environment(), text=True)
            if expected["revoked"] not in listed:
                yield f"the revoked certificate is missing from {listed!r}"
        if "nextCut" in expected:
            # Only a backup job checks a chain's MACs, and it starts a new chain if they are wrong.
            job = ["backup", "run", "--to", "backup", "--router", url, *expected["backup"]]
            yield from run([borough, *job], directory)
            if not (directory / expected["nextCut"]).exists():
                yield "the backup did not continue its chain"
        yield from upgrade(borough, directory, BOROUGH_ROUTER=url)


def upgrade(borough: Path, directory: Path, **variables: str) -> Iterator[str]:
    """The cluster must have reached `MIGRATED_FORMAT`, and its replicas must agree before and after it leaves that."""
    for line, prints in ((CHECK, ""), ("cluster upgrade", f"from {MIGRATED_FORMAT} to "), (CHECK, "")):
        yield from (f"{line}: {fault}" for fault in run([borough, *line.split()], directory, prints, **variables))


def backup(borough: Path, directory: Path, engine: str, expected: Any) -> Iterator[str]:
    with dev(borough, directory / "restored", engine, expected.get("restoreInto", ())) as url:
        command = ["restore", "--json", "--from", "backup", "--router", url, *expected.get("restore", ())]
        failed = run([borough, *command], directory)
        lacks = expected.get("backupLacks")
        # The restore must fail for that collection, and for nothing else.
        if lacks and not (failed and re.search(rf'"notRestored":\[{{[^{{}}]*"name":"{lacks}"[^{{}}]*}}]', failed[0])):
            yield f"the restore did not report just {lacks} as missing: {failed}"
        elif failed and not lacks:
            yield f"the restore failed: {failed[0]}"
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


def replay(url: str, requests: list[Any], opener: urllib.request.OpenerDirector = OPENER) -> Iterator[str]:
    """Compares only the recorded fields and headers, because a new version may add others."""
    for request in requests:
        want = request["want"]
        # The data was written in the year 2100, and a purge's time is not believed while it lies in the future.
        want["body"].pop("erasedThrough", None)
        if "dataFormat" in want["body"]:
            want["body"]["dataFormat"] = MIGRATED_FORMAT
        response = call(url + request["path"], request["method"], request["send"], request["headers"], opener)
        found = {"status": response.status, "body": {key: response.json().get(key) for key in want["body"]}}
        if "headers" in want:
            found["headers"] = {name: response.headers.get(name) for name in want["headers"]}
        # A refusal may be reworded, but must keep the spelling that it advised.
        if "advice" in want:
            detail = response.json().get("detail", "")
            found["advice"] = want["advice"] if want["advice"] in detail else detail
        if found != want:
            yield f"{request['method']} {request['path']}: {found!s:.200} instead of {want!s:.200}"
