"""A program written against the Python client of release 0.6. It must work unchanged with every later release."""

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass

import borough
from borough.testing import Cluster


@dataclass
class Named:
    name: str


@contextlib.contextmanager
def refused(kind: type[borough.Conflict]) -> Iterator[None]:
    try:
        yield
    except kind as error:
        assert error.outcome == "not-applied"
    else:
        raise AssertionError(f"no {kind.__name__}")


def write(db: borough.Client) -> None:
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


async def asynchronous(url: str) -> None:
    async with borough.AsyncClient([url], timeout=30) as db:
        acme = db.collection("tickets").partition("acme")
        assert isinstance(acme, borough.AsyncPartition)
        found = await acme.query(borough.matches(["subject"], "SLOW"), expand={"org": ["name"]}).first()
        assert found is not None and (found.sort, found.target("org", Named)) == ("1", Named("Acme"))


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
    orgs.delete("acme")
    assert not list(acme.list())


def main() -> None:
    with Cluster("schema.toml") as cluster, borough.Client(cluster.url, timeout=30) as db:
        write(db)
        expand(db)
        search(db)
        asyncio.run(asynchronous(cluster.url))
        enforce(db)
    print("passes")


if __name__ == "__main__":
    main()
