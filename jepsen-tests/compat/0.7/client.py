"""A program for the Python client of release 0.7. It may change only by an upgrade step of the changelog."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from typing import TypedDict

import borough
from borough import Field
from borough.testing import Cluster

DUE = {"runAt": "2020-01-01T00:00:00Z"}


class Account(TypedDict):
    email: str
    credit: int
    tags: list[str]


@dataclass
class Named:
    name: str


def account(name: str, credit: int) -> Account:
    return {"email": f"{name}@example.com", "credit": credit, "tags": ["math"]}


@contextlib.contextmanager
def refused(kind: type[borough.BoroughError], **attributes: object) -> Iterator[None]:
    try:
        yield
    except kind as error:
        assert error.outcome == "not-applied"
        assert {name: getattr(error, name) for name in attributes} == attributes
    else:
        raise AssertionError(f"no {kind.__name__}")


def documents(accounts: borough.Collection[Account]) -> None:
    written = accounts.put("ada", account("ada", 100), if_absent=True, ttl=timedelta(hours=1))
    assert written.created and written.expires is not None
    ada: borough.Document[Account] | None = accounts.get("ada")
    assert ada is not None and (ada.id, ada.etag, ada.data["credit"]) == ("ada", written.etag, 100)
    assert accounts.patch("ada", {"credit": 90}, if_match=ada.etag).data["credit"] == 90

    with refused(borough.PreconditionFailed, status=412):
        accounts.delete("ada", if_match=ada.etag)
    with refused(borough.AlreadyExists):
        accounts.put("ada", account("ada", 0), if_absent=True)
    with refused(borough.UniqueViolation, field="email", index="byEmail"):
        accounts.create(account("ada", 0))
    with refused(borough.OutOfBounds, field="credit"):
        accounts.add("ada", {"credit": -91}, at_least={"credit": 0})
    with refused(borough.DocumentNotFound):
        accounts.patch("nobody", {})

    for _ in range(2):
        edited = accounts.edit("ada", add={"credit": -10}, add_to_set={"tags": ["art"]}, idempotency_key="pay")
        assert (edited.data["credit"], edited.data["tags"]) == (80, ["math", "art"])
    bob = accounts.update("bob", lambda old: account("bob", old["credit"] + 1), default=account("bob", 9))
    assert bob.data["credit"] == 10
    temporary = accounts.create(account("eve", 0))
    assert accounts.delete(temporary.id) and accounts.get(temporary.id) is None


def queries(accounts: borough.Collection[Account]) -> None:
    where: borough.Condition = Field("tags").contains("math") & (Field("credit") >= 10)
    richest = accounts.query(where, order_by=Field("credit").desc(), page_size=1)
    assert [found.id for found in richest] == ["ada", "bob"] and richest.count() == 2
    page = richest.select("credit").page(total_size=True, explain=True)
    assert (page.items[0].data, page.total_size) == ({"credit": 80}, 2)
    assert page.plan is not None and page.plan["index"] == "byTag"
    assert richest.select("credit").page(page.next_page_token).items[0].id == "bob"
    assert accounts.count({"email": "ada@example.com"}) == 1

    poor = (
        ((Field("credit") < 0) | Field("credit").is_in([10])) & ~(Field("credit") > 50) & Field("email").not_in(["x"])
    )
    assert [found.id for found in accounts.query(poor, scan=True).all()] == ["bob"]
    with refused(borough.NoIndex):
        accounts.query({"credit": 10}).first()


def transactions(db: borough.Client, accounts: borough.Collection[Account]) -> None:
    def transfer(amount: int) -> list[borough.Op]:
        return [
            accounts.ops.add("ada", {"credit": -amount}, where=Field("credit") >= amount, returning=True),
            accounts.ops.edit("bob", add={"credit": amount}),
            accounts.ops.patch("nobody", {}, if_exists=True),
        ]

    payer, _, nobody = db.transact(transfer(5))
    assert payer.data["credit"] == 75 and nobody.skipped
    with refused(borough.PreconditionFailed, op=0):
        db.transact(transfer(76))
    both = db.snapshot([accounts.ref("ada"), accounts.ref("bob")])
    assert [found and found.data["credit"] for found in both] == [75, 15]

    notes = db.collection("notes")
    db.batch_write(notes.ops.put(("ada", sort), {"text": "hello"}) for sort in "12")
    bob, note = db.batch_get([accounts.ref("bob", fields=["credit"]), notes.ref(("ada", "3"))])
    assert bob is not None and (bob.data, note) == ({"credit": 15}, None)
    assert [item.sort for item in notes.list("ada", reverse=True)] == ["2", "1"]
    size: borough.Size = notes.size("ada")
    assert (size.bytes, size.max_bytes) == (40, 100)
    try:
        db.batch_write([notes.ops.put(("ada", "3"), {"text": "x" * 100})])
    except borough.BatchError as error:
        assert isinstance(error.results[0], borough.QuotaExceeded)
    assert notes.delete_all("ada") == 2

    session = db.session()
    session.collection("notes").put(("eve", "1"), {})
    assert db.session(session.session_token).collection("notes").get(("eve", "1")) is not None
    assert db.delete_partition("eve") == 1


def watches(db: borough.Client, accounts: borough.Collection[Account]) -> None:
    watch, partition = accounts.watch(), db.watch_partition("bob")
    token = watch.token
    accounts.patch("bob", {"credit": 1})
    for changes in (watch, accounts.watch(token=token)):
        change: borough.Change[Account] = next(iter(changes))
        assert change.document is not None and (change.kind, change.id, change.document["credit"]) == (
            "merged",
            "bob",
            1,
        )
    assert next(iter(partition)).collection == "accounts"


def workers(db: borough.Client) -> None:
    jobs, mailer = db.collection("jobs"), db.subscription("mailer")

    def pull() -> list[borough.Job[borough.Json]]:
        while not (pulled := mailer.pull(1, lease=600, wait=5)):
            pass
        return pulled

    jobs.put("later", {"runAt": "2999-01-01T00:00:00Z"})
    jobs.put("pulled", DUE)
    first = pull()
    assert mailer.extend_lease(first, 600) == [True] and mailer.release(first, delay=0.01) == [True]
    again = pull()
    assert (again[0].id, again[0].attempt, mailer.acknowledge(again)) == ("pulled", 2, [True])

    jobs.put("run", DUE)
    stop, seen = threading.Event(), []

    def handle(job: borough.Job[borough.Json]) -> None:
        seen.append((job.id, job.attempt))
        if job.attempt == 1:
            raise borough.RetryAfter(0.01)
        stop.set()

    mailer.run(handle, concurrency=2, lease=600, stop=stop)
    assert seen == [("run", 1), ("run", 2)]


async def asynchronous(url: str) -> None:
    async with borough.AsyncClient([url], timeout=30, decimals=True) as db:
        accounts = db.collection("accounts")
        changes = await accounts.watch()
        await db.transact([accounts.ops.add("bob", {"credit": Decimal("0.1")})])
        async for change in changes:
            assert change.id == "bob"
            break
        found = [found.data["credit"] async for found in accounts.query({"email": "bob@example.com"})]
        assert found == [Decimal("1.1")]
        assert [found is None for found in await accounts.batch_get(["ada", "nobody"])] == [False, True]

        await db.collection("jobs").put("async", DUE)
        stop, seen = asyncio.Event(), []

        async def handle(job: borough.Job[borough.Json]) -> None:
            seen.append(job.id)
            stop.set()

        await db.subscription("mailer").run(handle, lease=600, stop=stop)
        assert seen == ["async"]


def tenants(db: borough.Client) -> None:
    db.collection("users").put("ada", {"name": "Ada", "age": 36})
    db.collection("orgs").put("acme", {"name": "Acme"})
    for name in "bug", "ui":
        db.collection("tags").partition("acme").put(name, {"name": name})
    acme = db.collection("tickets").partition("acme")
    acme.put("1", {"subject": "Slow page", "body": "after the cafe login", "author": "bob", "tags": ["bug"]})
    acme.put("2", {"subject": "Café login", "author": "ada", "tags": ["ui", "bug"]})
    db.collection("invoices").put(("acme", "a"), {"ticket": "1"})


def expand(db: borough.Client) -> None:
    acme = db.collection("tickets").partition("acme")
    ticket = acme.get("2", expand={"author": ["name"], "tags": ["name"]})
    assert ticket is not None and ticket.expanded["author"] == {"name": "Ada"}
    assert ticket.target("author", Named) == Named("Ada")
    assert ticket.targets("tags", Named) == [Named("ui"), Named("bug")]
    [item] = acme.query(start="1", end="2", expand={"author": True})
    assert item.expanded == {"author": None}


def search(db: borough.Client) -> None:
    tickets = db.collection("tickets")
    found = tickets.query(borough.matches(["subject", "body"], "cafe log"), order_by=borough.BEST_MATCH)
    assert [item.sort for item in found] == ["2", "1"]

    tag = borough.path("tags", ...)
    groups = tickets.partition("acme").aggregate(group_by=[tag], select={"n": {"count": True}})
    assert [(group.group[tag], group.values["n"]) for group in groups] == [("bug", 2), ("ui", 1)]


def enforce(db: borough.Client) -> None:
    orgs, acme = db.collection("orgs"), db.collection("tickets").partition("acme")
    with refused(borough.MissingReference):
        acme.put("3", {"subject": "Orphan", "tags": ["gone"]})
    with refused(borough.StillReferenced):
        orgs.delete("acme")

    db.collection("tags").delete(("acme", "bug"))
    ticket = acme.get("2")
    assert ticket is not None and ticket.data["tags"] == ["ui"]

    assert db.collection("invoices").partition("acme").delete("a")
    assert acme.count() == 2
    assert orgs.delete_in_steps("acme").deleted == 3
    assert not list(acme.list())


def main() -> None:
    with Cluster("schema.toml") as cluster, cluster.client(timeout=30) as db:
        accounts = db.collection("accounts", Account)
        documents(accounts)
        queries(accounts)
        transactions(db, accounts)
        watches(db, accounts)
        workers(db)
        tenants(db)
        expand(db)
        search(db)
        enforce(db)
        asyncio.run(asynchronous(cluster.url))
        assert "bob@example.com" in cluster.run("get", "accounts", "bob")
    print("passes")


if __name__ == "__main__":
    main()
