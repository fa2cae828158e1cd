"""The bodies with the most elements: the fullest legal ones, and for each list and map one that fills its whole body.

The lists and maps come from /openapi.json, so a new one is tested without a change here.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any

from cluster import call
from connection import Request
from machines import MIB, Failure
from table import BATCH_BYTES, HEAVY_USER, SUBSCRIPTION_BODY_BYTES, Route, Table, encode, heavy

REFUSALS = frozenset({"bad-request", "bad-parameter"})
# Values for required members, so that a body is refused only for its long list.
EXAMPLES = {"collection": "scratch", "id": HEAVY_USER, "sort": "0", "name": "spare", "rights": "read"}
EXAMPLES |= {"subscription": "leased", "lease": "1h"}
# Members that a schema leaves optional, but that this route or its collection requires.
ALSO_REQUIRED = {"POST /v1:transact": "id", "POST /v1/{collection}:batchWrite": "sort"}
# It stands for the long list or map until the body is encoded.
PLACE = "the elements"


@dataclass(frozen=True)
class Container:
    """A list or map, in the smallest body that has it."""

    body: Any
    # The member that it is, or is in.
    member: str
    is_map: bool
    element: Any

    def filled(self, size: int) -> tuple[int, bytes]:
        """The number of elements that fit into a body of this size, and that body."""
        frame, element = encode(self.body), encode(self.element)
        count = (size - len(frame)) // (len(element) + len('"f00000":,' if self.is_map else ","))
        if self.is_map:
            elements = b"{%b}" % b",".join(b'"f%05x":%b' % (n, element) for n in range(count))
        else:
            elements = b"[%b]" % b",".join([element] * count)
        return count, frame.replace(encode(PLACE), elements)


@dataclass(frozen=True)
class Schemas:
    description: Any
    also_required: str | None

    def choices(self, schema: Any) -> list[Any]:
        if "$ref" in schema:
            return self.choices(self.description["components"]["schemas"][schema["$ref"].rpartition("/")[2]])
        listed = [*schema.get("oneOf", []), *schema.get("anyOf", []), *schema.get("allOf", [])]
        return [choice for each in listed for choice in self.choices(each)] or [schema]

    def smallest(self, schema: Any, member: str = "") -> Any:
        schema = self.choices(schema)[0]
        if "items" in schema:
            return [self.smallest(schema["items"], member)]
        if "properties" in schema:
            required = [*schema.get("required", []), self.also_required]
            return {name: self.smallest(it, name) for name, it in schema["properties"].items() if name in required}
        kind = schema.get("type", "")
        return {} if "object" in kind else EXAMPLES.get(member, "") if "string" in kind else 1

    def containers(self, schema: Any, member: str = "") -> Iterator[Container]:
        for choice in self.choices(schema):
            for name, inner in choice.get("properties", {}).items():
                for found in self.containers(inner, name):
                    yield replace(found, body=self.smallest(choice) | {name: found.body})
            # A document may have any members, which is `true`. It stays text.
            values = choice.get("additionalProperties")
            is_map = isinstance(values, dict)
            if is_map or "items" in choice:
                inner = values if is_map else choice["items"]
                yield Container(PLACE, member, is_map, self.smallest(inner))
                for found in self.containers(inner, member):
                    yield replace(found, body={"a": found.body} if is_map else [found.body])


def containers_by_route(description: Any) -> Iterator[tuple[str, list[Container]]]:
    for path, item in description["paths"].items():
        for method in "put", "post", "patch":
            name = f"{method.upper()} {path}"
            schemas = Schemas(description, ALSO_REQUIRED.get(name))
            contents = list(item.get(method, {}).get("requestBody", {}).get("content", {}).values())
            if found := [it for content in contents[:1] for it in schemas.containers(content["schema"])]:
                yield name, found


def body_bytes_max(name: str) -> int:
    if name.endswith((":batchGet", ":batchWrite", ":transact")):
        return BATCH_BYTES
    is_small = "/subscriptions/" in name or name.endswith((":acknowledge", ":extendLease"))
    return SUBSCRIPTION_BODY_BYTES if is_small else MIB


class Elements:
    def __init__(self, table: Table):
        self.table, self.most, self.user = table, table.most, table.user

    def routes(self, ordinary: dict[str, Route]) -> dict[str, Route]:
        """The `ordinary` routes give the targets and the callers."""
        routes = self.fullest()
        for name, containers in containers_by_route(self.table.admin("GET", "/openapi.json")):
            if name not in ordinary:
                raise Failure(f"add the largest and costliest requests of {name} to table.py")
            prepare = cache(partial(self.overfull, name, ordinary[name], containers))
            routes[f"{name} (overfull)"] = Route(prepare, limits=REFUSALS)
        return routes

    def overfull(self, name: str, ordinary: Route, containers: Sequence[Container]) -> list[Request]:
        """Checks that each long list or map is refused. Returns the request with the most elements."""
        cluster, first, requests = self.table.cluster, ordinary.requests()[0], []
        headers = {"Authorization": f"Bearer {first.token}", "Borough-Timeout-Ms": "60000"}
        size = body_bytes_max(name)
        for container in containers:
            # The definitions that fit into a smaller body would be within their limit.
            count, body = container.filled(size if container.member == "definitions" else self.most(size))
            response = call(cluster.machines[0].url + first.target, first.method, body, headers, cluster.opener)
            # Only that write of a batch fails.
            problem = response.json()
            problem = problem["items"][0].get("problem", {}) if "items" in problem else problem
            if problem.get("status") != 400 or container.member not in problem.get("field", ""):
                raise Failure(f"{name} with {count} elements in {container.body} got {response.text[:500]}")
            requests.append((count, Request(first.method, first.target, first.token, body)))
        return [max(requests, key=lambda counted: counted[0])[1]]

    def fullest(self) -> dict[str, Route]:
        def lists(count: int) -> dict[str, list[int]]:
            return {f"l{n}": [1] * self.most(1000) for n in range(count)}

        user, own = self.user, HEAVY_USER
        changes = {"addToSet": lists(16), "remove": lists(16), "set": {f"s{n}": 1 for n in range(64)}, "orCreate": {}}
        writes = [{"update": {"id": own, "sort": str(n), **changes}} for n in range(self.most(100))]
        update = {"remove": lists(4), "orCreate": {}}
        ops = [{"collection": "scratch-items", "sort": str(n), "update": update} for n in range(self.most(1000))]
        # Each step of a path is an element too.
        fields = [f"{n:02}" + ".a" * 63 for n in range(64)]
        post = {"collection": "posts", "id": own, "sort": "0"}
        keys = [post | {"fields": fields, "expand": {"large": fields, "rows": fields}}] * self.most(100)
        return {
            "POST /v1/{collection}/{id}:update (fullest)": heavy(user("POST", f"/v1/scratch/{own}:update", changes)),
            # Its last writes are beyond the budget of work.
            "POST /v1/{collection}:batchWrite (fullest)": replace(
                heavy(user("POST", "/v1/scratch-items:batchWrite", {"writes": writes})),
                limits=frozenset({"write-too-costly"}),
            ),
            "POST /v1/partitions/{id}:transact (fullest)": heavy(
                user("POST", f"/v1/partitions/{own}:transact", {"ops": ops})
            ),
            # At full size, its documents name more targets than one request may expand.
            "POST /v1:batchGet (fullest)": replace(
                heavy(user("POST", "/v1:batchGet", {"keys": keys})), limits=frozenset({"query-too-costly"})
            ),
        }
