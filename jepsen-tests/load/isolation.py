"""Sends one end user's requests to two clusters that differ only in data that she may not read, and compares the responses.

They must be equal, apart from versions and times, and name no collection that she cannot access. SECURITY.md lists what
she can learn nonetheless.
"""

import argparse
import json
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from cluster import call
from machines import Cluster, Failure, serve, wait_for

USER = "ann"
OWN_COLLECTIONS = ["users", "notes", "cards", "folders"]
# The names of all other collections, and of their references, start with this.
HIDDEN = "hidden"
METHODS = {"get", "put", "post", "delete", "patch", "head"}
# These have versions, positions, times or random ids.
VARYING_HEADERS = {"date", "etag", "content-length", "x-request-id", "borough-session"}
VARYING_MEMBERS = {"etag"}
VARYING_IN_EVENTS = {"id", "source", "sequence", "time", "nextPageToken"}

SORTED = {"sortKey": True}
COLLECTIONS = {
    "users": {},
    "notes": SORTED | {"changes": {"images": "both"}, "maxPartitionBytes": 1 << 20},
    "cards": SORTED,
    "folders": SORTED,
    "hidden-cases": SORTED | {"changes": {"images": "both"}},
    "hidden-files": SORTED,
}
NUMBER, WORDS = {"field": "n", "type": "number"}, {"field": "text", "type": "words"}
DEFINITIONS = {
    "notes/indexes/own": {"fields": [NUMBER], "scope": "partition"},
    "notes/indexes/all": {"fields": [NUMBER]},
    "notes/indexes/global": {"fields": [{"field": "kind"}, NUMBER], "scope": "global"},
    "notes/indexes/ownWords": {"fields": [WORDS], "scope": "partition"},
    "notes/indexes/allWords": {"fields": [WORDS]},
    "users/indexes/email": {"fields": [{"field": "email"}], "unique": True},
    "notes/references/cc": {"field": "cc", "to": "users"},
    "notes/references/file": {"field": "file", "to": "hidden-files"},
    "cards/references/file": {"field": "file", "to": "hidden-files", "onDelete": "restrict"},
    "hidden-cases/references/hiddenCard": {"field": "card", "to": "cards", "onDelete": "restrict"},
    "hidden-files/references/hiddenFolder": {"field": "folder", "to": "folders", "onDelete": "cascade"},
}
SHARED_DATA = {
    f"users/{USER}": {"email": "ann@example.com", "age": 30},
    f"notes/{USER}/1": {"n": 1, "kind": "a", "text": "red car", "tags": ["x"], "cc": [USER, "bob", "nobody"]},
    f"notes/{USER}/2": {"n": 2, "kind": "a", "text": "red bus", "at": "2026-01-01T00:00:00Z", "cc": "bob"},
    f"notes/{USER}/3": {"kind": "b"},
    f"cards/{USER}/held": {},
    f"folders/{USER}/1": {},
    f"hidden-cases/{USER}/1": {"card": "held"},
}
# Each of these would cause a warning or a refusal, or prevent one, in a query that could see it.
FOREIGN_DATA = {
    **{f"users/{name}": {"email": f"{name}@example.com", "age": "30"} for name in ["12025550143", "4477", "9", "bob"]},
    "users/2026-01": {"agee": 1, "email": None, "home": {"city": "Rome"}},
    "notes/bob/1": {"n": 1, "kind": "a", "text": "red car", "kinds": "a", "tags": "x", "at": 5, "missing": True},
    "notes/bob/2": {"id": USER, "sort": 7, "items": [{"qty": 1}], "tags": ["x" * 17_000], "price": "9.50"},
    "notes/bob/3": {"text": " ".join(f"red{n}" for n in range(6000)), "cc": [1] * 10_001, "price": 1e-300},
    "notes/anna/1": {"n": 0, "id": "other", "at": "2026-01-01 00:00:00", "flag": True},
    "notes/an/1": {"n": 3, "kind": "b"},
    "cards/bob/held": {},
    "folders/bob/1": {},
    "hidden-files/bob/1": {"folder": "1"},
    f"hidden-files/{USER}/other": {},
    f"hidden-cases/{USER}/2": {},
}
FILTERS = [
    *['id > "4~"', 'id >= "2026-01-01"', 'id < "2026"', 'id = "bob"', 'id IN ("bob", "ann")', "id = 9"],
    *["n > 0", "n IN (0, 1)", 'n = "1"', 'kind = "a"', 'kinds = "a"', 'tags = "x"', 'tags:"x"', "missing != true"],
    *['flag = "true"', 'at > "2026-01-01"', 'email = "bob@example.com"', 'age = "30"', "agee = 1", 'home = "Rome"'],
    *['WORDS(text) MATCH "red"', 'WORDS(text) MATCH "red1"', "items.qty = 1", 'sort = "1" OR n = 3'],
]


@dataclass
class Request:
    method: str
    target: str
    body: Any = None
    # Without it, any status below 500 will do.
    status: int | None = None
    headers: dict[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.method} {self.target} {json.dumps(self.body)} {self.headers}"


def post(target: str, body: Any, status: int | None = None, **headers: str) -> Request:
    return Request("POST", target, body, status, {name.replace("_", "-"): value for name, value in headers.items()})


def get(path: str, status: int | None = None, **parameters: str) -> Request:
    return Request("GET", f"{path}?{urlencode(parameters, quote_via=quote)}".rstrip("?"), status=status)


def queries() -> Iterator[Request]:
    for collection in "users", "notes":
        own = f"/v1/{collection}/{USER}"
        for text in FILTERS:
            body = {"filter": text, "explain": True, "totalSize": True}
            yield post(f"{own}:query", body | {"orderBy": "id"})
            yield post(f"{own}:query", body | {"strict": True})
            yield post(f"{own}:query", {"filter": text, "fields": [], "strict": True}, prefer="deletion")
            yield post(f"{own}:aggregate", {"filter": text, "select": {"n": {"count": True}}})
        for order in "n", "n desc", "sort", "id desc", "age", "kinds", "items[0].qty":
            yield post(f"{own}:query", {"orderBy": order, "pageSize": 1, "skip": 1, "explain": True}, 200)
        select = {"sum": {"sum": "price"}, "max": {"max": "price"}, "n": {"count": True}}
        for path in ".tags[]", "tags", "kinds", "id":
            yield post(f"{own}:aggregate", {"groupBy": [path], "select": select}, 200)
        yield get(f"{own}:size", 200)
    notes = f"/v1/notes/{USER}"
    for text in FILTERS:
        yield get(notes, filter=text)
    yield get(notes, 200, orderBy="n", pageSize="1")
    yield get(f"{notes}:list", 200, pageSize="2", keys="true")
    yield post(f"{notes}:query", {"filter": "n > 0", "orderBy": "n", "totalSize": True}, 200)
    yield post(f"{notes}:query", {"expand": {"cc": True}}, 200)
    yield post(f"{notes}:query", {"expand": {"file": True}}, 403)


def reads() -> Iterator[Request]:
    for name, status in (USER, 200), ("bob", 403), ("nobody", 403):
        for path in f"/v1/users/{name}", f"/v1/notes/{name}/1", f"/v1/notes/{name}":
            yield get(path, status)
            yield Request("HEAD", path, status=status)
        yield get(f"/v1/notes/{name}/1", status, expand="cc")
        key = {"collection": "notes", "id": name, "sort": "1"}
        yield post("/v1/users:batchGet", {"ids": [name]}, status)
        yield post("/v1:batchGet", {"keys": [key | {"expand": {"cc": ["email"]}}]}, status)
        yield post("/v1:transact", {"ops": [key | {"get": True}, key | {"sort": "none", "get": True}]}, status)
    yield get(f"/v1/notes/{USER}/1", 403, expand="file")
    yield post("/v1:batchGet", {"keys": [{"collection": "notes", "id": USER, "sort": "1", "expand": {"file": True}}]}, 403)
    for path in "/v1/notes", "/v1/notes:count", "/v1/notes:size", "/v1/notes:watch", "/v1/partitions/bob:watch":
        yield get(path, 403)
    yield post("/v1/notes:query", {"filter": f'id = "{USER}"'}, 403)
    yield post("/v1/notes:aggregate", {"groupBy": ["id"]}, 403)
    for method in "pull", "acknowledge", "extendLease":
        yield post(f"/v1/notes:{method}", {"subscription": "jobs"}, 403)


def refused_writes() -> Iterator[Request]:
    """Hidden collections cause these refusals. Each is sent alone, in a batch and in both kinds of transaction."""
    writes: list[tuple[str, str, str, dict[str, Any], int]] = [
        ("cards", "held", "delete", {}, 409),
        ("folders", "1", "delete", {}, 403),
        ("cards", "new", "put", {"document": {"file": "none"}}, 409),
        ("cards", "new", "put", {"document": {}, "ttl": "60s"}, 400),
    ]
    for number, (collection, sort, action, options, status) in enumerate(writes):
        document, ttl = options.get("document"), {name: options[name] for name in options.keys() & {"ttl"}}
        target = f"/v1/{collection}/{USER}/{sort}?{urlencode(ttl)}".rstrip("?")
        batch = {"writes": [{action: {"id": USER, "sort": sort} | options}]}
        op = {"collection": collection, "sort": sort, action: document if action == "put" else True} | ttl
        # A batch is refused as a whole only for a missing right.
        batch_status = 403 if status == 403 else 200
        # The second time, the stored response is replayed.
        for _ in range(2):
            yield Request(action.upper(), target, document, status, {"Idempotency-Key": f"alone{number}"})
            yield post(f"/v1/{collection}:batchWrite", batch, batch_status, idempotency_key=f"b{number}")
            yield post(f"/v1/partitions/{USER}:transact", {"ops": [op]}, status, idempotency_key=f"own{number}")
            yield post("/v1:transact", {"ops": [op | {"id": USER}]}, status, idempotency_key=f"any{number}")
    yield post(f"/v1/cards/{USER}/held:deleteInSteps", {}, 409)
    yield post(f"/v1/folders/{USER}/1:deleteInSteps", {}, 403)
    yield post(f"/v1/cards/{USER}:deleteAll", {}, 409)
    yield post(f"/v1/folders/{USER}:deleteAll", {}, 403)
    yield post(f"/v1/partitions/{USER}:deleteAll", {}, 403)
    yield post(f"/v1/cards/{USER}:deleteMany", {}, 409)
    yield post(f"/v1/folders/{USER}:deleteMany", {}, 403)
    yield post(f"/v1/cards/{USER}:updateMany", {"update": {"set": {"file": "none"}}}, 409)
    yield post(f"/v1/notes/{USER}:updateMany", {"filter": "missing != true", "update": {}}, 400)
    for scope in "notes", "notes/bob", "notes/nobody":
        yield post(f"/v1/{scope}:updateMany", {"scan": True, "update": {}}, 403)
        yield post(f"/v1/{scope}:deleteMany", {"scan": True}, 403)


def writes() -> Iterator[Request]:
    for path in "/v1/users/{}", "/v1/notes/{}/1":
        for name, status in (USER, 200), ("bob", 403), ("nobody", 403):
            target = path.format(name)
            yield Request("PATCH", target, {"count": 1}, status)
            yield post(f"{target}:add", {"add": {"count": 1}}, status)
            yield post(f"{target}:update", {"set": {"seen": True}, "if": "count = 2"}, status)
            yield Request("PUT", target, {"email": "new@example.com", "n": 5}, status)
            yield Request("DELETE", target, status=204 if name == USER else status)
            yield post(f"{target}:deleteInSteps", {}, status)
    yield post("/v1/users", {"email": "ann@example.com"}, 201)
    yield post("/v1/users", {"id": "bob"}, 403)
    yield Request("PUT", f"/v1/notes/{USER}/big", {"text": "x" * ((1 << 20) - 20)}, 507)
    for start in "oldest", "documents":
        yield get(f"/v1/partitions/{USER}:watch", 200, **{"from": start})
    yield post(f"/v1/notes/{USER}:deleteAll", {}, 200)


def without_varying(value: Any, names: set[str]) -> Any:
    if isinstance(value, list):
        return [without_varying(item, names) for item in value]
    if isinstance(value, dict):
        return {
            # An event's `data` is the document, which is compared whole.
            name: "varies" if name in names else item if name == "data" else without_varying(item, names)
            for name, item in value.items()
        }
    return value


def observe(cluster: Cluster, token: str, request: Request) -> str:
    """The response, without versions and times."""
    headers = {"Authorization": f"Bearer {token}", "Borough-Timeout-Ms": "25000", **request.headers}
    response = call(cluster.machines[0].url + request.target, request.method, request.body, headers, cluster.opener)
    if response.status >= 500 and response.status != request.status or request.status not in (None, response.status):
        raise Failure(f"{request} got {response.status}: {response.text[:1000]}")
    names = VARYING_MEMBERS | (VARYING_IN_EVENTS if ":watch" in request.target else set())
    body = without_varying(response.json(), names) if response.text else None
    shown = {name.lower(): "varies" if name.lower() in VARYING_HEADERS else it for name, it in response.headers.items()}
    return json.dumps([response.status, shown, body], sort_keys=True)


def check_coverage(cluster: Cluster, requests: list[Request]) -> None:
    sent = {f"{request.method} {request.target.partition('?')[0]}" for request in requests}
    missing = []
    for path, item in cluster.admin("GET", "/openapi.json")["paths"].items():
        for route in (f"{method.upper()} {path}" for method in METHODS & item.keys() if path.startswith("/v1")):
            if not any(re.fullmatch(re.sub(r"\{\w+\}", "[^/:]+", route), one) for one in sent):
                missing.append(route)
    if missing:
        raise Failure(f"add an end user's requests for these routes to isolation.py: {sorted(missing)}")


def prepare(cluster: Cluster, data: dict[str, Any]) -> None:
    for name, options in COLLECTIONS.items():
        cluster.admin("PUT", f"/admin/v1/collections/{name}", options)
    cluster.admin("PUT", "/admin/v1/subscriptions/jobs", {"collection": "hidden-cases"})
    paths = {f"/admin/v1/collections/{path}": definition for path, definition in DEFINITIONS.items()}
    for path, definition in paths.items():
        cluster.admin("PUT", path, definition)
    done = {"ready", "enforced", "declared"}
    wait_for("the definitions", lambda: all(cluster.admin("GET", path)["state"] in done for path in paths))
    for key, document in data.items():
        cluster.admin("PUT", f"/v1/{key}", document)


def run(borough: Path, data: dict[str, Any]) -> list[tuple[Request, str]]:
    requests = [*queries(), *reads(), *refused_writes(), *writes()]
    with serve(borough, 1, OWN_COLLECTIONS) as cluster:
        check_coverage(cluster, requests)
        prepare(cluster, data)
        token = cluster.user_token(USER)
        seen = [(request, observe(cluster, token, request)) for request in requests]
        # Only a caller who reads a whole collection gets as far as the check of a subscription's collection.
        worker = cluster.admin("POST", "/admin/v1/tokens", {"name": "w", "rights": ["read"], "collections": ["users"]})
        pull = post("/v1/-:pull", {"subscription": "jobs"}, 403)
        return [*seen, (pull, observe(cluster, worker["token"], pull))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("borough", type=Path, help="the binary")
    borough = parser.parse_args().borough
    alone, among_others = run(borough, SHARED_DATA), run(borough, SHARED_DATA | FOREIGN_DATA)
    failed = 0
    for (request, one), (_, other) in zip(alone, among_others, strict=True):
        if one != other:
            print(f"{request} depends on hidden data:\n  without it: {one}\n  with it:    {other}")
        elif HIDDEN in one:
            print(f"{request} names a hidden collection: {one}")
        else:
            continue
        failed += 1
    if failed:
        raise Failure(f"{failed} of {len(alone)} responses reveal something")
    print(f"{len(alone)} responses are equal")


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")
