"""Compares generated writes with PostgreSQL's foreign keys, and `expand` with its joins, while a shard splits.

After each request, both must have the same outcome, and the same documents under the ids that it named.
Some writes go through the clients, some are by filter, and some race with a change of `onDelete`.
"""

import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import drivers
from check import Borough
from cluster import Response, dev
from psql import postgres
from relations import ATTEMPT, ON_DELETE, SORT_KEYS, Reference, Schema, State, Verdict
from trial import (
    Action,
    Coverage,
    Fault,
    Json,
    Key,
    Request,
    Write,
    WriteMany,
    batch,
    check_replicas,
    expect,
    items,
    kind_of,
    new_key,
    parser_of,
    plain,
    transaction,
)

SHARDS = 4
ACTIONS: list[Action] = ["put", "put", "patch", "patch", "delete", "delete", "delete"]
COVERED = [
    *[f"{form} {end}" for form in ("plain", "batch", "transaction", "across shards") for end in ("applied", "refused")],
    *["missing-reference", "still-referenced", "absent", "deleteAll", "target written later", "refusal repeated"],
    *[
        "cascade",
        "cascade by an element",
        "cascade from an owner",
        "cascade in one collection",
        "unset",
        "unset element",
    ],
    *["chain", "cycle", "diamond", "restrict below a cascade", "restrict lifted", "cascade across shards"],
    *["expanded target", "expanded array", "expanded fields", "expanded null", "expanded across ids"],
    *["expanded get", "expanded query", "expanded without its field", "bad definition"],
    *[f"{name} {form} applied" for name in drivers.NAMES for form in ("batch", "transaction")],
    *["changed action", "deletion during a change", "deletion after a change"],
    *["deleteMany applied", "deleteMany refused", "updateMany applied", "updateMany refused"],
]


class Run:
    """One schema in both systems."""

    def __init__(
        self, borough: Borough, clients: list[drivers.Driver], schema: Schema, random: Random, coverage: Coverage
    ) -> None:
        self.clients = clients
        self.borough, self.schema, self.random, self.coverage = borough, schema, random, coverage
        self.state = State({}, {}, [])
        self.shards: dict[str, str] = {}
        self.history: list[object] = []

    def create(self) -> None:
        """Some references see every write, and the others must check the first documents."""
        borough, schema = self.borough, self.schema
        for table in schema.tables:
            borough.require("PUT", f"/admin/v1/collections/{table.name}", {"sortKey": table.is_sorted})
        early = [reference for reference in schema.references if self.random.random() < 0.5]
        self.define(early)
        for id_ in schema.ids:
            self.transact(self.filling(id_))
            self.shards[id_] = borough.send("GET", schema.keys(id_)[0].path).headers["Borough-Shard"]
        self.define([reference for reference in schema.references if reference not in early])
        self.compare_all()

    def define(self, references: list[Reference]) -> None:
        paths = [f"/admin/v1/collections/{it.source.name}/references/{it.name}" for it in references]
        for path, reference in zip(paths, references, strict=True):
            self.borough.require("PUT", path, reference.definition)
        for path, reference in zip(paths, references, strict=True):
            self.borough.wait(path, "enforced" if reference.action else "declared")

    def value(self, reference: Reference) -> Any:
        def one() -> str | int | None:
            key = self.random.choice(SORT_KEYS if reference.target.is_sorted else self.schema.ids)
            return self.random.choice([key] * 4 + [int(key) if key.isdigit() else key, None])

        if reference.is_array and self.random.random() < 0.9:
            return [one() for _ in range(self.random.choice([0, 1, 1, 2, 3]))]
        return None if reference.is_array else one()

    def write(self, key: Key, action: Action, if_exists: bool = False) -> Write:
        if action == "delete":
            return Write(action, key, None, if_exists)
        body: Json = {"n": self.random.randrange(10**6)}
        for reference in self.schema.references_of(key.collection):
            if reference.is_stored and self.random.random() < 0.7:
                body[reference.field] = self.value(reference)
        return Write(action, key, body, if_exists)

    def filling(self, id_: str) -> list[Write]:
        """Writes every key of the id, in any order. Nothing else could create a cycle of documents from nothing."""
        keys = self.schema.keys(id_)
        return [self.write(key, "put") for key in self.random.sample(keys, len(keys))]

    def writes(self, keys: list[Key], count: int, may_skip: bool = False) -> list[Write]:
        """Each has another key, and most find their document."""
        made = []
        for key in self.random.sample(keys, min(count, len(keys))):
            action = self.random.choice(ACTIONS) if key in self.state.documents or self.random.random() < 0.2 else "put"
            made.append(self.write(key, action, may_skip and action != "put" and self.random.random() < 0.5))
        return made

    def step(self) -> None:
        random, schema = self.random, self.schema
        ids, choice = random.sample(schema.ids, random.choice([1, 2, 3])), random.random()
        own, keys = schema.keys(ids[0]), [key for id_ in ids for key in schema.keys(id_)]
        if sum(key in self.state.documents for key in own) < len(own) * 0.6 and random.random() < 0.7:
            ids = ids[:1]
            self.transact(self.filling(ids[0]))
        elif choice < 0.25 and (targets := [edge.target for edge in self.state.edges if edge.target.id == ids[0]]):
            ids = ids[:1]
            self.send_plain(Write("delete", random.choice(targets)))
        elif choice < 0.45:
            ids = ids[:1]
            self.send_plain(self.writes(own, 1)[0])
        elif choice < 0.6:
            table = random.choice(schema.tables)
            self.send_batch(self.writes([key for key in keys if key.collection == table.name], random.randint(2, 4)))
        elif choice < 0.98:
            self.transact(self.writes(keys, random.randint(2, 4), may_skip=True))
        else:
            self.delete_all(ids[0])
        self.compare_ids(ids)
        if random.random() < 0.2:
            self.compare_get()
            self.compare_query(random.choice(schema.tables).name, random.choice([None, ids[0]]))

    def dependent_writes(self, id_: str) -> list[Write]:
        """They include the deletion of a target and a write of its referrer, so their order matters."""
        writes = {write.key: write for write in self.writes(self.schema.keys(id_), self.random.randint(1, 4))}
        if edges := [edge for edge in self.state.edges if edge.target.id == id_]:
            _, source, target = self.random.choice(edges)
            writes |= {source: self.write(source, self.random.choice(ACTIONS)), target: Write("delete", target)}
        return self.random.sample(list(writes.values()), len(writes))

    def client_step(self) -> None:
        client, id_ = self.random.choice(self.clients), self.random.choice(self.schema.ids)
        if self.random.random() < 0.5:
            self.client_batch(client, self.dependent_writes(id_))
        else:
            self.client_transaction(client, self.dependent_writes(id_))
        self.compare_ids([id_])

    def client_batch(self, client: drivers.Driver, writes: list[Write]) -> None:
        self.history.append((client.name, "batch", writes))
        for write, problem in zip(writes, client.batch(writes), strict=True):
            # Only the Rust client reports that there was nothing to delete.
            may_skip = write.action == "delete" and client.name != "rust"
            self.judge(f"{client.name} batch", [replace(write, if_exists=may_skip)], problem)

    def client_transaction(self, client: drivers.Driver, writes: list[Write]) -> None:
        stored = [key for key in self.schema.keys(writes[0].key.id) if key in self.state.documents]
        reads = self.random.sample(stored, self.random.randint(0, len(stored)))
        writes = [
            replace(it, body=it.body | drivers.ADDED) if it.body else replace(it, if_exists=True) for it in writes
        ]
        self.history.append((client.name, "transaction", reads, writes))
        # Once its own cascade has deleted a document that it has read, a transaction cannot put that back.
        expected = [replace(it, needs_document=it.key in reads) for it in writes]
        self.judge(f"{client.name} transaction", expected, client.transaction(reads, writes))

    def write_many(self) -> None:
        """It is not atomic, so PostgreSQL gets the writes that Borough has made, and must refuse the one that it has not."""
        random, id_ = self.random, self.random.choice(self.schema.ids)
        table, least = random.choice(self.schema.tables), random.choice([0, 0, 300_000])
        before = {key: it for key in table.keys(id_) if (it := self.state.documents.get(key)) and it["n"] >= least}
        scope, test = (f"/{id_}", "") if table.is_sorted else ("", f' AND id = "{id_}"')
        body: Json = {"filter": f"n >= {least}{test}", "strict": False}
        patch = self.write(table.keys(id_)[0], random.choice(["patch", "delete"])).body
        if patch:
            body["update"] = {"merge": {name: it for name, it in patch.items() if name != "n"}, "add": {"n": 1}}
        write = WriteMany(self.borough, f"/v1/{table.name}{scope}", body)
        self.history.append(str(write))
        count = write.finish()
        left = {
            key: Write("patch", key, patch | {"n": old["n"] + 1}) if patch else Write("delete", key, if_exists=True)
            for key, old in before.items()
        }
        made = [left.pop(key) for key, old in before.items() if self.is_written(key, old, patch is None)]
        expect(self.schema.attempt(made), Verdict(False, []), f"PostgreSQL's verdict on {made}")
        self.state = self.schema.state()
        # A cascade may take a match first.
        expect(count == len(made) or (not patch and 0 < count < len(made)), True, f"the count {count} of {made}")
        form = "updateMany" if patch else "deleteMany"
        if write.problem:
            stopped = Key(table.name, **write.problem.get("stoppedAt", {"id": ""}))
            expect(stopped in left, True, f"{write.problem} names one of {list(left)}")
            self.judge(form, [left[stopped]], write.problem)
        else:
            expect(left, {}, "the matches that were not written")
            self.coverage.add(*[f"{form} applied"] * bool(made))
        self.compare_ids([id_])

    def is_written(self, key: Key, old: Json, is_deletion: bool) -> bool:
        response = self.borough.send("GET", key.path)
        return response.status == 404 if is_deletion else bool(response.json()["n"] != old["n"])

    def change_action(self) -> None:
        """Until the change is complete, a deletion may follow either action, but never neither."""
        if not self.state.edges:
            return
        old = self.random.choice(self.state.edges).reference
        actions = [it for it in ON_DELETE if it != old.action and (it != "unset" or old.is_stored)]
        new = replace(old, action=self.random.choice(actions))
        self.history.append((old.name, "changes from", old.action, "to", new.action))

        def deletion() -> Write | None:
            targets = [edge.target for edge in self.state.edges if edge.reference.name == old.name]
            return Write("delete", self.random.choice(targets)) if targets else None

        with ThreadPoolExecutor(1) as thread:
            change = thread.submit(self.define, [new])
            for _ in range(2):
                if write := deletion():
                    self.race(write, old, new)
            change.result()
        self.schema.change(new.name, new.action)
        self.state = self.schema.state()
        self.coverage.add("changed action")
        self.transact(self.filling(self.random.choice(self.schema.ids)))
        if write := deletion():
            self.send_plain(write)
            self.compare_ids([write.key.id])
            self.coverage.add("deletion after a change")

    def race(self, write: Write, old: Reference, new: Reference) -> None:
        response, keys = self.send(plain(write)), self.schema.keys(write.key.id)
        found = self.borough.require("POST", "/v1:batchGet", {"keys": [key.named for key in keys]})["items"]
        problem = response.json() if response.status >= 300 else None
        self.schema.change(old.name, old.action)
        as_before = self.schema.state(supposing=[write]).documents
        is_old = [item.get("document") for item in found] == list(map(as_before.get, keys))
        # Both actions may refuse, for different references.
        if is_old and problem:
            is_old = any(name in problem["detail"] for name in self.schema.attempt([write]).broken)
        if not is_old:
            self.schema.change(new.name, new.action)
        self.judge("plain", [write], problem)
        self.compare_ids([write.key.id])
        self.coverage.add("deletion during a change")

    def send(self, request: Request) -> Response:
        self.history.append(request)
        key = new_key()
        response = self.borough.send(*request, key=key)
        if response.status == 409 and self.random.random() < 0.2:
            again = self.borough.send(*request, key=key)
            expect(kind_of(again.json()), kind_of(response.json()), "a retry got another error")
            self.coverage.add("refusal repeated")
        return response

    def send_plain(self, write: Write) -> None:
        response = self.send(plain(write))
        self.judge("plain", [write], response.json() if response.status >= 300 else None)

    def send_batch(self, writes: list[Write]) -> None:
        response = self.send(batch(writes))
        expect(response.status, 200, response.text)
        for write, item in zip(writes, response.json()["items"], strict=True):
            self.judge("batch", [write], item.get("problem"))

    def transact(self, writes: list[Write]) -> None:
        response = self.send(transaction(writes))
        form = "across shards" if len({self.shards.get(write.key.id) for write in writes}) > 1 else "transaction"
        self.judge(form, writes, response.json() if response.status >= 300 else None)

    def delete_all(self, id_: str) -> None:
        while True:
            response = self.send(Request("POST", f"/v1/partitions/{id_}:deleteAll"))
            expect(response.status, 200, response.text)
            if response.json()["done"]:
                break
        verdict = self.schema.attempt([Write("delete", key, if_exists=True) for key in self.schema.keys(id_)])
        assert not verdict.broken, verdict
        self.state = self.schema.state()
        self.coverage.add("deleteAll")

    def judge(self, form: str, writes: list[Write], problem: Json | None) -> None:
        """Gives the unit to PostgreSQL too."""
        verdict = self.schema.attempt(writes)
        allowed, kind = outcomes(form, writes, verdict), kind_of(problem) if problem else "applied"
        if kind not in allowed:
            raise Fault(f"{writes}\n  Borough: {problem or kind}\n  PostgreSQL: {verdict}")
        if problem is None:
            before, self.state = self.state, self.schema.state()
            found = effects(writes, before, self.state)
            is_across = form == "across shards" and "cascade" in found
            self.coverage.add(f"{form} applied", *found, *["cascade across shards"] * is_across)
        elif kind in ("missing-reference", "still-referenced"):
            status = None if form.startswith(drivers.NAMES) else 409
            expect((problem.get("status"), problem["outcome"]), (status, "not-applied"), problem)
            if not any(name in problem["detail"] for name in verdict.broken):
                raise Fault(f"{problem} names none of {verdict.broken}")
            direct = {edge.reference.name for edge in self.state.edges if edge.target == writes[0].key}
            is_below = kind == "still-referenced" and len(writes) == 1 and direct.isdisjoint(verdict.broken)
            self.coverage.add(f"{form} refused", kind, *["restrict below a cascade"] * is_below)
        else:
            self.coverage.add("absent")

    def expansion(self, collection: str) -> Json:
        references = self.schema.references_of(collection)
        return {it.name: self.random.choice([True, True, ["n"]]) for it in references if self.random.random() < 0.6}

    def compare_item(self, key: Key, item: Json, expand: Json, fields: Sequence[str] = ()) -> None:
        def shown(target: Key | list[Key | None] | None, wanted: Any) -> Any:
            if isinstance(target, list):
                self.coverage.add("expanded array")
                return [shown(element, wanted) for element in target]
            if target is None:
                self.coverage.add("expanded null")
                return None
            self.coverage.add("expanded target" if wanted is True else "expanded fields")
            self.coverage.add(*["expanded across ids"] * (target.id != key.id))
            return self.state.documents[target] if wanted is True else {"n": self.state.documents[target]["n"]}

        right = self.state.documents.get(key)
        expect(item.get("document"), {name: right[name] for name in fields} if right and fields else right, key)
        expanded = {name: shown(self.state.joined[key][name], wanted) for name, wanted in expand.items() if right}
        expect(item.get("expanded", {}), expanded, f"{key} with {expand}")

    def compare_ids(self, ids: list[str]) -> None:
        keys = [key for id_ in ids for key in self.schema.keys(id_)]
        expands = {table.name: self.expansion(table.name) for table in self.schema.tables}
        asked = [key.named | ({"expand": expands[key.collection]} if expands[key.collection] else {}) for key in keys]
        for key, item in zip(keys, self.borough.require("POST", "/v1:batchGet", {"keys": asked})["items"], strict=True):
            expect(item["status"], 200 if key in self.state.documents else 404, item)
            self.compare_item(key, item, expands[key.collection])

    def compare_get(self) -> None:
        key = self.random.choice(self.schema.keys(self.random.choice(self.schema.ids)))
        if key in self.state.documents and (expand := self.expansion(key.collection)):
            names = ",".join(name if wanted is True else f"{name}.n" for name, wanted in expand.items())
            self.compare_item(key, self.borough.require("GET", f"{key.path}?expand={names}"), expand)
            self.coverage.add("expanded get")

    def compare_query(self, collection: str, partition: str | None) -> None:
        if not any(table.name == collection and table.is_sorted for table in self.schema.tables):
            partition = None
        expand, fields = self.expansion(collection), self.random.choice([[], ["n"]])
        body = {"scan": True, "pageSize": self.random.choice([2, 5, 100]), "expand": expand, "fields": fields}
        path = f"/v1/{collection}/{partition}:query" if partition else f"/v1/{collection}:query"
        found = items(self.borough, path, {name: value for name, value in body.items() if value})
        keys = [Key(collection, item["id"], item.get("sort", "")) for item in found]
        right = [key for key in self.state.documents if key.collection == collection and partition in (None, key.id)]
        expect(sorted(keys), sorted(right), f"{path} {body}")
        for key, item in zip(keys, found, strict=True):
            self.compare_item(key, item, expand, fields)
        if found and expand:
            self.coverage.add("expanded without its field" if fields else "expanded query")

    def compare_all(self) -> None:
        for table in self.schema.tables:
            self.compare_query(table.name, None)

    def steps(self, count: int) -> None:
        for number in range(count):
            self.step()
            if number % 3 == 0:
                self.client_step()
            if number % 4 == 1:
                self.write_many()
        self.compare_all()

    def explaining(self, action: Callable[["Run"], None]) -> None:
        try:
            action(self)
        except Exception as error:
            references = (f"{it.source.name} {it.name} {it.definition}" for it in self.schema.references)
            error.add_note("\n  ".join(["references:", *references]))
            error.add_note("\n  ".join(["last requests:", *map(str, self.history[-3:])]))
            raise


def outcomes(form: str, writes: list[Write], verdict: Verdict) -> set[str]:
    """A unit with several faults may report any of them."""
    allowed = set()
    if verdict.is_absent:
        allowed.add("document-not-found" if form.endswith(("plain", "batch")) else "precondition-failed")
    if verdict.broken:
        allowed |= {"still-referenced" if write.action == "delete" else "missing-reference" for write in writes}
    return allowed or {"applied"}


def effects(writes: list[Write], before: State, after: State) -> set[str]:
    """The names in `COVERED` that an applied unit has."""
    named, gone = [write.key for write in writes], before.documents.keys() - after.documents.keys()
    cut = [edge for edge in before.edges if edge.target in gone and edge.source != edge.target]
    cascades = [edge for edge in cut if edge.reference.action == "cascade" and edge.source in gone]
    followed = [edge for edge in cascades if edge.source not in named]
    unset = [e for e in cut if e.reference.action == "unset" and e.source not in gone and e.source not in named]
    new = [e for e in after.edges if e.source in named and e.target in named and e.target not in before.documents]
    has = {
        "cascade": followed,
        "cascade by an element": any(edge.reference.is_array for edge in followed),
        "cascade from an owner": any(edge.reference.field == "id" for edge in followed),
        "cascade in one collection": any(edge.source.collection == edge.target.collection for edge in followed),
        "chain": any(edge.target not in named for edge in followed),
        "cycle": any((b.source, b.target) == (a.target, a.source) for a in followed for b in cascades),
        "diamond": any(a.source == b.source and a.target != b.target for a in followed for b in followed),
        "unset": any(not edge.reference.is_array for edge in unset),
        "unset element": any(edge.reference.is_array for edge in unset),
        "restrict lifted": any(edge.reference.action == "restrict" for edge in cut),
        "target written later": any(named.index(edge.source) < named.index(edge.target) for edge in new),
    }
    return {name for name, present in has.items() if present}


def refuse_bad_definitions(borough: Borough, coverage: Coverage) -> None:
    path = "/admin/v1/collections/children/references"
    for name, options in {"children": {"sortKey": True}, "parents": {"sortKey": True}, "people": {}}.items():
        borough.require("PUT", f"/admin/v1/collections/{name}", options)
    borough.require("PUT", "/admin/v1/collections/brief", {"sortKey": True, "defaultTtl": "3600s"})
    good = {"field": "parent", "to": "parents", "onDelete": "restrict"}
    borough.require("PUT", f"{path}/good", good)
    borough.wait(f"{path}/good", "enforced")
    requests = [
        *(
            Request("PUT", f"{path}/bad", good | change)
            for change in (
                {"to": "people"},
                {"to": "nowhere"},
                {"to": "brief"},
                {"field": ""},
                {"field": "sort", "onDelete": "unset"},
                {"field": "id", "to": "people", "onDelete": "unset"},
                {"onDelete": "ignore"},
                {"ondelete": "cascade"},
            )
        ),
        Request("PUT", f"{path}/good", good | {"field": "other"}),
        Request("DELETE", "/admin/v1/collections/parents"),
        Request("PATCH", "/admin/v1/collections/parents", {"defaultTtl": "3600s"}),
        Request("PUT", "/v1/parents/a/1?ttl=1h", {}),
        Request("POST", "/v1/children/a:query", {"expand": {"unknown": True}}),
    ]

    def everything() -> list[Any]:
        definitions = [borough.require("GET", it) for it in (path, "/admin/v1/collections/parents")]
        return [*definitions, items(borough, "/v1/parents/a:query", {})]

    before = everything()
    for request in requests:
        response = borough.send(*request)
        if response.status not in (400, 404, 409) or not response.json().get("detail"):
            raise Fault(f"{request} got {response.status} {response.text}")
        expect(everything(), before, f"after {request}")
        coverage.add("bad definition")


def compare(borough: Borough, runs: list[Run], steps: int) -> None:
    with ThreadPoolExecutor(8) as pool:

        def in_all(action: Callable[[Run], None]) -> None:
            list(pool.map(lambda run: run.explaining(action), runs))

        in_all(Run.create)
        operation = borough.require("POST", f"/admin/v1/shards/{next(iter(runs[0].shards.values()))}:split?force=true")
        in_all(lambda run: run.steps(steps // 2))
        borough.wait(f"/admin/v1/operations/{operation['id']}", "done")
        in_all(lambda run: run.steps(steps // 2))
        # Last, because the seed does not decide how a race ends.
        for _ in range(max(steps // 25, 1)):
            in_all(Run.change_action)
            in_all(lambda run: run.steps(1))


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("rust_driver", type=Path, help="the program that `cargo build -p borough-driver` builds")
    parser.add_argument("--schemas", type=int, default=8, help="default: %(default)s")
    parser.add_argument("--steps", type=int, default=50, help="requests in each schema; default: %(default)s")
    options = parser.parse_args()
    print(f"--seed {options.seed} --schemas {options.schemas} --steps {options.steps} --engine {options.engine}")
    coverage, layout = Coverage(COVERED), ["--nodes", "1", "--shards", str(SHARDS)]
    with (
        postgres() as sql,
        tempfile.TemporaryDirectory() as temporary,
        dev(options.borough, Path(temporary, "data"), options.engine, layout) as url,
        drivers.start(options.rust_driver, url) as clients,
    ):
        sql(f"{ATTEMPT}; SELECT 1")
        borough, runs = Borough(url), []
        for number in range(options.schemas):
            random = Random(f"{options.seed} {number}")
            runs.append(Run(borough, clients, Schema(sql, random, number), random, coverage))
        refuse_bad_definitions(borough, coverage)
        compare(borough, runs, options.steps)
        check_replicas(options.borough, borough, "--indexes")
    coverage.finish()


if __name__ == "__main__":
    main()
