"""A partition's calls reach one id, and a missing id never reaches all of them."""

from collections.abc import Callable

import pytest

import borough
from borough import Field


def test_count_takes_a_partition(db: borough.Client, id: str) -> None:
    items = db.collection("items")
    db.batch_write(items.ops.put((owner, str(n)), {"n": n}) for owner in (id, f"{id}-other") for n in range(3))
    assert [items.count(where, partition=id) for where in (None, Field("n") != 1, {"n": 7})] == [3, 2, 0]
    assert items.count(partition=f"{id}-nobody") == 0


def test_every_call_refuses_none_as_the_partition(db: borough.Client, id: str) -> None:
    docs, where = db.collection("docs"), {"group": id}
    calls: dict[str, Callable[..., object]] = {
        "query": lambda **scope: len(docs.query(where, **scope).all()) == 2,
        "list": lambda **scope: docs.list(**scope).first(),
        "count": lambda **scope: docs.count(where, **scope) == 2,
        "aggregate": lambda **scope: docs.aggregate(where, select={"n": {"count": True}}, **scope)[0].values["n"] == 2,
        "size": lambda **scope: docs.size(**scope),
        "update_many": lambda **scope: docs.update_many(where, set={"n": 1}, **scope) == 2,
        "delete_many": lambda **scope: docs.delete_many(where, **scope) == 2,
    }
    db.batch_write(docs.ops.put(f"{id}-{n}", where) for n in range(2))
    for name, call in calls.items():
        with pytest.raises(borough.InvalidRequest, match="omit it") as refused:
            call(partition=None)
        assert refused.value.field == "partition"
        assert call(), name
    for positional in (docs.list, docs.size, docs.delete_all, db.delete_partition, db.watch_partition):
        with pytest.raises(borough.InvalidRequest, match="None"):
            positional(None)


def test_a_handle_reaches_only_its_id(db: borough.Client, id: str) -> None:
    items = db.collection("items")
    mine, other = items.partition(id), items.partition(f"{id}-other")
    for n in range(4):
        mine.put(str(n), {"n": n})
        other.put(str(n), {"n": n})
    mine.patch("0", {"n": 10}, if_match=mine.get("0").etag)
    mine.add("0", {"n": 1}, at_most={"n": 11})
    mine.edit("0", add={"n": 1}, where={"n": 11})
    assert mine.update("0", lambda item: {"n": item["n"] + 1}).data == items.get((id, "0")).data
    assert [item.data["n"] for item in mine.list(reverse=True)] == [3, 2, 1, 13]
    assert [item.key for item in mine.query(Field("n") > 2, order_by="n")] == [(id, "3"), (id, "0")]
    assert (mine.count(), mine.aggregate(select={"sum": {"sum": "n"}})[0].values) == (4, {"sum": 19})
    assert mine.size() == items.size(id)
    assert (mine.update_many({}, set={"seen": True}), mine.delete_many({"n": 1})) == (4, 1)
    assert (mine.delete("2"), mine.delete_all(), mine.count()) == (True, 2, 0)
    assert [item.data for item in other.list()] == [{"id": other.id, "sort": str(n), "n": n} for n in range(4)]
    with pytest.raises(TypeError, match="partition"):
        mine.delete_many({}, partition=other.id)  # type: ignore[call-arg]


@pytest.mark.parametrize("missing", [None, "", 0, ("a", "b")])
def test_a_handle_refuses_a_missing_id(db: borough.Client, missing: object) -> None:
    with pytest.raises(borough.InvalidRequest, match="id must be a string"):
        db.collection("items").partition(missing)


def test_queries_take_a_range_of_sort_keys(db: borough.Client, id: str) -> None:
    items = db.collection("items")
    mine, odd = items.partition(id), Field("n").is_in([1, 3, 5])
    db.batch_write(items.ops.put((id, str(n)), {"n": n}) for n in range(6))
    query = mine.query(odd, start="1", end="5", page_size=1)
    assert ([item.sort for item in query], query.count()) == (["1", "3"], 2)
    assert mine.aggregate(select={"sum": {"sum": "n"}}, start="4")[0].values == {"sum": 9}
    assert (mine.count(end="2"), mine.count(odd, start="2")) == (2, 2)
    with pytest.raises(borough.InvalidRequest, match="partition"):
        items.count(start="1")
