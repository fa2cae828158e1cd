"""A program written against the Python client of release 0.4. It must work unchanged with every later release."""

import asyncio
import contextlib
from collections.abc import Iterator
from datetime import UTC, datetime

import borough
from borough import Field
from borough.testing import Cluster

NEW_YEAR = datetime(2020, 1, 1, tzinfo=UTC)


@contextlib.contextmanager
def refused(kind: type[borough.BoroughError], **attributes: object) -> Iterator[None]:
    try:
        yield
    except kind as error:
        assert error.outcome == "not-applied"
        assert {name: getattr(error, name) for name in attributes} == attributes
    else:
        raise AssertionError(f"no {kind.__name__}")


def rules(db: borough.Client) -> None:
    accounts = db.collection("accounts")
    accounts.put("old", {"name": "Ada", "credit": 0, "closed": True})
    accounts.put("ada", {"name": "Ada", "credit": 100})
    with refused(borough.UniqueViolation, index="byName"):
        accounts.put("eve", {"name": "Ada", "credit": 0})
    with refused(borough.RuleViolation, rule="solvent"):
        accounts.patch("ada", {"credit": -1})


def transactions(db: borough.Client) -> None:
    accounts, drafts = db.collection("accounts"), db.collection("drafts")

    def open_account(tx: borough.Transaction) -> bool:
        if tx.get(accounts, "ada") is None or tx.get(accounts, "bob") is not None:
            return False
        tx.edit(accounts, "ada", add={"credit": -10})
        tx.put(accounts, "bob", {"name": "Bob", "credit": 10})
        tx.delete(accounts, "old")
        return True

    assert [db.transaction(open_account), db.transaction(open_account)] == [True, False]
    assert [found and found.data["credit"] for found in accounts.batch_get(["ada", "bob", "old"])] == [90, 10, None]
    assert len(db.transact([drafts.ops.put(str(n), {}) for n in range(101)])) == 101


def queries(db: borough.Client) -> None:
    orders, shop = db.collection("orders"), Field("shop")
    for key, at, name, total, sku in [
        ("a", "2020-01-01T09:00:00+02:00", "North", 30, "pen"),
        ("b", "2020-01-01 08:00Z", "North", 10, "ink"),
        ("c", "2019-12-31", "South 100%", 20, "pen"),
    ]:
        orders.put(key, {"at": at, "shop": name, "total": total, "items": [{"sku": sku}]})
    assert [found.id for found in orders.query(Field("at") >= NEW_YEAR, order_by="at")] == ["a", "b"]

    def scan(where: borough.Condition) -> list[str]:
        return [found.id for found in orders.query(where, order_by="total", scan=True)]

    assert scan(shop.like("N_r%") & shop.ilike("NORTH")) == ["b", "a"]
    assert scan(shop.contains_text("%")) == ["c"]
    assert scan(shop.starts_with("south", ignore_case=True) & shop.ends_with("0%")) == ["c"]
    assert scan(Field("at").is_type("timestamp")) == ["b", "c", "a"]

    select: dict[str, borough.Aggregation] = {"n": {"count": True}, "sum": {"sum": "total"}}
    groups: list[borough.Group] = orders.aggregate(group_by=["shop"], select=select, scan=True)
    assert [(item.group["shop"], item.values) for item in groups] == [
        ("North", {"n": 2, "sum": 40}),
        ("South 100%", {"n": 1, "sum": 20}),
    ]

    assert orders.update_many(Field(borough.path("items", ..., "sku")).contains("pen"), add={"total": 1}) == 2
    assert orders.delete_many(Field("at") < NEW_YEAR) == 1
    assert scan(Field("total") >= 31) == ["a"]


def documents(db: borough.Client) -> None:
    drafts = db.collection("drafts")
    assert drafts.put("a", {"style": {"bold": True}}).expires is not None
    forever: borough.Ttl = "none"
    drafts.edit("a", set={"style": {"size": None}}, add={borough.path("hits", "example.org"): 1}, ttl=forever)
    stored = drafts.get_stored("a")
    assert stored is not None and stored.expires is None
    assert stored.data == {"style": {"size": None}, "hits": {"example.org": 1}}
    with refused(borough.InvalidRequest, field="ratio"):
        drafts.put("b", {"ratio": float("nan")})

    # The cache keeps no copy of a document that this client has changed.
    for n in (1, 2):
        drafts.put("cached", {"n": n})
        cached = drafts.get("cached", max_stale=3600)
        assert cached is not None and cached.data["n"] == n
    assert db.delete_partition("cached", erase=True) == 1 and drafts.get("cached") is None


def jobs(db: borough.Client) -> None:
    mailer = db.subscription("mailer")

    def pull() -> list[borough.Job[borough.Json]]:
        while not (pulled := mailer.pull(1, lease=600, wait=5)):
            pass
        return pulled

    db.collection("jobs").put("mail", {})
    first = pull()
    assert mailer.release(first, unstarted=True) == [True]
    assert pull()[0].attempt == first[0].attempt


async def asynchronous(url: str) -> None:
    async with borough.AsyncClient([url], timeout=30, transport="httpx") as db:
        accounts = db.collection("accounts")

        async def close_account(tx: borough.AsyncTransaction) -> bool:
            bob = await tx.get(accounts, "bob")
            tx.patch(accounts, "bob", {"closed": True})
            return bob is not None

        existed: bool = await db.transaction(close_account)
        assert existed
        [richest] = await accounts.aggregate({"closed": True}, select={"credit": {"max": "credit"}}, scan=True)
        assert richest.values == {"credit": 10}


def main() -> None:
    with Cluster("schema.toml") as cluster:
        with borough.Client(cluster.url, timeout=30, cache_bytes=1 << 20, cache_entries=100, follow_leader=True) as db:
            rules(db)
            transactions(db)
            queries(db)
            documents(db)
            jobs(db)
        asyncio.run(asynchronous(cluster.url))
    print("passes")


if __name__ == "__main__":
    main()
