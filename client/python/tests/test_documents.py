"""Documents, keys, numbers and models."""

import dataclasses
import pickle
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import TypedDict

import pydantic
import pytest

import borough
from blocking import Connect, Docs
from borough import Field
from borough.testing import Cluster
from proxy import Proxy


def test_a_document_is_written_read_and_deleted(docs: Docs, id: str) -> None:
    assert docs.get(id) is None
    first = docs.put(id, {"a": 1, "b": 2})
    assert (first.created, first.data) == (True, {"id": id, "a": 1, "b": 2})
    assert docs.get(id, max_stale=0) in (None, borough.Document(id, None, first.data, first.etag))
    assert docs.patch(id, {"a": None}, if_match=first.etag).data == {"id": id, "b": 2}
    with pytest.raises(borough.PreconditionFailed) as stale:
        docs.delete(id, if_match=first.etag)
    assert (stale.value.outcome, stale.value.etag) == ("not-applied", docs.get(id).etag)
    with pytest.raises(borough.AlreadyExists):
        docs.put(id, {}, if_absent=True)
    with pytest.raises(borough.AlreadyExists):
        docs.create({"id": id})
    assert docs.size(id).bytes > 0
    assert (docs.delete(id), docs.delete(id)) == (True, False)
    with pytest.raises(borough.DocumentNotFound):
        docs.patch(id, {})


def test_create_reports_the_key(db: borough.Client, docs: Docs, id: str) -> None:
    assert docs.get(docs.create({"a": 1}).id).data["a"] == 1
    assert db.collection("items").create({"id": f"{id}/é", "sort": 7}).key == (f"{id}/é", "7")


def test_none_as_an_etag_is_refused_unless_if_absent_guards_the_write(db: borough.Client, docs: Docs, id: str) -> None:
    for target in (docs, docs.ops, db.collection("items").partition(id)):
        for method in ("put", "patch", "add", "edit", "delete"):
            arguments = [] if method in ("edit", "delete") else [{"n": 1}]
            with pytest.raises(borough.InvalidRequest, match="omit it"):
                getattr(target, method)(id, *arguments, if_match=None)
    assert docs.put(id, {}, if_match=None, if_absent=True).created


def test_errors_are_typed_and_can_be_pickled(db: borough.Client, docs: Docs, id: str) -> None:
    docs.put(id, {"email": id, "n": 1})
    with pytest.raises(borough.UniqueViolation) as taken:
        docs.create({"email": id})
    error = pickle.loads(pickle.dumps(taken.value))
    assert (error.field, error.index, error.status, error.retryable) == ("email", "byEmail", 409, False)
    with pytest.raises(borough.OutOfBounds):
        docs.add(id, {"n": -2}, at_least={"n": 0})
    with pytest.raises(borough.CollectionNotFound):
        db.collection("missing").get(id)
    with pytest.raises(borough.TooLarge):
        docs.put(id, {"text": "x" * (1 << 20)})
    docs.put(id, {"text": "x" * 1_000_000}, idempotency_key=id)
    with pytest.raises(borough.IdempotencyKeyReused):
        docs.put(id, {}, idempotency_key=id)


def test_edit_makes_every_kind_of_change(docs: Docs, id: str) -> None:
    hit = {"add": {"n": 1}, "at_most": {"n": 2}, "or_create": {"tags": ["a", "b"]}, "create_ttl": timedelta(hours=1)}
    first, second = docs.edit(id, **hit), docs.edit(id, **hit)
    assert (first.created, second.created, second.expires) == (True, False, first.expires)
    assert timedelta(minutes=30) < first.expires - datetime.now(timezone.utc) < timedelta(minutes=90)
    changes = {"merge": {"x": 1}, "append": {"log": [1]}, "add_to_set": {"tags": ["c"]}, "remove": {"tags": ["a"]}}
    with pytest.raises(borough.PreconditionFailed):
        docs.edit(id, where=Field("n") > 2, **changes)
    assert docs.edit(id, where={"n": 2}, **changes).data == {"id": id, "n": 2, "x": 1, "log": [1], "tags": ["b", "c"]}
    assert [docs.get(id, refresh_ahead=7200).refresh for _ in range(2)] == [True, False]
    with pytest.raises(TypeError):
        docs.edit(id, wher={"n": 0})  # type: ignore[call-arg]


def test_an_empty_condition_still_needs_the_document(db: borough.Client, docs: Docs, id: str) -> None:
    with pytest.raises(borough.PreconditionFailed):
        db.transact([docs.ops.put(id, {}, where={})])
    with pytest.raises(borough.PreconditionFailed):
        db.snapshot([docs.ref(id, where={})])
    docs.put(id, {})
    db.transact([docs.ops.check(id, where={})])


def test_any_key_reaches_its_own_document(db: borough.Client, id: str) -> None:
    items = db.collection("items")
    for text in ["a/b", "../docs", "a:add", "%2E", "a?ttl=1s", "a#b", "a b+c", "...", "\x00\r\n", "é😀", "a;b\\c"]:
        items.put((text, text), {"owner": id})
        assert items.add((text, text), {"n": 1}).data == {"id": text, "sort": text, "owner": id, "n": 1}
        assert [item.key for item in items.list(text, start=text)] == [(text, text)]
        assert items.delete_all(text) == 1


def test_bad_keys_names_and_values_are_never_sent(connect: Connect, proxy: Proxy) -> None:
    db = connect(proxy.url)
    docs = db.collection("docs")
    calls = [docs.get, docs.delete, docs.delete_all, docs.list, docs.size, db.delete_partition, db.watch_partition]
    calls += [lambda key: docs.put(key, {}), lambda key: docs.get(("a", key)), lambda key: docs.edit((key, "a"))]
    cases = [(call, key) for call in calls for key in [".", "..", "", "x" * 1025, "\ud800", 7]]
    cases += [(db.collection, name) for name in [".", "..", "", "a/b", "a:query", "partitions", "docs\n"]]
    values = [float("nan"), float("inf"), Decimal("NaN"), "\ud800", b"", {1}, datetime.now(timezone.utc)]
    cases += [(docs.create, {"value": value}) for value in values] + [(docs.create, [])]
    cases += [(lambda etag: docs.put("a", {}, if_match=etag), etag) for etag in ["", "1", '"1", "2"', '"1"\r\n']]
    cases += [(lambda ttl: docs.put("a", {}, ttl=ttl), ttl) for ttl in [-1, float("nan"), float("inf"), "60s"]]
    cases += [(lambda key: docs.put("a", {}, idempotency_key=key), key) for key in ["", "é", "a\nb"]]
    cases += [(db.session, "nonsense"), (docs.batch_get, "key"), (docs.query, 'a = "b"')]
    cases += [(connect, url) for url in ["", [], "localhost:1", "http://a:b@localhost", f"{proxy.url}?a"]]
    for call, argument in cases:
        with pytest.raises(borough.InvalidRequest):
            call(argument)
    assert proxy.seen == []


def test_dots_are_keys_in_batches_and_transactions(db: borough.Client, docs: Docs, id: str) -> None:
    db.batch_write([docs.ops.put(".", {"owner": id})])
    db.transact([docs.ops.put("..", {"owner": id})])
    assert [doc.data for doc in docs.batch_get([".", ".."])] == [{"id": ".", "owner": id}, {"id": "..", "owner": id}]


@pytest.mark.parametrize(("name", "rule"), [("Users", "a-z"), ("partitions", "reserved"), ("a" * 65, "at most 64")])
def test_an_invalid_collection_name_is_explained(db: borough.Client, name: str, rule: str) -> None:
    with pytest.raises(borough.InvalidRequest, match=rule):
        db.collection(name).get("1")


def test_a_partition_is_no_document(db: borough.Client, id: str) -> None:
    with pytest.raises(borough.InvalidRequest, match="sorted"):
        db.collection("items").get(id)


def test_numbers_keep_their_digits(connect: Connect, cluster: Cluster, docs: Docs, id: str) -> None:
    big, fine = 2**100 + 1, Decimal("0.123456789012345678901234567891")
    docs.put(id, {"group": id, "n": big, "fine": fine, "nested": {1: [fine]}}, ttl=3600.0004)
    assert docs.add(id, {"n": 2**64}).data["n"] == big + 2**64
    assert docs.count({"group": id, "n": big + 2**64}) == 1
    assert docs.count({"group": id, "n": big + 2**64 - 1}) == 0
    docs.update(id, lambda doc: doc | {"other": doc["fine"] * 2})
    exact = connect(cluster.url, decimals=True).collection("docs").get(id).data
    assert (exact["fine"], exact["nested"]) == (fine, {"1": [fine]})


def test_update_loses_no_change_and_keeps_the_expiry(docs: Docs, id: str) -> None:
    def count(doc: borough.Json) -> borough.Json:
        doc["n"] += 1
        return doc

    with pytest.raises(borough.DocumentNotFound):
        docs.update(id, count)
    default = {"n": 0}
    with ThreadPoolExecutor(4) as threads:
        counts = list(threads.map(lambda _: docs.update(id, count, default=default).data["n"], range(12)))
        assert (sorted(counts), default) == (list(range(1, 13)), {"n": 0})
        expires = docs.patch(id, {}, ttl=3600).expires
        counts = list(threads.map(lambda _: docs.update(id, count).data["n"], range(8)))
    assert (sorted(counts), docs.get(id).expires) == (list(range(13, 21)), expires)
    assert docs.update(id, count, ttl=7200).expires > expires


def test_update_gives_no_expiry_to_a_document_without_one(
    db: borough.Client, cluster: Cluster, tmp_path: Path, id: str
) -> None:
    notes, key, schema = db.collection(f"n{id}"), ("a", "b"), tmp_path / "schema.toml"
    schema.write_text(f"[collections.{notes.name}]\nsortKey = true\n")
    cluster.apply(schema)
    notes.put(key, {})
    schema.write_text(schema.read_text() + 'defaultTtl = "3600s"\nrequirePreconditions = true\n')
    cluster.apply(schema)
    written, stored = notes.update(key, lambda _: {"n": 1}), notes.get(key)
    assert (written.data, written.etag, written.expires, stored.expires) == (stored.data, stored.etag, None, None)


def test_update_passes_on_the_errors_of_its_function(docs: Docs, id: str) -> None:
    docs.put(id, {})
    with pytest.raises(borough.DocumentNotFound, match="other"):
        docs.update(id, lambda _: (_ for _ in ()).throw(borough.DocumentNotFound("other")), default={})


class Strict(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="forbid", strict=True)
    created: datetime = pydantic.Field(alias="createdAt")
    big: int
    ratio: float = 0


@dataclasses.dataclass
class Point:
    x: int
    id: str | None = None


class Named(TypedDict):
    name: str


def test_models(db: borough.Client, docs: Docs, id: str) -> None:
    strict, value = db.collection("docs", Strict), Strict(createdAt=datetime.now(timezone.utc), big=2**100)
    assert strict.put(id, value).data == strict.get(id).data == strict.batch_get([id])[0].data == value
    assert "createdAt" in docs.get(id).data
    with pytest.raises(borough.InvalidRequest):
        strict.put(id, value.model_copy(update={"ratio": float("nan")}))
    with pytest.raises(borough.InvalidRequest):
        strict.put(id, Point(1))

    written = strict.patch(id, {"big": "text"})
    with pytest.raises(borough.DecodeError) as error:
        _ = written.data
    assert error.value.outcome == "applied"
    with pytest.raises(borough.DecodeError):
        strict.get(id)

    point = db.collection("docs", Point).create(Point(1))
    assert point.data == Point(1, point.id)
    assert db.collection("docs", Named).put(id, {"name": "a"}).data == {"id": id, "name": "a"}
