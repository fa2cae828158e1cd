"""Makes the scenarios' calls with the Python client: the synchronous one, or with `--asyncio` the other.

`--httpx` selects that transport. README.md in the folder above describes the protocol.

Both clients have the same methods, so one function makes the calls of either. For the synchronous client it runs in a
thread of its own, and never has anything to await.
"""

import asyncio
import functools
import inspect
import json
import logging
import operator
import sys
import threading
import time
import traceback
from collections.abc import Awaitable
from typing import Any, TypeVar, cast

import borough

T = TypeVar("T")
Call = dict[str, Any]
Client = borough.Client | borough.AsyncClient

TESTS = {
    "=": operator.eq,
    "!=": operator.ne,
    ">=": operator.ge,
    "<": operator.lt,
    "in": borough.Field.is_in,
    "contains": borough.Field.contains,
}
IS_ASYNC = "--asyncio" in sys.argv
output = threading.Lock()
# By id: the calls that wait for `replay`, or the results that have replaced them.
held: dict[str, list[Any]] = {}


async def done(result: T | Awaitable[T]) -> T:
    return cast(T, await result if inspect.isawaitable(result) else result)


@functools.cache
def connect(text: str) -> Client:
    settings = json.loads(text)
    kind = borough.AsyncClient if IS_ASYNC else borough.Client
    options = {name: settings[name] for name in ("token", "cache_bytes", "follow_leader") if name in settings}
    options["transport"] = "httpx" if "--httpx" in sys.argv else "socket"
    client = kind(settings["routers"], timeout=settings["deadline_ms"] / 1000, **options)
    return client.session(settings["session"] or None) if "session" in settings else client


def found(document: borough.Document[Any] | borough.Written[Any] | None) -> Any:
    expires = document and document.expires and int(document.expires.timestamp())
    return document and {"etag": document.etag, "document": document.data, "expires": expires}


def arguments(write: Call) -> dict[str, Any]:
    """The arguments after the key, which a collection and its `ops` share."""
    names = {"document": "value"} | {name: name for name in ("merge", "append", "or_create", "if_match", "if_absent")}
    values = {name: write[member] for member, name in names.items() if member in write}
    if "amount" in write:
        values["amounts" if write["op"] == "add" else "add"] = {write["field"]: write["amount"]}
    if "at_least" in write:
        values["at_least"] = {write["field"]: write["at_least"]}
    return values


def key_of(call: Call) -> Any:
    return (call["id"], call["sort"]) if "sort" in call else call.get("id")


def operations(client: Client, call: Call) -> list[borough.Op]:
    def operation(write: Call) -> Any:
        ops = client.collection(write.get("collection") or call["collection"]).ops
        return getattr(ops, write["op"])(key_of(write) or call["id"], **arguments(write))

    return [operation(write) for write in call["writes"]]


def where(call: Call) -> Any:
    def condition(field: str, name: str, value: Any) -> Any:
        if name == "words":
            return borough.matches(field.split(","), value)
        return cast(Any, TESTS[name])(borough.Field(field), value)

    conditions = [condition(*test) for test in call.get("where", [])]
    return functools.reduce(operator.and_, conditions) if conditions else None


def order(call: Call) -> Any:
    return borough.Field(call["order_by"]).desc() if call.get("descending") else call.get("order_by")


def given(call: Call, *names: str) -> dict[str, Any]:
    return {name: call[name] for name in names if name in call}


async def run(client: Client, call: Call) -> Any:
    documents: Any = client.collection(call.get("collection", "unused"))
    key = key_of(call)
    timeout = call["deadline_ms"] / 1000 if "deadline_ms" in call else None
    keyed: dict[str, Any] = {"timeout": timeout, "idempotency_key": call.get("key")}
    match call["op"]:
        case "hold":
            earlier, held[key] = held.get(key, []), call["calls"]
            return earlier
        case "replay":
            held[key] = [await run(client, one) for one in held[key]]
            return None
        case "together" if IS_ASYNC:
            abandoned = asyncio.gather(*(result_of(client, one) for one in call.get("abandoned", [])))
            answers = await asyncio.gather(*(result_of(client, one) for one in call["calls"]))
            abandoned.cancel()
            return answers
        case "get":
            return found(await done(documents.get(key, max_stale=call.get("max_stale_seconds"), timeout=timeout)))
        case "put" | "patch" | "add" | "edit" if call.get("minimal"):
            return (await done(getattr(documents, call["op"])(key, **arguments(call), returning=False))).etag
        case "put":
            ttl = call["ttl_ms"] / 1000 if "ttl_ms" in call else None
            written = await done(documents.put(key, ttl=ttl, **arguments(call), **keyed))
            return {"created": written.created, "etag": written.etag}
        case "create":
            return {"id": (await done(documents.create(call["document"], **keyed))).id}
        case "patch" | "add" | "edit":
            return found(await done(getattr(documents, call["op"])(key, **arguments(call), **keyed)))
        case "delete" | "delete_all":
            return await done(getattr(documents, call["op"])(key, **arguments(call), **keyed))
        case "erase":
            return await done(documents.delete_all(call["id"], erase=True, **keyed))
        case "modify":
            field = call["field"]
            update = documents.update(key, lambda old: old | {field: old.get(field, 0) + 1}, timeout=timeout)
            return found(await done(update))
        case "batch_get":
            return [found(document) for document in await done(documents.batch_get(call["ids"], timeout=timeout))]
        case "batch_write":
            try:
                results: Any = await done(client.batch_write(operations(client, call), **keyed))
            except borough.BatchError as error:
                results = error.results
            return [failure(result) if isinstance(result, Exception) else {"ok": True} for result in results]
        case "transact":
            return len(await done(client.transact(operations(client, call), **keyed)))
        case "transaction":
            return await done(client.transaction(adding_up(client, call), timeout=timeout))
        case "update_many" | "delete_many":
            return await done(getattr(documents, call["op"])(where(call), **arguments(call), timeout=timeout))
        case "snapshot":
            return [found(document) for document in await done(client.snapshot(map(documents.ref, call["ids"])))]
        case "list":
            scope = documents if key is None else documents.partition(key)
            listing = scope.list(reverse=call.get("descending", False), page_size=call.get("page_size"))
            return [item.data for item in await done(listing.all())]
        case "query":
            options = given(call, "page_size", "limit", "skip", "scan", "expand")
            query = documents.query(where(call), order_by=order(call), **options)
            items = await done((query.select(*call["fields"]) if "fields" in call else query).all())
            return [[item.data, item.expanded] if "expand" in call else item.data for item in items]
        case "aggregate":
            options = given(call, "group_by", "select", "limit", "scan")
            groups = await done(documents.aggregate(where(call), order_by=order(call), **options))
            return [{"group": one.group, "values": one.values} for one in groups]
        case "count":
            return await done(documents.count(where(call)))
        case "session_token":
            return client.session_token
        case "watch":
            watch = await done(documents.watch(start=call.get("from", "now"), token=call.get("token")))
            changes = [await anext(watch) if IS_ASYNC else next(watch) for _ in range(call["count"])]
            events = [{"type": change.kind, "id": change.id, "document": change.document} for change in changes]
            return {"events": events, "token": watch.token}
        case "work":
            return await work(client, call)
    raise ValueError(f"unknown call {call['op']}")


def adding_up(client: Client, call: Call) -> Any:
    """The function of a transaction."""

    def documents(named: Call) -> Any:
        return client.collection(named.get("collection") or call["collection"])

    async def function(tx: Any) -> int:
        read = [await done(tx.get(documents(call), id)) for id in call["ids"]]
        total: int = sum(document.data[call["field"]] for document in read if document)
        for named in call.get("reads", []):
            await done(tx.get(documents(named), key_of(named)))
        for write in call["writes"]:
            values = {"value": write["document"] | {call["field"]: total}} if write["op"] == "put" else arguments(write)
            getattr(tx, write["op"])(documents(write), key_of(write), **values)
        return total

    def at_once(tx: Any) -> Any:
        try:
            function(tx).send(None)
        except StopIteration as end:
            return end.value

    return function if IS_ASYNC else at_once


async def work(client: Client, call: Call) -> list[Any]:
    started: set[str] = set()
    handled: list[Any] = []
    stop: Any = asyncio.Event() if IS_ASYNC else threading.Event()

    def begin(job: borough.Job[Any]) -> float:
        if job.attempt > call.get("failures", 0):
            started.add(job.id)
            if len(started) == call["count"]:
                stop.set()
        return float(call.get("handle_ms", 0) / 1000)

    def end(job: borough.Job[Any]) -> None:
        handled.append({"id": job.id, "attempt": job.attempt})
        if job.attempt <= call.get("failures", 0):
            raise RuntimeError("this attempt is meant to fail")

    def handle(job: borough.Job[Any]) -> None:
        time.sleep(call.get("pause_ms", 0) / 1000)
        time.sleep(begin(job))
        end(job)

    async def handle_async(job: borough.Job[Any]) -> None:
        await asyncio.sleep(call.get("pause_ms", 0) / 1000)
        await asyncio.sleep(begin(job))
        end(job)

    subscription = client.subscription(call["subscription"])
    await done(subscription.run(handle_async if IS_ASYNC else handle, lease=call["lease_ms"] / 1000, stop=stop))
    return handled


def failure(error: Exception) -> Any:
    """Any other error than the client's own has no outcome, and so matches no expectation."""
    if not isinstance(error, borough.BoroughError):
        return {"crash": "".join(traceback.format_exception(error))}
    members = {name: getattr(error, name) for name in ("outcome", "type", "field", "op", "rule", "count")}
    return {"error": members | {"id": error.stopped_at, "key": error.idempotency_key, "message": str(error)}}


async def result_of(client: Client, call: Call) -> Any:
    try:
        return {"ok": await run(client, call)}
    except Exception as error:  # noqa: BLE001 - the scenario reports it
        return failure(error)


async def answer(line: str) -> None:
    request = json.loads(line)
    result = await result_of(connect(json.dumps(request["client"])), request["call"])
    with output:
        print(json.dumps({"number": request["number"], "result": result}), flush=True)


def answer_in_thread(line: str) -> None:
    # One step runs the whole coroutine, because nothing in it suspends.
    next(answer(line).__await__(), None)


async def main() -> None:
    logging.disable()
    async with asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            if IS_ASYNC:
                tasks.create_task(answer(line))
            else:
                threading.Thread(target=answer_in_thread, args=[line], daemon=True).start()


if __name__ == "__main__":
    asyncio.run(main())
