"""Loading the targets of references, and the errors and side effects of enforced ones."""

import pickle

import pytest
from pydantic import BaseModel

import borough
from blocking import Connect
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


def test_a_document_that_an_older_release_has_pickled_has_no_expansions() -> None:
    old: borough.Document[borough.Json] = borough.Document("a", None, {}, '"1"')
    del vars(old)["expanded"]
    assert pickle.loads(pickle.dumps(old)).expanded == {}
