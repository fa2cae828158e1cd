"""For each route, its largest and its costliest legal request, and the data that they need.

The limits are those of docs/reference/generated/limits.md, and the prices of work those of
proto/src/data/work.rs.
"""

import base64
import json
import random
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import quote

from connection import Request
from machines import MIB, Cluster, wait_for

HEAVY_USER = "heavy"
# Leaves room for the id, the sort key and a counter.
DOCUMENT_BYTES = MIB - 256
BATCH_BYTES = 8 * MIB
PAGE_BYTES = 7 * MIB
SUBSCRIPTION_BODY_BYTES = 128 << 10
# Comparing this many elements uses nine tenths of a write's budget of work.
ELEMENTS = 440_000
# An aggregate counts each group's value twice, so a thousand of these come near its limit.
GROUP_BYTES = 6500
SORTED = {"sortKey": True}
# The collections of end users. `NAME-items` has the document of `NAME` under the sort key 0.
OWN_COLLECTIONS: dict[str, dict[str, Any]] = {
    "light": {},
    # The largest document. `large-items` has more than a page of them, or as many as a batch can name.
    "large": {},
    "large-items": SORTED,
    # The same for costly requests, which `share` makes smaller. `text-items` has nine.
    "text": {},
    "text-items": SORTED,
    # A document with the most values.
    "dense": {},
    "dense-items": SORTED,
    # They have the most array indexes.
    "indexed": {},
    "indexed-items": SORTED,
    # The most items of a page, with large values to group by.
    "rows": SORTED,
    # A long index, of small documents.
    "many": SORTED,
    # More than a page of large changes.
    "feed": {"changes": {"images": "both"}},
    # Their documents get deleted.
    "scratch": {},
    "scratch-items": SORTED,
}
OTHER_COLLECTIONS: dict[str, dict[str, Any]] = {"jobs": {}, "large-jobs": {}, "letters": SORTED, "twins": {}}


@dataclass(frozen=True)
class Route:
    # Prepares the data, and returns the requests. It is called before each use of them.
    requests: Callable[[], Sequence[Request]]
    # Its size or cost matters, so the full test sends it in each manner by itself.
    is_heavy: bool = False
    # The problems that its requests may get under load, besides the retryable ones.
    also: frozenset[str] = frozenset()
    # The problem that it gets even on an idle cluster: it is beyond a limit, or would take the cluster apart.
    refusal: str | None = None
    # Its requests are near or beyond limits of work or size, so an idle cluster may serve them, or refuse with these.
    limits: frozenset[str] = frozenset()
    # Called once before the route's test. Unlike `requests`, it may change shards and leaders.
    set_up: Callable[[], None] = lambda: None
    # The deadline of the light user's requests meanwhile. This is the router's default.
    light_timeout_ms: int = 10_000


def encode(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def padded(value: Any, size: int = MIB) -> bytes:
    """Spaces bring any body to its route's limit."""
    return encode(value).ljust(size)


def noise(size: int) -> str:
    """Text that no engine can compress much."""
    return base64.b64encode(random.Random(size).randbytes(size)).decode()[:size]


def all_of(count: int, comparison: Callable[[int], str]) -> str:
    return " AND ".join(map(comparison, range(count)))


def route(
    *requests: Request, before: Callable[[], object] = lambda: None, also: str = "", refusal: str | None = None
) -> Route:
    def prepare() -> Sequence[Request]:
        before()
        return requests

    return Route(prepare, also=frozenset(also.split()), refusal=refusal)


def heavy(*requests: Request, before: Callable[[], object] = lambda: None, also: str = "") -> Route:
    return replace(route(*requests, before=before, also=also), is_heavy=True)


class Table:
    """For a slow build, `share` scales written documents and work down from their limits. Reads keep their size."""

    def __init__(self, cluster: Cluster, share: float):
        self.cluster, self.admin, self.share = cluster, cluster.admin, share
        self.user_token = cluster.user_token(HEAVY_USER)
        self.app_token = self.admin("POST", "/admin/v1/tokens", {"name": "app", "rights": ["read", "write"]})["token"]
        self.large = {"t": noise(DOCUMENT_BYTES)}
        self.large_count = max(9, self.most(100))
        self.text_bytes = self.most(DOCUMENT_BYTES)
        self.text = {"t": noise(self.text_bytes)}
        self.dense = {"a": [1] * self.most(ELEMENTS)}
        tags = range(self.most(100))
        self.tagged = [{f"tags{n}": [f"{kind}{tag:0900}" for tag in tags] for n in range(4)} for kind in "ab"]
        self.rules = {f"rule{n}": f'r != "{n:04080}"' for n in range(16)}
        # Many routes that take no body still search one for a condition.
        self.ignored = (b"{" + b'"a":0,' * self.most(BATCH_BYTES // 6 - 2) + b'"a":0}').ljust(self.most(BATCH_BYTES))
        # Only its deadline bounds a read's work. One document keeps that well within a minute.
        self.patterns = 'sort = "0" AND ' + all_of(self.most(63), lambda n: f't NOT LIKE "%a_{n}!%"')
        self.elements = all_of(self.most(64), lambda n: f"NOT a:{n + 2}")

    def most(self, limit: int) -> int:
        return max(1, int(limit * self.share))

    def user(self, method: str, target: str, body: Any = b"", reply_bytes: int = 0) -> Request:
        return Request(method, target, self.user_token, body if isinstance(body, bytes) else encode(body), reply_bytes)

    def app(self, method: str, target: str, body: Any = b"", reply_bytes: int = 0) -> Request:
        return replace(self.user(method, target, body, reply_bytes), token=self.app_token)

    def operator(self, method: str, target: str, body: Any = b"", reply_bytes: int = 0) -> Request:
        return replace(self.user(method, target, body, reply_bytes), token=self.cluster.admin_token)

    def put_all(self, collection: str, puts: Sequence[dict[str, Any]]) -> None:
        ops = [{"collection": collection, "id": HEAVY_USER, **put} for put in puts]
        step = min(1000, max(1, 4 * MIB // len(encode(ops[0]))))
        for first in range(0, len(ops), step):
            self.admin("POST", "/v1:transact", encode({"ops": ops[first : first + step]}))

    def create_data(self) -> None:
        for name, options in (OWN_COLLECTIONS | OTHER_COLLECTIONS).items():
            self.admin("PUT", f"/admin/v1/collections/{name}", options)
        for name in "indexed", "indexed-items":
            for n in range(4):
                index = {"fields": [{"field": f"tags{n}", "array": True}]}
                self.admin("PUT", f"/admin/v1/collections/{name}/indexes/tags{n}", index)
        by_number = {"fields": [{"field": "n", "type": "number"}], "scope": "collection"}
        for name in "rows", "many":
            self.admin("PUT", f"/admin/v1/collections/{name}/indexes/n", by_number)
        for name in "jobs", "large-jobs":
            self.admin("PUT", f"/admin/v1/subscriptions/{name}", {"collection": name, "retryDelay": "0s"})
        documents = {"large": self.large, "text": self.text, "dense": self.dense, "indexed": self.tagged[0]}
        for name, document in documents.items():
            self.put_all(name, [{"put": document}])
            self.put_all(f"{name}-items", [{"sort": "0", "put": document}])
        self.put_all("text-items", [{"sort": str(n), "put": self.text} for n in range(1, 9)])
        self.put_all("large-items", [{"sort": str(n), "put": self.large} for n in range(1, self.large_count)])
        group = noise(self.most(GROUP_BYTES))
        self.put_all("rows", [{"sort": str(n), "put": {"n": n, "g": f"{n}{group}"}} for n in range(1000)])
        self.put_all("many", [{"sort": str(n), "put": {"n": n}} for n in range(self.most(60_000))])
        for n in range(5):
            self.put_all("feed", [{"put": self.large | {"n": n}}])
        self.put_all("jobs", [{"id": str(n), "put": {}} for n in range(1000)])
        self.put_all("large-jobs", [{"id": str(n), "put": self.large} for n in range(9)])
        self.put_all("twins", [{"id": name, "put": {"u": "same"}} for name in "ab"])

    def routes(self) -> dict[str, Route]:
        """By method and path, in the order of the test."""
        return {
            **self.documents("{id}", "", HEAVY_USER, {}),
            **self.documents("{id}/{sort}", "-items", f"{HEAVY_USER}/0", {"sort": "0"}),
            **self.listings(),
            **self.queries("{collection}/{id}", f"/{HEAVY_USER}", self.user),
            **self.queries("{collection}", "", self.app),
            **self.batches(),
            **self.transactions("/v1/partitions/{id}:transact", {}),
            **self.transactions("/v1:transact", {"id": HEAVY_USER}),
            **self.creation_and_deletion(),
            **self.changes(),
            **self.reports(),
            **self.definitions(),
            **self.operations(),
            # It is last, because the other routes expect a single shard.
            "POST /v1/{collection}:batchWrite (two shards)": self.small_batch_of_large_documents(),
        }

    def documents(self, template: str, suffix: str, key: str, sort: dict[str, str]) -> dict[str, Route]:
        names = "large", "text", "dense", "indexed", "scratch"
        large, text, dense, indexed, scratch = (f"/v1/{name}{suffix}/{key}" for name in names)
        path, user = f"/v1/{{collection}}/{template}", self.user
        members = {f"m{n:x}": None for n in range(self.most(75_000))}
        counters = {"add": {f"n{n}": 0 for n in range(self.most(16))}}
        reads = [user("GET", large, self.ignored, DOCUMENT_BYTES), user("GET", large, reply_bytes=DOCUMENT_BYTES)]
        if not sort:
            # In a sorted collection, this path lists the id's items.
            reads.append(user("GET", f"/v1/large-items/{key}?full=true", reply_bytes=PAGE_BYTES))
        return {
            f"GET {path}": heavy(*reads),
            f"PUT {path}": heavy(
                user("PUT", text, padded(self.text), self.text_bytes),
                user("PUT", dense, self.dense),
                # Each replaces all index rows of the other.
                *(user("PUT", indexed, document) for document in self.tagged),
            ),
            f"PATCH {path}": heavy(
                user("PATCH", text, padded(self.text), self.text_bytes),
                replace(user("PATCH", large, {"n": 1}, DOCUMENT_BYTES), is_keyed=True),
                user("PATCH", dense, members),
            ),
            f"POST {path}:add": heavy(
                user("POST", f"{text}:add", padded(counters), self.text_bytes), user("POST", f"{dense}:add", counters)
            ),
            f"POST {path}:update": heavy(
                user("POST", f"{text}:update", padded({"set": self.text}), self.text_bytes),
                user("POST", f"{dense}:update", {"remove": {"a": list(range(2, 1002))}}),
            ),
            f"DELETE {path}": heavy(
                user("DELETE", scratch, self.ignored),
                before=lambda: self.put_all(f"scratch{suffix}", [{"put": self.text, **sort}]),
                also="document-not-found",
            ),
        }

    def listings(self) -> dict[str, Route]:
        user, app, own = self.user, self.app, HEAVY_USER
        by_number = f"filter={quote('n>=0')}"
        return {
            "GET /v1/{collection}/{id}:list": heavy(
                user("GET", f"/v1/large-items/{own}:list", reply_bytes=PAGE_BYTES),
                user("GET", f"/v1/rows/{own}:list?pageSize=1000&full=true&reverse=true", self.ignored, 100_000),
            ),
            "GET /v1/{collection}": heavy(
                app("GET", "/v1/large-items", reply_bytes=PAGE_BYTES),
                app("GET", f"/v1/rows?pageSize=1000&{by_number}", self.ignored, 100_000),
            ),
            "GET /v1/{collection}:count": route(
                app("GET", f"/v1/rows:count?{by_number}", self.ignored), app("GET", f"/v1/many:count?{by_number}")
            ),
            # The index gives the order, but the rest of the filter rejects every row.
            "POST /v1/{collection}:query (no match)": heavy(
                *(app("POST", f"/v1/{name}:query", {"filter": "n >= 0 AND absent = 1"}) for name in ("rows", "many"))
            ),
            "GET /v1/{collection}:size": route(app("GET", "/v1/rows:size")),
            # Without a quota, no partition's size is stored, so its documents are read.
            "GET /v1/{collection}/{id}:size": heavy(
                user("GET", f"/v1/rows/{own}:size"), user("GET", f"/v1/large-items/{own}:size")
            ),
        }

    def queries(self, template: str, key: str, caller: Callable[..., Request]) -> dict[str, Route]:
        def post(collection: str, method: str, body: dict[str, Any], reply_bytes: int = 0) -> Request:
            return caller("POST", f"/v1/{collection}{key}:{method}", {"scan": True} | body, reply_bytes)

        page = post("large-items", "query", {}, PAGE_BYTES)
        select = {f"v{n}": {"sum": "n"} for n in range(16)}
        groups = post("rows", "aggregate", {"groupBy": ["g"], "select": select}, self.most(GROUP_BYTES) * 1000)
        # Sorting and aggregating get `query-too-costly` if they miss their deadline.
        return {
            f"POST /v1/{template}:query": heavy(
                replace(page, body=page.body.ljust(MIB)),
                post("rows", "query", {"orderBy": "t, n desc", "pageSize": 1000, "totalSize": True}, 100_000),
                post("text-items", "query", {"filter": self.patterns, "fields": ["n"]}),
                post("dense-items", "query", {"filter": self.elements, "fields": ["a"]}, self.most(ELEMENTS)),
                also="query-too-costly",
            ),
            f"POST /v1/{template}:aggregate": heavy(
                replace(groups, body=groups.body.ljust(MIB)),
                post("text-items", "aggregate", {"filter": self.patterns, "select": select}),
                post("dense-items", "aggregate", {"filter": self.elements, "select": select}),
                also="query-too-costly",
            ),
        }

    def batches(self) -> dict[str, Route]:
        user, own = self.user, HEAVY_USER
        keys = [{"id": own, "sort": str(n % self.large_count)} for n in range(100)]
        projected = [{"collection": "dense", "id": own, "fields": ["a", ".a[].b"]}] * self.most(100)
        puts = [{"put": key | {"document": self.text}} for key in keys[:8]]
        patches = [{"patch": {"id": own, "merge": {"n": n}}} for n in range(self.most(59))]
        retagging = [{"put": {"id": own, "document": self.tagged[n % 2]}} for n in range(self.most(12))]
        across = [key | {"collection": "large-items"} for key in keys]
        return {
            "POST /v1/{collection}:batchGet": heavy(
                user("POST", "/v1/large-items:batchGet", {"ids": keys}, 100 * DOCUMENT_BYTES),
                user(
                    "POST", "/v1/large-items:batchGet?full=true", padded({"ids": keys[: self.most(100)]}, BATCH_BYTES)
                ),
            ),
            "POST /v1:batchGet": heavy(
                user("POST", "/v1:batchGet", {"keys": across}, 100 * DOCUMENT_BYTES),
                user("POST", "/v1:batchGet", padded({"keys": projected}, BATCH_BYTES)),
            ),
            "POST /v1/{collection}:batchWrite": heavy(
                user("POST", "/v1/text-items:batchWrite", {"writes": puts}),
                user("POST", "/v1/text:batchWrite", {"writes": patches}),
                user("POST", "/v1/indexed:batchWrite", {"writes": retagging}),
            ),
        }

    def small_batch_of_large_documents(self) -> Route:
        """Its 5 kB make each of two shards write 48 MiB of documents, and record as much. No build scales it down."""
        ids = [f"d{n}" for n in range(96)]

        def set_up() -> None:
            shard = self.cluster.status()["shards"][0]["id"]
            split = self.admin("POST", f"/admin/v1/shards/{shard}:split?force=true")["id"]
            wait_for("the split", lambda: "endedMs" in self.admin("GET", f"/admin/v1/operations/{split}"))
            self.admin("PUT", "/admin/v1/collections/patched", {})
            for name in ids:
                self.admin("PUT", f"/v1/patched/{name}", self.large)
            self.admin("PUT", "/admin/v1/subscriptions/patched", {"collection": "patched", "whenFull": "drop"})

        writes = [{"patch": {"id": name, "merge": {"n": 1}}} for name in ids]
        patches = replace(heavy(self.app("POST", "/v1/patched:batchWrite", {"writes": writes})), set_up=set_up)
        # A slow build needs seconds for each shard, and later writes wait for that.
        return replace(patches, light_timeout_ms=25_000) if self.share < 1 else patches

    def transactions(self, template: str, named: dict[str, str]) -> dict[str, Route]:
        def on_items(collection: str, count: int, op: dict[str, Any], reply_bytes: int = 0) -> Request:
            ops = [{"collection": collection, "sort": str(n), **named, **op} for n in range(count)]
            return self.user("POST", template.format(id=HEAVY_USER), {"ops": ops}, reply_bytes)

        lists = {f"list{n}": [1] * self.most(1000) for n in range(16)}
        # The last three use much of the budget of work.
        requests = [
            on_items("text-items", 8, {"put": self.text, "return": True}, 8 * self.text_bytes),
            on_items("text-items", 8, {"patch": {}, "return": True}, 8 * self.text_bytes),
            on_items("scratch-items", self.most(1000), {"put": {}}),
            on_items("scratch-items", self.most(14), {"update": {"addToSet": lists, "orCreate": {}}}),
            on_items("large-items", self.most(10), {"check": True, "if": 't NOT LIKE "%a_0!%"'}),
            on_items("large-items", self.most(59), {"patch": {"n": 1}}),
        ]
        if named:
            requests.append(on_items("large-items", self.most(100), {"get": True}, self.most(100) * DOCUMENT_BYTES))
        return {f"POST {template}": heavy(*requests)}

    def creation_and_deletion(self) -> dict[str, Route]:
        def fill(owner: str) -> None:
            self.put_all("scratch-items", [{"id": owner, "sort": str(n), "put": {}} for n in range(self.most(1000))])

        def fill_after_erasure() -> None:
            # An unfinished erasure holds back the id's writes.
            wait_for("the erasure", lambda: self.admin("POST", erased, {"erase": True})["done"])
            fill("gone")

        def by_filter(template: str, key: str, caller: Callable[..., Request]) -> dict[str, Route]:
            def post(collection: str, method: str, body: dict[str, Any]) -> Request:
                return caller("POST", f"/v1/{collection}{key}:{method}", {"scan": True, "strict": False} | body)

            touch = {"update": {"set": {"touched": True}}}
            deletion = post("scratch-items", "deleteMany", {})
            return {
                f"POST /v1/{template}:updateMany": heavy(
                    post("rows", "updateMany", touch),
                    post("text-items", "updateMany", touch | {"filter": self.patterns}),
                    post("scratch-items", "updateMany", {"filter": 'sort = "0"', "update": {"merge": self.text}}),
                    before=lambda: fill(HEAVY_USER),
                ),
                f"POST /v1/{template}:deleteMany": heavy(
                    replace(deletion, body=deletion.body.ljust(self.most(BATCH_BYTES))), before=lambda: fill(HEAVY_USER)
                ),
            }

        erased = "/v1/partitions/gone:deleteAll"
        return {
            **by_filter("{collection}", "", self.app),
            **by_filter("{collection}/{id}", f"/{HEAVY_USER}", self.user),
            # An end user can create only one id, and an application any number. The time to live bounds their space.
            "POST /v1/{collection}": heavy(
                self.user("POST", "/v1/scratch", self.text, self.text_bytes),
                self.app("POST", "/v1/scratch?ttl=1s", self.text, self.text_bytes),
                self.app("POST", "/v1/scratch?ttl=1s", self.dense),
                before=lambda: self.admin("DELETE", f"/v1/scratch/{HEAVY_USER}", also=[404]),
                also="already-exists",
            ),
            "POST /v1/{collection}/{id}:deleteAll": heavy(
                self.user("POST", f"/v1/scratch-items/{HEAVY_USER}:deleteAll"), before=lambda: fill(HEAVY_USER)
            ),
            # It needs the right to write in every collection. An erasure also searches changes and stored responses.
            "POST /v1/partitions/{id}:deleteAll": heavy(
                self.app("POST", erased, {"erase": True}), before=fill_after_erasure
            ),
        }

    def changes(self) -> dict[str, Route]:
        def watches(caller: Callable[..., Request], path: str) -> Route:
            page = caller("GET", f"{path}:watch?from=oldest&pageSize=1000", b"", MIB)
            return heavy(page, replace(page, reply_bytes=PAGE_BYTES, is_stream=True))

        def pull(name: str, reply_bytes: int) -> Request:
            # The lease ends at once, so that every pull finds the jobs.
            body = padded({"subscription": name, "max": 1000, "lease": "1ms"}, SUBSCRIPTION_BODY_BYTES)
            return self.app("POST", f"/v1/{name}:pull", body, reply_bytes)

        def with_leases(method: str, members: dict[str, str]) -> Route:
            def prepare() -> list[Request]:
                self.admin("DELETE", "/admin/v1/subscriptions/leased", also=[404])
                self.admin("PUT", "/admin/v1/subscriptions/leased", {"collection": "scratch", "whenFull": "drop"})
                self.put_all("scratch", [{"id": str(n), "put": {}} for n in range(self.most(1000))])
                pulled = self.admin("POST", "/v1/scratch:pull", {"subscription": "leased", "max": 1000, "lease": "1h"})
                ids = [job["ackId"] for job in pulled["items"]]
                body = padded({"subscription": "leased", "ackIds": ids, **members}, SUBSCRIPTION_BODY_BYTES)
                return [self.app("POST", f"/v1/scratch:{method}", body, 10 * self.most(1000))]

            return Route(prepare, also=frozenset({"lease-expired"}))

        return {
            "GET /v1/partitions/{id}:watch": watches(self.user, f"/v1/partitions/{HEAVY_USER}"),
            "GET /v1/{collection}:watch": watches(self.app, "/v1/feed"),
            "POST /v1/{collection}:pull": heavy(pull("large-jobs", PAGE_BYTES), pull("jobs", 100_000)),
            "POST /v1/{collection}:extendLease": with_leases("extendLease", {"lease": "1h"}),
            "POST /v1/{collection}:acknowledge": with_leases("acknowledge", {}),
        }

    def reports(self) -> dict[str, Route]:
        """Routes that take nothing, and change nothing."""
        names = "cluster diagnostics events findings hot-keys operations query-shapes subscriptions tokens whoami"
        paths = ["/docs", "/livez", "/metrics", "/openapi.json", "/readyz"]
        paths += [f"/admin/v1/{name}" for name in names.split()]
        return {f"GET {path}": route(self.operator("GET", path)) for path in paths}

    def definitions(self) -> dict[str, Route]:
        """They change only definitions that no other request uses."""
        operator, admin = self.operator, self.admin
        collection, subscription = "/admin/v1/collections/spare", "/admin/v1/subscriptions/spare"
        rules = padded({"rules": self.rules})
        index = {"fields": [{"field": f"f{n}"} for n in range(4)], "where": self.rules["rule0"]}
        consumers = [f"{'w' * 60}{n}" for n in range(32)]
        options = {"collection": "jobs", "deadLetters": "letters", "consumers": consumers}
        token = {"name": "spare", "rights": ["read"], "collections": [f"{'c' * 60}{n}" for n in range(64)]}

        def create_collection() -> None:
            admin("PUT", collection, rules)

        spare = {"putIndex": {"collection": collection.rpartition("/")[2], "name": "spare", "definition": index}}
        spares = [spare] * self.most(min(5000, MIB // len(encode({"definitions": [spare]}))))

        def create_index() -> None:
            admin("PUT", f"{collection}/indexes/spare", index)

        def create_both() -> None:
            create_collection()
            create_index()

        def create_subscription() -> None:
            admin("PUT", subscription, options)

        def fill_catalog() -> None:
            for n in range(self.most(60)):
                admin("PUT", f"/admin/v1/collections/rules{n}", {"rules": self.rules})

        return {
            "PUT /admin/v1/collections/{name}": route(operator("PUT", collection, rules)),
            "GET /admin/v1/collections/{name}": route(
                operator("GET", collection, reply_bytes=60_000), before=create_collection
            ),
            "PATCH /admin/v1/collections/{name}": route(operator("PATCH", collection, rules), before=create_collection),
            "PUT /admin/v1/collections/{name}/indexes/{index}": route(
                operator("PUT", f"{collection}/indexes/spare", padded(index)), before=create_collection
            ),
            "POST /admin/v1/definitions:batchChange": route(
                operator("POST", "/admin/v1/definitions:batchChange", padded({"definitions": spares})),
                before=create_collection,
            ),
            "GET /admin/v1/collections/{name}/indexes": route(
                operator("GET", f"{collection}/indexes"), before=create_both
            ),
            "GET /admin/v1/collections/{name}/indexes/{index}": route(
                operator("GET", f"{collection}/indexes/spare"), before=create_both
            ),
            "DELETE /admin/v1/collections/{name}/indexes/{index}": route(
                operator("DELETE", f"{collection}/indexes/spare", self.ignored), before=create_both, also="not-found"
            ),
            "DELETE /admin/v1/collections/{name}": route(
                operator("DELETE", collection, self.ignored), before=create_collection, also="collection-not-found"
            ),
            "PUT /admin/v1/subscriptions/{name}": route(
                operator("PUT", subscription, padded(options, SUBSCRIPTION_BODY_BYTES))
            ),
            "GET /admin/v1/subscriptions/{name}": route(operator("GET", subscription), before=create_subscription),
            "POST /admin/v1/subscriptions/{name}:seek": route(
                operator("POST", f"{subscription}:seek", padded({"time": "oldest"}, SUBSCRIPTION_BODY_BYTES)),
                before=create_subscription,
            ),
            "POST /admin/v1/subscriptions/{name}:redrive": route(
                operator("POST", f"{subscription}:redrive", padded({}, SUBSCRIPTION_BODY_BYTES)),
                before=create_subscription,
            ),
            "DELETE /admin/v1/subscriptions/{name}": route(
                operator("DELETE", subscription, self.ignored), before=create_subscription, also="not-found"
            ),
            "POST /admin/v1/tokens": route(
                operator("POST", "/admin/v1/tokens", padded(token)),
                before=lambda: admin("DELETE", "/admin/v1/tokens/spare", also=[404]),
                also="conflict",
            ),
            "DELETE /admin/v1/tokens/{name}": route(
                operator("DELETE", "/admin/v1/tokens/spare", self.ignored),
                before=lambda: admin("POST", "/admin/v1/tokens", token, also=[409]),
                also="not-found",
            ),
            # Nearly all the rules that a cluster can have. They stay, so later routes have a large catalog.
            "GET /admin/v1/collections": heavy(
                operator("GET", "/admin/v1/collections", reply_bytes=self.most(60) * 60_000), before=fill_catalog
            ),
        }

    def operations(self) -> dict[str, Route]:
        status = self.cluster.status()
        node, shard = status["nodes"][0]["id"], status["shards"][0]["id"]
        replica = self.cluster.machines[0].replicas()[0]["replica"]
        engine = self.admin("GET", "/admin/v1/diagnostics")["nodes"][0]["engine"]

        def post(path: str, body: Any = b"", refusal: str | None = None) -> Route:
            return route(self.operator("POST", f"/admin/v1/{path}", body), refusal=refusal)

        def of_blocked_build(method: str, action: str, also: Sequence[str] = ()) -> Route:
            """A duplicate value blocks this build, so it runs until it is cancelled, and nothing depends on it."""
            path, unique = "/admin/v1/collections/twins/indexes/u", {"fields": [{"field": "u"}], "unique": True}

            def prepare() -> list[Request]:
                self.admin("DELETE", path, also=[404])
                operation = re.sub(".*/", "", self.admin("PUT", path, unique)["operation"])
                body = self.ignored if method == "POST" else b""
                return [self.operator(method, f"/admin/v1/operations/{operation}{action}", body)]

            return Route(prepare, also=frozenset(also))

        return {
            "GET /admin/v1/operations/{id}": of_blocked_build("GET", ""),
            "POST /admin/v1/operations/{id}:pause": of_blocked_build("POST", ":pause"),
            "POST /admin/v1/operations/{id}:resume": of_blocked_build("POST", ":resume"),
            "POST /admin/v1/operations/{id}:cancel": of_blocked_build("POST", ":cancel", ["conflict"]),
            # These ask for what the cluster already has.
            "POST /admin/v1/auth:require": post("auth:require", self.ignored),
            "POST /admin/v1/cluster:secure": post("cluster:secure", self.ignored),
            "POST /admin/v1/cluster:upgrade": post("cluster:upgrade", self.ignored),
            "POST /admin/v1/nodes/{id}:undrain": post(f"nodes/{node}:undrain", self.ignored),
            "POST /admin/v1/rebalances": post("rebalances", self.ignored),
            "POST /admin/v1/cluster:setReplicas": post(
                "cluster:setReplicas", padded({"replicas": len(self.cluster.machines)})
            ),
            "POST /admin/v1/cluster:setEngine": post("cluster:setEngine", padded({"engine": engine})),
            # The clocks are right, so there is only a plan to ask for.
            "POST /admin/v1/cluster:repairTime": post("cluster:repairTime?validateOnly=true", padded({})),
            # The node responds, so it is not lost.
            "POST /admin/v1/cluster:revive": post("cluster:revive?validateOnly=true", padded({"nodes": [node]}), "conflict"),
            # No other node could take the replicas.
            "POST /admin/v1/nodes/{id}:drain": post(f"nodes/{node}:drain", self.ignored, "conflict"),
            "POST /admin/v1/nodes/{id}:remove": post(f"nodes/{node}:remove", self.ignored, "conflict"),
            # A split would replace the shard and its leader, so this one names a shard that does not exist.
            "POST /admin/v1/shards/{id}:split": post(f"shards/{shard + 1000}:split", self.ignored, "not-found"),
            # The only shard has no neighbour.
            "POST /admin/v1/shards/{id}:merge": post(f"shards/{shard}:merge", self.ignored, "conflict"),
            # These change no document. They come last, because they start work on all the data in the background.
            # A marker that misses its deadline gets `conflict`.
            "POST /admin/v1/replicas/{id}:mark": route(
                self.operator("POST", f"/admin/v1/replicas/{replica}:mark"), also="conflict"
            ),
            "POST /admin/v1/cluster:purge": post("cluster:purge"),
        }
