"""The requests for documents and transactions, each with the function that reads its response."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, TypeVar
from urllib.parse import unquote

from . import _wire as wire
from ._aggregates import Group
from ._cache import Found, Miss, Name, Scope
from ._call import Reply, Request
from ._codec import Codec, warn_of_mistakes
from ._errors import DocumentNotFound, InvalidRequest, TooLarge, from_problem
from ._json import Json, encoded, expect, join
from ._ops import Op, Ref
from ._results import Deletion, Document, Unparsed, Written, read_document

T = TypeVar("T")
Combined = Document[Json] | Literal[False] | None
"""What a batch has found for one read. `False` leaves that to a request of its own."""

_ROUTES = {
    "put": ("PUT", ""),
    "patch": ("PATCH", ""),
    "delete": ("DELETE", ""),
    "add": ("POST", ":add"),
    "update": ("POST", ":update"),
}
_MINIMAL = {"prefer": "return=minimal"}
# A write's longer document is parsed only when it is read.
_EAGER_BYTES_MAX = 16384


def bounded(operation: str, body: bytes, limit: int) -> bytes:
    """A router that refuses a body midway may break the connection, which would hide the refusal."""
    if len(body) > limit:
        message = f"{operation}: the request has {len(body)} bytes; the limit is {limit}"
        raise TooLarge(message, type="too-large", limit=limit)
    return body


def get(collection: str, key: wire.Key, query: str, headers: Mapping[str, str]) -> Request[Document[Json]]:
    id, sort = wire.split(key)
    path = wire.document_path(collection, id, sort)
    operation = f"get {path[4:]}"

    def read(reply: Reply) -> Document[Json]:
        data, headers = expect(dict, reply.json()), reply.headers
        if sort is None and "etag" not in headers and "items" in data and "id" not in data:
            raise InvalidRequest(f"{operation}: the collection is sorted, so its keys are (id, sort)")
        expires = wire.read_time(headers.get("borough-expires"))
        return Document(id, sort, data, wire.read_etag(headers["etag"]), expires, "borough-refresh" in headers)

    return Request(operation, "GET", path + query, read, headers=headers)


def combined_get(names: Sequence[Name], freshness: Mapping[str, str]) -> Request[list[Combined]]:
    """Has what `get` would return for each of these documents, which are in one collection."""
    collection = names[0][0]
    operation = f"get {collection}"

    def found(reply: Reply, name: Name, item: Json) -> Combined:
        if "record" not in item:
            return None if isinstance(from_problem(operation, item["problem"]), DocumentNotFound) else False
        (_, id, sort), record = name, item["record"]
        data = expect(dict, reply.parse(record["text"]) if "text" in record else record["document"])
        # As a router shows a document.
        added = {field: value for field, value in (("id", id), ("sort", sort)) if value and field not in data}
        return Document(id, sort, added | data, wire.read_etag(item["etag"]), wire.read_time(record.get("expires")))

    def read(reply: Reply) -> list[Combined]:
        return [found(reply, name, item) for name, item in zip(names, reply.json()["items"], strict=True)]

    body = join(encoded(ids=[id if sort is None else {"id": id, "sort": sort} for _, id, sort in names]))
    # A router fails the keys that it has not read by then, and returns the others.
    headers = {**freshness, "borough-timeout-ms": "250"}
    # Only a record has the expiry time.
    target = f"/v1/{collection}:batchGet?full=true"
    return Request(operation, "POST", target, read, body, headers, background=True, once=True)


def get_for_cache(name: Name, miss: Miss) -> Request[Found]:
    collection, id, sort = name
    plain = get(collection, id if sort is None else (id, sort), "", miss.headers)

    def read(reply: Reply) -> Found:
        if reply.status == 304:
            if miss.old is None or wire.read_etag(reply.headers["etag"]) != miss.old.etag:
                raise ValueError("the unchanged document has another ETag")
            reply.body = miss.old.body
        return Found(plain.read(reply), reply.body, reply.headers.get("date", ""))

    return Request(plain.operation, plain.method, plain.target, read, headers=plain.headers)


def changed_by(ops: Iterable[Op]) -> list[Scope]:
    """A deletion can cascade to any document with its id."""
    return [op.id if op.action == "delete" else (op.collection, op.id, op.sort) for op in ops if op.action != "check"]


def _document(reply: Reply) -> Json | Unparsed:
    """HTTP's framing shows whether a large one is complete."""
    if len(reply.body) > _EAGER_BYTES_MAX and reply.body.startswith(b"{") and reply.body.endswith(b"}"):
        return Unparsed(reply.body.decode(), reply.parse)
    return expect(dict, reply.json())


def _written(reply: Reply, id: str, sort: str | None, document: Json | Unparsed | None, codec: Codec[T]) -> Written[T]:
    etag, expires = wire.read_etag(reply.headers["etag"]), wire.read_time(reply.headers.get("borough-expires"))
    return Written(id, sort, etag, reply.status == 201, False, expires, document, codec)


def write(op: Op, returning: bool = True) -> Request[Written[Any]]:
    method, suffix = _ROUTES[op.action]
    path = wire.document_path(op.collection, op.id, op.sort)
    operation = f"{op.action} {path[4:]}"
    body = join(op._members) if suffix else next(iter(op._members.values()), None)
    headers = {"if-none-match": "*"} if op._options["ifAbsent"] else {}
    if op._options["ifMatch"]:
        headers["if-match"] = op._options["ifMatch"]
    if not returning:
        headers |= _MINIMAL

    def read(reply: Reply) -> Written[Any]:
        if op.action == "delete":
            return Written(op.id, op.sort, "", False, False, None, None, op._codec)
        withheld = not reply.body and ("borough-body" in reply.headers or "content-type" not in reply.headers)
        return _written(reply, op.id, op.sort, _document(reply) if returning and not withheld else None, op._codec)

    target = path + suffix + wire.query_string(ttl=op._options["ttl"])
    body = body and bounded(operation, body, wire.DOCUMENT_BYTES_MAX)
    return Request(
        operation,
        method,
        target,
        read,
        body,
        headers,
        True,
        lambda _: op._options["ifAbsent"],
        changes=changed_by([op]),
    )


def create(collection: str, codec: Codec[T], value: T, ttl: wire.Ttl | None, returning: bool) -> Request[Written[T]]:
    operation = f"create in {collection}"

    def read(reply: Reply) -> Written[T]:
        document = _document(reply) if returning else None
        if "location" not in reply.headers:
            # A key is `.` or `..`. Unless the id is, the collection must be sorted.
            keys = expect(dict, reply.json())
            sort = keys.get("sort")
            return _written(reply, str(keys["id"]), None if sort is None else str(sort), document, codec)
        id, *rest = map(unquote, reply.headers["location"].rpartition(f"/v1/{collection}/")[2].split("/"))
        return _written(reply, id, rest[0] if rest else None, document, codec)

    body = bounded(operation, codec.encode(value), wire.DOCUMENT_BYTES_MAX)
    target = f"/v1/{collection}" + wire.query_string(ttl=wire.ttl_text(ttl))
    return Request(operation, "POST", target, read, body, {} if returning else _MINIMAL, write=True)


def delete_all(path: str, id: str, erase: bool) -> Request[tuple[int, bool]]:
    def read(reply: Reply) -> tuple[int, bool]:
        step = reply.json()
        return expect(int, step["deleted"]), expect(bool, step["done"])

    body = b'{"erase":true}' if erase else b"{}"
    return Request(f"delete all of {path[4:]}", "POST", f"{path}:deleteAll", read, body, write=True, changes=[id])


def delete_step(op: Op, is_first: bool) -> Request[tuple[Deletion, bool]]:
    def read(reply: Reply) -> tuple[Deletion, bool]:
        step = reply.json()
        return Deletion(expect(int, step["deleted"]), expect(int, step["unset"])), expect(bool, step["done"])

    plain = write(op)
    # A step that cuts a cycle can change the document's version, so only the first compares it.
    body, headers = (b"{}", plain.headers) if is_first else (b'{"skipCheck":true}', {"if-match": "*"})
    target = f"{plain.target}:deleteInSteps"
    return Request(plain.operation, "POST", target, read, body, headers, write=True, changes=[op.id])


def write_many(path: str, members: Mapping[str, bytes], step: str | None) -> Request[tuple[int, list[str]]]:
    """With an idempotency key and no `step`, it only finds the matches."""

    def read(reply: Reply) -> tuple[int, list[str]]:
        body = reply.json()
        warn_of_mistakes(body)
        return expect(int, body["count"]), [expect(str, later) for later in expect(list, body["steps"])]

    verb = "update" if "update" in members else "delete"
    operation = f"{verb} many in {path[4:]}"
    body = bounded(operation, join({**members, **encoded(step=step)}), wire.BATCH_BYTES_MAX)
    return Request(operation, "POST", f"{path}:{verb}Many", read, body, write=step is not None)


def aggregate(path: str, members: Mapping[str, bytes], headers: Mapping[str, str]) -> Request[list[Group]]:
    def read(reply: Reply) -> list[Group]:
        body = reply.json()
        found = expect(list, body["items"])
        warn_of_mistakes(body)
        return [
            Group(expect(dict, item["group"]), expect(dict, item["values"]), expect(dict, item.get("skipped", {})))
            for item in found
        ]

    return Request(f"aggregate {path[4:]}", "POST", f"{path}:aggregate", read, join(members), headers)


def envelope(operation: str, name: str, parts: Sequence[bytes]) -> bytes:
    return bounded(operation, join({name: b"[" + b",".join(parts) + b"]"}), wire.BATCH_BYTES_MAX)


def items(reply: Reply, asked: Sequence[Op | Ref]) -> list[Json]:
    """Results are matched by position, so their keys must be those of the request."""
    found: list[Json] = reply.json()["items"]
    if [(item["id"], item.get("sort")) for item in found] != [(one.id, one.sort) for one in asked]:
        raise ValueError("the items are not those of the request")
    return found


def written_item(op: Op, item: Json) -> Written[Any]:
    if (status := item["status"]) not in (200, 201, 204, 404):
        raise ValueError(f"an item has status {status!r}")
    has_version = status in (200, 201) and (op.action != "check" or "etag" in item)
    etag = wire.read_etag(item["etag"]) if has_version else ""
    return Written(op.id, op.sort, etag, status == 201, status == 404, None, item.get("document"), op._codec)


def transact(ops: Sequence[Op]) -> Request[list[Written[Any]]]:
    # The route for one partition saves a Raft round.
    local = all(op.id == ops[0].id for op in ops) and ops[0].id not in (".", "..")
    return Request(
        "transact",
        "POST",
        (wire.partition_path("partitions", ops[0].id) if local else "/v1") + ":transact",
        lambda reply: list(map(written_item, ops, items(reply, ops))),
        envelope("transact", "ops", [op._in_transaction(with_id=not local) for op in ops]),
        write=True,
        if_absent=lambda position: position is not None and ops[position]._options["ifAbsent"],
        changes=changed_by(ops),
    )


def snapshot(refs: Sequence[Ref]) -> Request[list[Document[Json] | None]]:
    if any(ref._fields is not None for ref in refs):
        raise InvalidRequest("a snapshot reads whole documents; `fields` needs batch_get")
    if any(ref._expand for ref in refs):
        raise InvalidRequest("a snapshot reads only the documents that it names; `expand` needs batch_get")
    ops = [encoded(collection=ref.collection, id=ref.id, sort=ref.sort, get=True, **{"if": ref._where}) for ref in refs]

    def read(reply: Reply) -> list[Document[Json] | None]:
        return [None if item["status"] == 404 else read_document(item) for item in items(reply, refs)]

    return Request("snapshot", "POST", "/v1:transact", read, envelope("snapshot", "ops", list(map(join, ops))))
