"""Queries, listings, batches, transactions and sessions."""

from collections.abc import Callable, Iterable
from datetime import date, datetime, timedelta, timezone
from typing import Any

import pytest

import borough
from blocking import Connect, Docs
from borough import Field
from borough._codec import _log_once
from borough._session import Session, _decode, _encode
from proxy import Proxy


def numbers(results: Iterable[Any]) -> list[int]:
    return [result.data["n"] for result in results]


def test_an_iteration_remembers_a_bounded_number_of_keys(
    db: borough.Client, docs: Docs, id: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    where, mine = {"group": id}, db.collection("items").partition(id)
    db.batch_write(docs.ops.put(f"{id}-{n}", {"group": id, "n": n}) for n in range(4))
    for found in docs.query(where, page_size=1):
        docs.add(found.id, {"n": 10}, at_most={"n": 19})
        mine.put(found.id, where)
    for module in ("_sync", "_async"):
        monkeypatch.setattr(f"borough.{module}.pages._SEEN_KEYS_MAX", 2)
    for movable in (docs.query(where, page_size=1), mine.query(order_by="id", page_size=1)):
        with pytest.raises(borough.InvalidRequest, match="stops after 2"):
            movable.all()
    for fixed in (
        mine.list(page_size=1),
        mine.query(page_size=1),
        mine.query(where, scan=True, page_size=1),
        docs.query(where, order_by=Field("id").desc(), page_size=1),
    ):
        assert len(fixed.all()) == 4


def test_queries_filter_order_and_page(db: borough.Client, docs: Docs, id: str) -> None:
    db.batch_write(docs.ops.put(f"{id}-{n}", {"group": id, "n": n, "tags": [n % 3]}) for n in range(10))
    group, n = Field("group") == id, Field("n")
    for where, expected in [
        ((n > 2) & (n <= 4), [3, 4]),
        ((n < 1) | (n >= 9), [0, 9]),
        (~((n > 1) & (n != 5)), [0, 1, 5]),
        (n.is_in(iter([7, 2])) | Field("tags").contains(1), [1, 2, 4, 7]),
        (n.not_in(range(8)) & (Field("missing") == None), [8, 9]),  # noqa: E711
        (n.is_in([]), []),
    ]:
        assert numbers(docs.query(group & where, order_by="n", page_size=2)) == expected, where

    query = docs.query({"group": id}, order_by=[n.desc()], skip=1, limit=5, page_size=2)
    assert [numbers(page.items) for page in query.pages()] == [[8, 7], [6, 5], [4]]
    page = query.select("n").page(total_size=True, explain=True)
    assert (page.items[0].data, page.total_size, page.plan["index"]) == ({"n": 8}, 10, "byGroup")
    assert numbers(query.select("n").page(page.next_page_token).items) == [6, 5]
    assert query.first() == docs.get(f"{id}-8")
    assert (query.count(), docs.count(group & (n < 3)), docs.query(group, limit=0).all()) == (10, 3, [])
    assert docs.count() == len(docs.list(page_size=1000).all())
    with pytest.raises(borough.NoIndex):
        docs.query({"tags": 1}).all()
    assert len(docs.query(group, scan=True).all()) == 10


def test_no_name_or_value_changes_a_condition(db: borough.Client, id: str) -> None:
    items = db.collection("items")
    texts = ['a" OR "b" != "c', "a = 1 OR b", "NOT", "in", "a:b", "a\\", "(a)", "null", "1", " ", "a, b desc", "é'😀"]
    db.batch_write(items.ops.put((id, str(n)), {"n": n, text: text, "list": [text]}) for n, text in enumerate(texts))
    for n, text in enumerate(texts):
        for where in [{text: text}, ~(Field(text) != text), Field(text).is_in([text]), Field("list").contains(text)]:
            assert numbers(items.query(where, partition=id)) == [n], where


def test_text_paths_and_times_stay_values(db: borough.Client, id: str) -> None:
    items, text, at = db.collection("items"), Field("text"), Field("at")
    texts = ["%", "_", "\\", 'É"]', "a.b", "\x7f"]
    times = [f"2026-03-0{n + 1}T01:00:00+01:00" for n in range(6)]
    db.batch_write(
        items.ops.put((id, str(n)), {"n": n, "text": f"<{name}>", "at": times[n], "hits": {name: [{"k": n}]}})
        for n, name in enumerate(texts)
    )
    naive = datetime.fromisoformat("2026-03-02T00:00")
    cases = [
        (text.like("<_>"), [0, 1, 2, 5]),
        (text.ilike("<é%") & text.starts_with("<é", ignore_case=True) & ~text.contains_text("é"), [3]),
        (at < date(2026, 3, 3), [0, 1]),
        (
            at.is_in([naive, datetime(2026, 3, 4, 0, 0, 1, tzinfo=timezone(timedelta(seconds=1)))]),
            [1, 3],
        ),
        (at.is_type("timestamp") & ~text.is_type("timestamp") & (Field("n") > 4), [5]),
    ]
    for n, name in enumerate(texts):
        tests = [text.contains_text(name), text.starts_with(f"<{name}"), text.ends_with(f"{name}>")]
        tests += [
            Field(borough.path("hits", name, 0, "k")) == n,
            Field(borough.path("hits", name, ..., "k")).contains(n),
        ]
        cases += [(where, [n]) for where in tests]
    cases.append((Field(borough.path("hits", "n * 2")) == 1, []))
    for where, expected in cases:
        assert numbers(items.query(where, partition=id)) == expected, where
    page = items.query(partition=id, order_by=Field("n").desc(), limit=2).page(explain=True)
    assert (numbers(page.items), page.plan["sorted"]) == ([5, 4], True)


def test_word_search_takes_any_text_and_orders_by_match(db: borough.Client, id: str) -> None:
    notes = db.collection("notes").partition(id)
    documents = [{"title": "Printer", "body": "café login"}, {"title": "Café log"}, {"title": "Cafe logs"}]
    documents += [{"title": "not or", "a, b)": "odd"}]
    for n, document in enumerate(documents):
        notes.put(str(n), {"n": n, **document})
    search = borough.matches(["title", Field("body")], "CAFE log")
    assert numbers(notes.query(search, order_by=[borough.BEST_MATCH, "n"], page_size=2)) == [1, 2, 0]
    assert numbers(notes.query(search & (Field("n") != 1), order_by="n")) == [0, 2]
    assert (notes.query(search).count(), numbers(notes.query(~search))) == (3, [3])
    for text, expected in [('" OR NOT "', [3]), ("\\", []), ("", []), ("\x00not\n%", [3]), ('not") OR (n = "1', [])]:
        assert numbers(notes.query(borough.matches("title", text))) == expected, text
    assert numbers(notes.query(borough.matches("a, b)", "odd \ud83d"))) == [3]


def test_groups_by_the_elements_of_an_array(db: borough.Client, id: str) -> None:
    items = db.collection("items").partition(id)
    for n, tags in enumerate([["a", "b", "a"], ["a"], []]):
        items.put(str(n), {"tags": tags})
    for tag in (".tags[]", borough.path("tags", ...)):
        groups = items.aggregate(group_by=[tag], select={"n": {"count": True}})
        assert [(group.group[tag], group.values["n"]) for group in groups] == [(None, 1), ("a", 2), ("b", 1)]


def test_the_best_products_of_some_orders(db: borough.Client, id: str) -> None:
    orders = db.collection("items").partition(id)
    for n, lines in enumerate([{"pen": 1, "ink": 5}, {"pen": 2, "mug": 1}]):
        orders.put(str(n), {"lines": [{"sku": sku, "qty": qty} for sku, qty in lines.items()]})
    sku = ".lines[].sku"
    best = orders.aggregate(group_by=sku, select={"n": {"sum": ".lines[].qty"}}, order_by=Field("n").desc(), limit=2)
    assert [(group.group[sku], group.values["n"]) for group in best] == [("ink", 5), ("pen", 3)]
    assert [group.group[sku] for group in orders.aggregate(group_by=sku, order_by=Field(sku).desc(), limit=1)] == [
        "pen"
    ]


def test_aggregates_set_and_no_ttl(db: borough.Client, docs: Docs, id: str) -> None:
    db.batch_write(docs.ops.put(f"{id}-{n}", {"group": id, "n": n, "odd": n % 2 == 1}) for n in range(5))
    groups = docs.aggregate({"group": id}, group_by=["odd"], select={"n": {"count": True}, "sum": {"sum": "n"}})
    assert groups == [
        borough.Group({"odd": False}, {"n": 3, "sum": 6}),
        borough.Group({"odd": True}, {"n": 2, "sum": 4}),
    ]
    cache = db.collection("cache")
    assert cache.put(id, {"a": {"b": 1}}).expires is not None
    edited = cache.edit(id, set={"a": {"c": None}}, ttl="none")
    assert (edited.data["a"], edited.expires, cache.create({}, ttl="none").expires) == ({"c": None}, None, None)


def test_mistakes_in_conditions_are_refused() -> None:
    a = Field("a")
    for mistake in [lambda: (a == 1) and (a == 2), lambda: 1 < a < 2, lambda: not a.contains(1), lambda: (a > 1) & 2]:
        with pytest.raises(TypeError):
            mistake()
    for mistake in [lambda: a == {"$ne": 1}, lambda: a > float("inf"), lambda: a.is_in("abc"), lambda: Field(1)]:
        with pytest.raises(borough.InvalidRequest):
            mistake()
    for misuse in [lambda: a.like(None), lambda: a.is_type("number OR a = 1"), lambda: borough.path("a", True)]:
        with pytest.raises(borough.InvalidRequest):
            misuse()
    for fields, text in [([], "a"), ("a", None), ([1], "a")]:
        with pytest.raises(borough.InvalidRequest):
            borough.matches(fields, text)


@pytest.mark.filterwarnings("error")
def test_a_mistake_is_refused_or_logged_once(db: borough.Client, id: str, caplog: pytest.LogCaptureFixture) -> None:
    mine, advice = db.collection("items").partition(id), "write the value as true"
    mine.put("a", {"active": True, "at": "2024-03-05T10:00:00Z"})
    quoted, other, misspelled = Field("active") == "true", Field("active") != "true", Field("stauts") != "paid"
    _log_once.cache_clear()
    found = mine.query(quoted, strict=False).all(), mine.aggregate(quoted, group_by="active", strict=False)
    assert (found, len(mine.query(other).all()), caplog.text.count(advice)) == (([], []), 1, 1)
    unset = {"plan": {"name": None}, "öld": None}
    mistakes: list[tuple[Callable[[], object], str]] = [
        (mine.query(quoted).all, advice),
        (mine.query(other, strict=True).all, advice),
        (lambda: mine.count(quoted), advice),
        (lambda: mine.delete_many(other), advice),
        (lambda: mine.update_many(other, set={"seen": 1}), advice),
        (lambda: mine.delete_many(Field("at") < "2024/02/01"), "as text"),
        (lambda: mine.delete_many({"ci.active": None}), "as in active"),
        (lambda: mine.delete_many(misspelled), "stauts"),
        (lambda: mine.update_many({"plan.nme": None}, merge=unset), "plan.nme"),
    ]
    for call, expected in mistakes:
        with pytest.raises(borough.InvalidRequest, match=expected):
            call()
    assert mine.update_many({"plan.name": None, "öld": None, "é, &": None}, merge=unset, set={"é, &": 1}) == 1
    assert mine.update_many(misspelled, set={"seen": 1}, strict=False) == 1
    assert mine.delete_many({"ci.active": None}, strict=False) == 1
    assert "as in active" in caplog.text


def test_long_batches_listings_and_bulk_deletion(db: borough.Client, docs: Docs, id: str) -> None:
    items, keys = db.collection("items"), [(id, f"{n:04}") for n in range(1050)]
    written = db.batch_write(items.ops.put(key, {"n": n}) for n, key in enumerate(keys))
    assert [result.key for result in written] == keys
    found = items.batch_get([*keys[:150], (id, "missing")])
    assert (numbers(found[:-1]), found[-1]) == (list(range(150)), None)
    assert numbers(items.list(id, start="0002", end="0007", reverse=True, page_size=2)) == [6, 5, 4, 3, 2]
    assert numbers(items.query(partition=id, order_by=Field("sort").desc(), limit=2)) == [1049, 1048]
    docs.put(id, {"a": 1, "b": 2})
    mixed = db.batch_get([docs.ref(id, fields=["a"]), items.ref(keys[0], fields=[])])
    assert [doc.data for doc in mixed] == [{"a": 1}, {}]
    assert [db.delete_partition(id, idempotency_key=id) for _ in range(2)] == [1051, 1051]
    assert [db.batch_write([]), db.batch_get([]), db.transact([]), db.snapshot([]), items.list(id).all()] == [[]] * 5


def test_a_batch_is_split_by_size(db: borough.Client, docs: Docs, id: str) -> None:
    items = db.collection("items")
    assert len(db.batch_write(items.ops.put((id, str(n)), {"text": "x" * 1_000_000}) for n in range(9))) == 9
    with pytest.raises(borough.TooLarge):
        db.transact(items.ops.put((id, str(n)), {"text": "x" * 1_000_000}) for n in range(9))
    assert items.delete_all(id) == 9


def test_a_batch_reports_each_write(db: borough.Client, docs: Docs, id: str) -> None:
    ops = docs.ops
    writes = [ops.put(id, {"log": []}), ops.put(id, {}, if_absent=True), ops.edit(id, append={"log": [1]})]
    writes += [db.collection("missing").ops.delete(id), ops.add(id, {"n": 2}), ops.delete(f"{id}-not")]
    writes += [ops.patch(f"{id}-not", {}), ops.put(f"{id}-bad", {"n": "text"})]
    with pytest.raises(borough.BatchError) as error:
        db.batch_write(writes)
    kinds = "Written AlreadyExists Written CollectionNotFound Written Written DocumentNotFound InvalidRequest"
    assert [type(result).__name__ for result in error.value.results] == kinds.split()
    assert (error.value.outcome, error.value.results[5].skipped) == ("applied", True)
    assert docs.get(id).data == {"id": id, "log": [1], "n": 2}
    with pytest.raises(borough.InvalidRequest, match="transaction"):
        db.batch_write([ops.delete(id, where={"n": 3})])


@pytest.mark.parametrize("suffix", ["", "-elsewhere"])
def test_a_transaction_applies_all_or_nothing(db: borough.Client, docs: Docs, id: str, suffix: str) -> None:
    items, key = db.collection("items"), (id + suffix, "a")
    etag = docs.put(id, {"n": 10}).etag
    take = docs.ops.add(id, {"n": -6}, at_least={"n": 0}, returning=True)
    give = items.ops.edit(key, add={"n": 6}, or_create={})
    others = [items.ops.delete((id, "b"), if_exists=True), items.ops.check((id, "c"), if_absent=True)]
    results = db.transact([take, give, *others])
    assert (results[0].data["n"], results[1].created, results[2].skipped, results[3].etag) == (4, True, True, "")
    with pytest.raises(borough.BodyDropped):
        _ = results[1].data
    for op, kind in [
        (take, borough.OutOfBounds),
        (docs.ops.check(id, if_match=etag), borough.PreconditionFailed),
        (docs.ops.patch(id, {}, where=Field("n") > 4), borough.PreconditionFailed),
        (docs.ops.put(id, {}, if_absent=True), borough.AlreadyExists),
    ]:
        with pytest.raises(kind) as error:
            db.transact([give, op])
        assert error.value.op == 1
    *found, missing = db.snapshot([docs.ref(id, where={"n": 4}), items.ref(key), items.ref((id, "b"))])
    assert (numbers(found), missing) == ([4, 6], None)
    assert db.transact([items.ops.delete(key, returning=True)])[0].data["n"] == 6


def test_a_session_sends_what_it_has_seen(connect: Connect, proxy: Proxy, id: str) -> None:
    db = connect(proxy.url)
    session = db.session()
    session.collection("docs").put(id, {"n": 1})
    token = session.session_token
    assert db.session(token).collection("docs").get(id).data["n"] == 1
    assert [exchange.headers.get("borough-session") for exchange in proxy.seen] == [None, token]
    assert (len(_decode(token)), db.session_token) == (2, None)


def test_session_tokens_add_up_in_any_order() -> None:
    cluster, session = 2**32 - 1, Session(None)
    for seen in [{1: 500}, {2: 7, 300: 2**40}, {1: 4}]:
        session.absorb(_encode(seen | {cluster: 9}))
    assert _decode(session.token) == {1: 500, 2: 7, 300: 2**40, cluster: 9}
    session.absorb(_encode({1: 3, cluster: 8}))
    assert _decode(session.token) == {1: 3, cluster: 8}
    for seen in [dict.fromkeys(range(2, 258), 1), {1: 4}]:
        session.absorb(_encode(seen))
        assert session.token == "Ag"


def test_ordinary_names_make_a_plain_path() -> None:
    assert borough.path("user_id", "first name", "/sign-in") == "user_id.first name./sign-in"


def test_a_quoted_bound_compares_text_unless_most_ids_are_stored_as_numbers(db: borough.Client) -> None:
    docs, field = db.collection("numbered"), borough.Field("id")
    db.batch_write(docs.ops.put(str(n), {"id": n}) for n in range(97, 102))
    with pytest.raises(borough.BoroughError, match="write 98 without quotes"):
        docs.query(field < "98", scan=True).all()
    assert [found.id for found in docs.query(field < 98, scan=True)] == ["97"]
    db.batch_write(docs.ops.put(str(n), {}) for n in range(97, 101))
    assert {found.id for found in docs.query(field < "98", scan=True)} == {"97", "100", "101"}
