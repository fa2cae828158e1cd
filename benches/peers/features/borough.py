"""Borough: one `borough serve` without TLS, called through REST, the clients and the command line."""

import functools
import json
import os
import re
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import cluster
from features.data import NUMBERS, Index, Json
from features.system import Commands, Driver, Local, System, Table, lines
from processes import Failed, Servers
from program import BOROUGH_DRIVERS

TIMEOUT_MS = 60_000
JOB_SECONDS_MAX = 1800
# The caches of a machine with this much memory. The memory budget and the buffers follow them.
MEMORY_BYTES, CACHE_BYTES = 2 << 30, 256 << 20


def condition(call: Json) -> str | None:
    def test(field: str, operator: str, value: Any) -> str:
        text = json.dumps(value)
        forms = {
            "words": f"WORDS({field}) MATCH {text}",
            "in": f"{field} IN ({text[1:-1]})",
            "contains": f"{field}:{text}",
        }
        return forms.get(operator, f"{field} {operator} {text}")

    return " AND ".join(test(*one) for one in call.get("where", [])) or None


def order(call: Json) -> str | None:
    return f"{call['order_by']}{' desc' * call.get('descending', False)}" if "order_by" in call else None


def addition(call: Json) -> Json:
    return {"add": {call["field"]: call["amount"]}}


def definition(index: Index) -> Json:
    def field(name: str) -> Json:
        kind = "words" if index.kind == "words" else "number" if name in NUMBERS else "string"
        return {"field": name, "type": kind, "array": index.kind == "array"}

    return {"fields": list(map(field, index.fields)), "unique": index.kind == "unique"}


def row(call: Json, item: Json) -> Any:
    """A query's item, as the drivers return it."""
    return [item["document"], item["expanded"]] if "expand" in call else item["document"]


def wait(is_done: Callable[[], bool], seconds: float) -> None:
    """Asks less and less often, because the server's answers count as part of the job."""
    start = time.monotonic()
    while not is_done():
        if (waited := time.monotonic() - start) > JOB_SECONDS_MAX:
            raise Failed(f"a job has not ended within {JOB_SECONDS_MAX} s")
        time.sleep(max(seconds, waited / 20))


class Link:
    """One connection, whose writes carry idempotency keys as those of the clients do."""

    def __init__(self, address: str) -> None:
        self.connection = HTTPConnection(address, timeout=2 * TIMEOUT_MS / 1000)

    def send(self, method: str, path: str, body: Json | None = None, is_write: bool = False) -> Any:
        headers = {"Content-Type": "application/json", "Borough-Timeout-Ms": str(TIMEOUT_MS)}
        if is_write:
            headers["Idempotency-Key"] = f"borough-random-{time.time_ns() // 10**6:012x}{secrets.token_hex(10)}"
            headers["Prefer"] = "return=minimal"
        members = {name: value for name, value in (body or {}).items() if value is not None}
        if method == "GET":
            self.connection.request(method, f"{path}?{urlencode(members)}".rstrip("?"), headers=headers)
        else:
            text = None if body is None else json.dumps(members, separators=(",", ":")).encode()
            self.connection.request(method, path, text, headers)
        response = self.connection.getresponse()
        reply = response.read()
        if response.status >= 300:
            raise Failed(f"{method} {path}: {reply.decode()[:1000]}")
        return json.loads(reply or "null")

    def write(self, path: str, body: Json) -> Any:
        reply = self.send("POST", path, body, is_write=True)
        if failed := [item for item in reply.get("items", []) if item.get("status", 200) >= 300]:
            raise Failed(f"{path}: {failed[0]}")
        return reply

    def items(self, method: str, path: str, body: Json, limit: int | None = None) -> list[Any]:
        """Reads pages until there are no more, or it has `limit` items."""
        items: list[Any] = []
        while limit is None or len(items) < limit:
            page = self.send(method, path, body)
            items += page["items"]
            if not page.get("nextPageToken"):
                break
            body = body | {"pageToken": page["nextPageToken"]}
        return items[:limit]

    def build(self, table: Table, indexes: Sequence[Index]) -> None:
        paths = {f"/admin/v1/collections/{table.name}/indexes/{index.name}": index for index in indexes}
        for path, index in paths.items():
            self.send("PUT", path, definition(index))
        wait(lambda: all(self.send("GET", path)["state"] == "ready" for path in paths), 0.05)


class Rest(Local):
    lacks = frozenset({"transaction", "import", "export", "expire"})

    def __init__(self, address: str) -> None:
        self.address = address
        self.links: dict[int, Link] = {}

    def prepare(self, table: Table, lanes: list[list[Json]]) -> None:
        # The server may have closed idle connections.
        for link in self.links.values():
            link.connection.close()
        super().prepare(table, lanes)

    def translate(self, table: Table, call: Json, lane: int) -> Callable[[], Any]:
        return functools.partial(self.call, self.links.setdefault(lane, Link(self.address)), table, call)

    def call(self, link: Link, table: Table, call: Json) -> Any:
        path = f"/v1/{table.name}" + (f"/{call['id']}" if "id" in call else "")
        matches = {"filter": condition(call), "scan": call.get("scan")}
        match call["op"]:
            case "get":
                return [link.send("GET", path)]
            case "put" | "patch" | "delete":
                return link.send(call["op"].upper(), path, call.get("document") or call.get("merge"), is_write=True)
            case "add" | "edit":
                return link.send("POST", f"{path}:update", addition(call), is_write=True)
            case "batch_get":
                return [item["document"] for item in link.items("POST", f"{path}:batchGet", {"ids": call["ids"]})]
            case "batch_write":
                puts = [{"put": {"id": put["id"], "document": put["document"]}} for put in call["writes"]]
                return link.write(f"{path}:batchWrite", {"writes": puts})
            case "transact":
                ops = [{"collection": table.name, "id": write["id"]} | addition(write) for write in call["writes"]]
                return link.write("/v1:transact", {"ops": ops})
            case "list":
                return link.items("GET", path, {"pageSize": call["page_size"]})
            case "query":
                body = matches | {name: call.get(name) for name in ("skip", "fields", "expand")}
                body |= {"orderBy": order(call), "pageSize": call.get("page_size", call.get("limit"))}
                return [row(call, item) for item in link.items("POST", f"{path}:query", body, call.get("limit"))]
            case "count":
                return [link.send("GET", f"{path}:count", matches)["count"]]
            case "aggregate":
                body = matches | {"groupBy": call.get("group_by"), "select": call["select"]}
                body |= {"orderBy": order(call), "limit": call.get("limit")}
                return link.items("POST", f"{path}:aggregate", body)
            case "update_many" | "delete_many":
                body = matches | {"update": addition(call) if "field" in call else None}
                steps: list[str | None] = [None]
                while steps:
                    steps[:1] = link.write(f"{path}:{call['op'][:6]}Many", body | {"step": steps[0]})["steps"]
            case "delete_all":
                while not link.write(f"{path}:deleteAll", {})["done"]:
                    pass
            case "index":
                link.build(table, [call["index"]])
            case "watch":
                events = link.items("GET", f"{path}:watch", {"from": call["from"]}, call["count"])
                return [event["data"]["document"] for event in events]
            case "work":
                queue, left = {"subscription": table.name}, call["count"]
                while left:
                    jobs = link.send("POST", f"{path}:pull", queue | {"max": 10, "wait": "10s"})["items"]
                    if not jobs:
                        raise Failed(f"{left} jobs have not arrived")
                    link.send("POST", f"{path}:acknowledge", queue | {"ackIds": [job["ackId"] for job in jobs]})
                    left -= len(jobs)
        return None


class Library(Driver):
    lacks = frozenset({"import", "export", "index", "expire"})

    def translate(self, table: Table, call: Json) -> Json:
        named = {"collection": table.name}
        writes = [write | named for write in call.get("writes", [])]
        # The peers' writes return no document either.
        return call | named | {"minimal": True, "subscription": table.name, "writes": writes}

    def results(self) -> list[Any]:
        def rows(call: Json, result: Any) -> Any:
            match call["op"]:
                case "get":
                    return [result["document"]]
                case "batch_get":
                    return [found["document"] for found in result]
                case "count":
                    return [result]
                case "watch":
                    return [event["document"] for event in result["events"]]
            return result

        return list(map(rows, (call for calls in self.lanes for call in calls), super().results()))


class CommandLine(Commands):
    lacks = frozenset({"batch_get", "batch_write", "transact", "transaction", "work"})

    def __init__(self, borough: "Borough") -> None:
        self.borough = borough

    def translate(self, table: Table, call: Json, lane: int) -> Callable[[], Any]:
        if call["op"] == "expire":
            return self.borough.expire(table)
        words, body = self.command(table, call)
        stdin = json.dumps(body, separators=(",", ":")) if body else ""

        def run() -> Any:
            printed = self.borough.command(*words, stdin=stdin)
            match call["op"]:
                case "export":
                    return [len(printed)]
                case "query":
                    return [row(call, json.loads(line)) for line in printed]
                case "watch":
                    return [json.loads(line)["data"]["document"] for line in printed]
                case "get" | "list" | "count" | "aggregate":
                    return list(map(json.loads, printed))
            return None

        return run

    def command(self, table: Table, call: Json) -> tuple[list[object], Json | None]:
        """The arguments, and what goes to standard input."""
        name, key = table.name, call.get("id")
        match operation := call["op"]:
            case "get" | "delete":
                return [operation, name, key], None
            case "put" | "patch":
                return [operation, name, key, "-"], call.get("document") or call["merge"]
            case "add" | "edit":
                return ["update", name, key, "-"], addition(call)
            case "update_many":
                return ["update-many", name, "-", *self.flags(call)], addition(call)
            case "delete_many":
                return ["delete-many", name, "--yes", *self.flags(call)], None
            case "delete_all":
                return ["delete-all", key, "--collection", name, "--yes"], None
            case "import":
                return ["import", name, call["source"].file(self.borough.files)], None
            case "watch":
                return ["watch", name, "--from", call["from"], "--limit", call["count"]], None
            case "index":
                index = call["index"]
                fields = [f"--field={field['field']}:{field['type']}" for field in definition(index)["fields"]]
                return [
                    "index",
                    "create",
                    name,
                    index.name,
                    "--wait",
                    *fields,
                    *["--unique"] * (index.kind == "unique"),
                ], None
        return [operation, name, *self.flags(call)], None

    @staticmethod
    def flags(call: Json) -> Iterator[str]:
        expand = [f"{reference}.{field}" for reference, fields in call.get("expand", {}).items() for field in fields]
        values = {"partition": call.get("id"), "filter": condition(call), "order-by": order(call)}
        values |= {"skip": call.get("skip"), "limit": call.get("limit")}
        values |= {"fields": ",".join(call.get("fields", [])), "expand": ",".join(expand)}
        yield from (f"--{flag}={value}" for flag, value in values.items() if value)
        yield from ["--scan"] * call.get("scan", False)
        yield from (f"--group-by={field}" for field in call.get("group_by", []))
        for name, value in call.get("select", {}).items():
            [(function, field)] = value.items()
            yield f"--select={name}={function}" + ("" if field is True else f":{field}")


class Borough(System):
    def __init__(
        self, name: str, servers: Servers, files: Path, binary: Path, rust_driver: Path, has_default_caches: bool
    ) -> None:
        super().__init__(name, servers, files)
        self.binary, self.load_seconds = binary, 0.0
        self.address, self.admin, grpc = (f"127.0.0.1:{cluster.free_port()}" for _ in range(3))
        settings = {"router.listen": self.address, "admin-listen": self.admin, "listen": grpc}
        settings["router.drain-delay"] = "0s"
        if has_default_caches:
            self.memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        else:
            self.memory_bytes = MEMORY_BYTES
            settings |= dict.fromkeys(("cache-bytes", "engine-cache-bytes"), str(CACHE_BYTES))
        directory = Path(servers.directory, name)
        command = [
            binary,
            "serve",
            "--data-dir",
            directory,
            *(f"--set={key}={value}" for key, value in settings.items()),
        ]
        url = servers.enter(
            cluster.server(command, directory.with_suffix(".out"), "ready", cluster.environment(), servers.spawn)
        )
        [self.process] = servers.started
        self.environment = cluster.environment(BOROUGH_ROUTER=url)
        drivers = {**BOROUGH_DRIVERS, "rust": [rust_driver]}
        client = {"name": name, "routers": [url], "deadline_ms": TIMEOUT_MS}
        self.clients = {interface: Library(servers, driver, client) for interface, driver in drivers.items()}
        self.clients |= {"rest": Rest(self.address), "cli": CommandLine(self)}

    def command(self, *words: object, stdin: str = "") -> list[bytes]:
        return lines([self.binary, *words], stdin, self.environment)

    def fill(self, table: Table) -> None:
        name, collection, file = table.name, table.collection, table.collection.file(self.files)
        self.command(
            "collection",
            "create",
            name,
            *["--sort-key"] * collection.is_sorted,
            *["--changes=after"] * collection.has_changes,
        )
        if collection.is_queue:
            self.command("subscription", "create", name, "--collection", name, "--type", "created")
        start = time.monotonic()
        if collection.count:
            self.command("import", name, file, *["--sort=sort"] * collection.is_sorted)
        link = Link(self.address)
        link.build(table, collection.indexes)
        link.connection.close()
        self.load_seconds = time.monotonic() - start
        if table.depots:
            self.command("reference", "create", name, "depot", "--field", "depot", "--to", table.depots)

    def swept(self) -> float:
        found = re.search(
            r"^borough_swept_documents_total (\S+)", cluster.call(f"http://{self.admin}/metrics").text, re.MULTILINE
        )
        return float(found[1]) if found else 0

    def expire(self, table: Table) -> Callable[[], None]:
        """Makes all documents expire, and returns just before they do. What it returns waits until they are removed."""
        due, goal = time.time() + 1 + 2 * self.load_seconds, self.swept() + table.collection.count
        documents = table.collection.file(self.files).read_text()
        documents = documents.replace('{"id":', f'{{"due":{int(due * 1000)},"id":')
        self.command("import", table.name, "-", "--format=ndjson", "--replace", "--expires=due", stdin=documents)
        if (early := due - 0.1 - time.time()) < 0:
            raise Failed("the documents expired during their import, so the machine is too busy")
        time.sleep(early)
        return lambda: wait(lambda: self.swept() >= goal, 0.25)

    def peak_bytes(self) -> int:
        """The server's most resident memory since the last call."""
        folder = Path(f"/proc/{self.process.pid}")
        [kibibytes] = re.findall(r"VmHWM:\s*(\d+)", (folder / "status").read_text())
        (folder / "clear_refs").write_text("5")
        return int(kibibytes) << 10
