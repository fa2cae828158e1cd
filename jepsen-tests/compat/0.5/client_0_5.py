"""A program written against the Python client of release 0.5. It must work unchanged with every later release."""

import asyncio
import contextlib
from collections.abc import Iterator
from datetime import UTC, datetime
from decimal import Decimal

import borough
from borough import Field
from borough.testing import Cluster


@contextlib.contextmanager
def refused(kind: type[borough.BoroughError], **attributes: object) -> Iterator[None]:
    try:
        yield
    except kind as error:
        assert error.outcome == "not-applied"
        assert {name: getattr(error, name) for name in attributes} == attributes
    else:
        raise AssertionError(f"no {kind.__name__}")


def mistakes(db: borough.Client) -> None:
    people = db.collection("people")
    people.put("ada", {"age": 36, "credit": 0, "tip": Decimal("2.1")})
    people.put("bob", {"age": 17, "credit": 5, "tip": "3"})
    assert not list(people.query({"age": "36"}, scan=True))
    with refused(borough.InvalidRequest):
        list(people.query({"age": "36"}, scan=True, strict=True))
    assert [found.id for found in people.query({"age": 36}, scan=True, strict=True)] == ["ada"]

    [group] = people.aggregate(select={"tips": {"sum": "tip"}}, scan=True)
    assert (group.values, group.skipped) == ({"tips": Decimal("2.1")}, {"tips": 1})


async def asynchronous(url: str) -> None:
    async with borough.AsyncClient([url], timeout=30, decimals_as_numbers=True) as db:
        people = db.collection("people")
        ada = await people.get("ada")
        assert ada is not None and ada.data["tip"] == Decimal("2.1")
        with refused(borough.InvalidRequest):
            await people.aggregate({"age": "36"}, select={"n": {"count": True}}, scan=True, strict=True)


def many(db: borough.Client) -> None:
    people = db.collection("people")
    with refused(borough.RuleViolation, stopped_at="ada", count=0):
        people.update_many({"age": 36}, add={"credit": -1}, scan=True)
    with refused(borough.InvalidRequest):
        people.update_many(Field("age") != "36", add={"credit": 1}, scan=True, strict=True)
    with refused(borough.InvalidRequest):
        people.delete_many(Field("_id") != "ada", scan=True)
    assert people.delete_many(Field("_id") != "ada", scan=True, strict=False) == 2


def paths(db: borough.Client) -> None:
    carts = db.collection("carts")
    carts.put("a", {"items": [{"qty": 1}]})
    with refused(borough.InvalidRequest):
        carts.edit("a", add={"items[0].qty": 1})
    carts.edit("a", add={borough.path("items", 0, "qty"): 1, borough.path("items[0]"): 7})
    stored = carts.get_stored("a")
    assert stored is not None and stored.data == {"items": [{"qty": 2}], "items[0]": 7}


def spellings(db: borough.Client) -> None:
    trips = db.collection("trips")
    trips.put("1", {"id": 1, "to": "İzmir", "at": "2020-01-01 03:00:00 +0300 +03"})
    assert [found.id for found in trips.query(Field("at") == datetime(2020, 1, 1, tzinfo=UTC))] == ["1"]
    trips.edit("1", set={"booked": True}, where=(Field("id") == "1") & Field("to").ilike("izmir"))


def main() -> None:
    with Cluster("schema.toml") as cluster, borough.Client(cluster.url, timeout=30, decimals_as_numbers=True) as db:
        mistakes(db)
        asyncio.run(asynchronous(cluster.url))
        many(db)
        paths(db)
        spellings(db)
    print("passes")


if __name__ == "__main__":
    main()
