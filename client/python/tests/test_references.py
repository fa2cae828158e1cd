"""Loading the targets of references, and the errors and side effects of enforced ones."""

from collections.abc import Callable
from dataclasses import replace
from unittest import mock

import pytest
from pydantic import BaseModel

import borough
from blocking import Connect
from borough._requests import delete_step
from borough.testing import Cluster


class Person(BaseModel):
    name: str


class Ticket(BaseModel):
    author: str | None = None
    watchers: list[str] | None = None


def test_every_read_expands(db: borough.Client, id: str) -> None:
    db.collection("people").put(id, {"name": "Ada", "a,b": 1})
    tickets = db.collection("tickets", Ticket)
    mine, key = tickets.partition(id), (id, "1")
    etag = mine.put("1", Ticket(author=id, watchers=[f"{id}-gone", id])).etag
    expand: borough.Expand = {"author": True, "watchers": ["name", "a,b"], "labels": False}
    query = mine.query(expand=expand)
    reads = [tickets.get(key, expand=expand), mine.get("1", expand=expand), query.first()]
    reads += [*tickets.batch_get([key], expand=expand), *db.batch_get([tickets.ref(key, expand=expand)])]
    expected = {"author": {"id": id, "name": "Ada", "a,b": 1}, "watchers": [None, {"name": "Ada", "a,b": 1}]}
    for read in reads:
        assert (read.key, read.etag, read.data.author, read.expanded) == (key, etag, id, expected)
        assert read.target("author", Person) == Person(name="Ada")
        assert read.targets("watchers", Person) == [None, Person(name="Ada")]
    assert [(item.data, item.expanded) for item in query.select()] == [({}, expected)]
    assert (query.count(), mine.get("2", expand=expand), mine.get("1").expanded) == (1, None, {})

    mine.put("2", Ticket())
    empty = mine.get("2", expand=expand)
    assert (empty.target("author", Person), empty.targets("watchers", Person)) == (None, [])


def test_mistakes_in_expand_are_refused(db: borough.Client, id: str) -> None:
    tickets, key = db.collection("tickets"), (id, "1")
    db.collection("people").put(id, {"name": 1})
    tickets.put(key, {"author": id, "watchers": [id]})
    found = tickets.get(key, expand={"author": True, "watchers": True})
    for mistake, advice in [
        (lambda: tickets.get(key, expand=["author"]), "mapping"),
        (lambda: tickets.query(expand={"author": "name"}), "mapping"),
        (lambda: tickets.get(key, expand={"writer": True}), "author"),
        (lambda: tickets.get(key, expand={"author": True}, refresh_ahead=1), "refresh_ahead"),
        (lambda: db.snapshot([tickets.ref(key, expand={"author": True})]), "batch_get"),
        (lambda: found.target("labels", Person), "expand"),
        (lambda: found.target("watchers", Person), "targets"),
    ]:
        with pytest.raises(borough.InvalidRequest, match=advice):
            mistake()
    with pytest.raises(borough.DecodeError):
        found.target("author", Person)


def test_an_enforced_reference_refuses_writes(db: borough.Client, id: str) -> None:
    tickets, replies = db.collection("tickets"), db.collection("replies")
    with pytest.raises(borough.MissingReference, match="ticket") as error:
        replies.put((id, "a"), {"ticket": "1"})
    assert (isinstance(error.value, borough.Conflict), error.value.outcome) == (True, "not-applied")
    db.transact([tickets.ops.put((id, "2"), {"blocker": "1"}), tickets.ops.put((id, "1"), {})])
    with pytest.raises(borough.StillReferenced, match="blocker"):
        tickets.delete((id, "1"))
    db.batch_write(replies.ops.put((id, str(n)), {"ticket": "2"}) for n in range(1001))
    with pytest.raises(borough.CascadeTooLarge, match="replies"):
        tickets.delete((id, "2"))
    assert db.delete_partition(id) == 1003


def test_a_deletion_in_steps_has_a_cascade_of_any_size(connect: Connect, cluster: Cluster, id: str) -> None:
    db = connect(cluster.url, timeout=60)
    labels, tickets, replies = (db.collection(name) for name in ("labels", "tickets", "replies"))
    labels.put((id, "bug"), {})
    tickets.put((id, "1"), {"labels": ["bug"]})
    assert labels.partition(id).delete_in_steps("bug") == borough.Deletion(deleted=1, unset=1)
    db.batch_write(replies.ops.put((id, str(n)), {"ticket": "1"}) for n in range(2001))
    other = tickets.put((id, "2"), {"blocker": "1"}).etag
    with pytest.raises(borough.PreconditionFailed):
        tickets.delete_in_steps((id, "1"), if_match=other)
    with pytest.raises(borough.StillReferenced, match=f"tickets/{id}/2"):
        tickets.delete_in_steps((id, "1"))
    tickets.delete((id, "2"))

    first = delete_step(tickets.ops.delete((id, "1")), is_first=True)
    spoiled = mock.patch("borough._requests.delete_step", side_effect=[first, replace(first, body=b"{")])
    with spoiled, pytest.raises(borough.OutcomeUnknown, match="after deleting 1000") as error:
        tickets.delete_in_steps((id, "1"))
    assert (error.value.deleted, error.value.unset) == (1000, 0)
    assert [tickets.delete_in_steps((id, "1")).deleted for _ in range(2)] == [1002, 0]


def test_a_function_can_move_a_document_before_it_deletes_the_old_target(cluster: Cluster, id: str) -> None:
    with cluster.client(timeout=30) as db:
        tickets, replies = db.collection("tickets"), db.collection("replies")
        db.transact([tickets.ops.put((id, "1"), {}), replies.ops.put((id, "a"), {"ticket": "1"})])

        def move(tx: borough.Transaction) -> None:
            tx.get(tickets, (id, "1"))
            tx.get(replies, (id, "a"))
            tx.put(tickets, (id, "2"), {})
            tx.patch(replies, (id, "a"), {"ticket": "2"})
            tx.delete(tickets, (id, "1"))

        db.transaction(move)
        assert replies.get((id, "a")).data["ticket"] == "2"


def test_the_cache_follows_cascades_and_keeps_no_expansion(connect: Connect, cluster: Cluster, id: str) -> None:
    db = connect(cluster.url, cache_bytes=1 << 20)
    labels, tickets, replies = (db.collection(name).partition(id) for name in ("labels", "tickets", "replies"))
    labels.put("bug", {"name": "Bug"})
    tickets.put("1", {"labels": ["bug"]})
    replies.put("a", {"ticket": "1"})
    for _ in range(2):
        assert tickets.get("1", expand={"labels": ["name"]}, max_stale=0).expanded == {"labels": [{"name": "Bug"}]}
        plain = tickets.get("1", max_stale=3600)
        assert (plain.data, plain.expanded) == ({"id": id, "sort": "1", "labels": ["bug"]}, {})
    assert list(tickets.get("1", expand={"labels": True}, max_stale=3600).expanded) == ["labels"]
    labels.delete("bug")
    assert tickets.get("1", max_stale=3600).data["labels"] == []
    assert replies.get("a", max_stale=3600) is not None
    db.transact([db.collection("tickets").ops.delete((id, "1"))])
    assert replies.get("a", max_stale=3600) is None


def test_a_path_past_a_reference_is_refused(db: borough.Client, id: str) -> None:
    mine = db.collection("tickets").partition(id)
    mine.put("1", {"author": "ada", "watchers": ["ada"], "ownerId": "ada"})
    reads: list[Callable[[], object]] = [
        lambda: mine.query({"author.name": "Ada"}).all(),
        lambda: mine.query({"owner.name": "Ada"}).all(),
        lambda: mine.query(borough.Field(".watchers[].name").contains("Ada")).all(),
        lambda: mine.query(borough.matches("author.bio", "Ada")).all(),
        lambda: mine.query(order_by="author.age").all(),
        lambda: mine.count({"author.city": "Rome"}),
        lambda: mine.aggregate(group_by=[".watchers[].team"]),
    ]
    for read in reads:
        with pytest.raises(borough.InvalidRequest, match="past the reference"):
            read()
    with pytest.raises(borough.BoroughError, match="past the reference"):
        db.collection("tickets").query({"author.name": "Ada"}).all()
    for path in ("author.active", "owner.active"):
        with pytest.raises(borough.InvalidRequest, match="past the reference"):
            mine.delete_many(borough.Field(path) != 1)

    # An element is no target, and documents may have a field with a reference's name.
    mine.patch("1", {"owner": {"name": "Ada"}})
    assert len(mine.query({".watchers[0]": "ada", "owner.name": "Ada", "owner.age": None}, strict=True).all()) == 1
    assert mine.delete_many(borough.Field("author.active") != 1, strict=False) == 1


def test_a_deletion_may_not_unset_what_its_filter_tests(db: borough.Client, id: str) -> None:
    mine, parent = db.collection("tickets").partition(id), borough.Field("parent")
    mine.put("1", {})
    mine.put("2", {"parent": "1"})
    with pytest.raises(borough.InvalidRequest, match="unsets"):
        mine.delete_many({"parent": None})
    assert mine.delete_many(parent == "1") == 1
    assert mine.delete_many({"parent": None}, strict=False) == 1
