"""Retries and outcomes, through a proxy that loses, damages and replaces responses."""

import asyncio
import json
import pickle
import socket
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

import borough
from blocking import Connect, Docs, until
from borough._call import IdempotencyKey
from borough.testing import Cluster
from proxy import (
    Exchange,
    Fault,
    Proxy,
    bare,
    drop,
    empty,
    forward,
    garble,
    problem,
    refuse,
    response,
    trickle,
    truncate,
)

# Its `Retry-After` ends the call without waiting for the deadline.
OUTAGE = refuse(503, "unavailable", retry_after=3600)


@pytest.fixture
def db(connect: Connect, proxy: Proxy) -> borough.Client:
    return connect(proxy.url)


@pytest.fixture
def closed_port() -> Iterator[str]:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{unused.getsockname()[1]}"


def test_a_write_applies_once_whatever_happens_to_its_response(docs: Docs, proxy: Proxy, id: str) -> None:
    docs.put(id, {})
    faults = [drop, truncate, garble, empty, bare(200), bare(302), bare(404), bare(412), bare(502), lambda _: b"junk"]
    faults += [refuse(504, "deadline-exceeded", "unknown"), refuse(503, "new-type"), refuse(429, "too-many-requests")]
    for count, fault in enumerate(faults, 1):
        proxy.plan(fault)
        assert docs.add(id, {"n": 1}).data["n"] == count
        first, second = proxy.seen
        assert first.headers["idempotency-key"] == second.headers["idempotency-key"]
        proxy.plan(fault)
        assert docs.get(id).data["n"] == count


def test_keys_begin_with_the_time_and_end_at_random(docs: Docs, proxy: Proxy, id: str) -> None:
    proxy.plan()
    before = time.time_ns() // 1_000_000
    docs.put(id, {})
    docs.put(id, {})
    keys = [seen.headers["idempotency-key"] for seen in proxy.seen]
    assert IdempotencyKey(keys[0], False).part(1).text == f"{keys[0]}-1"
    first, second = (key.removeprefix("borough-random-") for key in keys)
    assert before <= int(first[:12], 16) <= int(second[:12], 16) <= time.time() * 1000
    assert len(first) == 33
    assert first[12:] != second[12:]


def test_every_kind_of_write_survives_a_lost_response(db: borough.Client, docs: Docs, proxy: Proxy, id: str) -> None:
    for write, expected in [
        (lambda: docs.put(id, {"group": id}, if_absent=True).created, True),
        (lambda: docs.create({"group": id}).created, True),
        (lambda: db.transact([docs.ops.add(id, {"n": 1}, returning=True)])[0].data["n"], 1),
        (lambda: len(db.batch_write([docs.ops.add(id, {"n": 1})])), 1),
        (lambda: (docs.get(id).data["n"], docs.count({"group": id})), (2, 2)),
        (lambda: docs.delete(id), True),
    ]:
        proxy.plan(drop, garble)
        assert write() == expected


def test_a_later_refusal_does_not_hide_an_unknown_outcome(docs: Docs, proxy: Proxy, id: str) -> None:
    docs.put(id, {})
    refusals = [OUTAGE, bare(401, forwarded=False), bare(404, forwarded=False), refuse(404, "collection-not-found")]
    refusals += [
        refuse(400, "bad-request"),
        refuse(507, "partition-quota-exceeded"),
        refuse(500, "internal", "unknown"),
    ]
    for count, refusal in enumerate(refusals, 1):
        proxy.plan(drop, then=refusal)
        with pytest.raises(borough.OutcomeUnknown) as error:
            docs.add(id, {"n": 1})
        key = error.value.idempotency_key
        proxy.plan(OUTAGE)
        with pytest.raises(borough.OutcomeUnknown):
            docs.add(id, {"n": 1}, idempotency_key=key)
        assert docs.add(id, {"n": 1}, idempotency_key=key).data["n"] == count


def test_a_stored_refusal_settles_the_outcome(docs: Docs, proxy: Proxy, id: str) -> None:
    docs.put(id, {})
    proxy.plan(garble)
    with pytest.raises(borough.OutOfBounds) as error:
        docs.add(id, {"n": 1}, at_most={"n": 0})
    assert (error.value.outcome, len(proxy.seen)) == ("not-applied", 2)


def test_a_refused_write_is_not_applied(connect: Connect, docs: Docs, proxy: Proxy, closed_port: str, id: str) -> None:
    proxy.plan(refuse(503, "overloaded"), OUTAGE)
    with pytest.raises(borough.Unavailable) as error:
        docs.put(id, {})
    assert (error.value.outcome, error.value.retry_after) == ("not-applied", 3600)
    with pytest.raises(borough.Unavailable) as error:
        connect(closed_port).collection("docs").put(id, {}, timeout=0.2)
    assert error.value.outcome == "not-applied"
    proxy.plan(refuse(418, "of-a-later-release"))
    with pytest.raises(borough.InvalidRequest) as later:
        docs.put(id, {})
    assert later.value.type == "of-a-later-release"


def test_a_proxys_404_is_no_missing_document(docs: Docs, proxy: Proxy, id: str) -> None:
    proxy.plan(then=bare(404))
    with pytest.raises(borough.NotBorough):
        docs.get(id)
    with pytest.raises(borough.OutcomeUnknown):
        docs.delete(id)


@pytest.mark.parametrize("start", [b"HTTP/1.1 200 OK\r\nx-a: ", b"HTTP/1.1 200 OK\r\ncontent-length: 9999999\r\n\r\n"])
def test_the_deadline_ends_a_response_that_trickles_in(docs: Docs, proxy: Proxy, id: str, start: bytes) -> None:
    proxy.plan(then=trickle(start))
    with pytest.raises(borough.DeadlineExceeded):
        docs.get(id, timeout=0.2)


def test_the_default_deadline_covers_all_requests_of_a_batch(connect: Connect, proxy: Proxy) -> None:
    def slow(exchange: Exchange) -> bytes:
        time.sleep(0.1)
        return forward(exchange)

    proxy.plan(then=slow)
    with pytest.raises(borough.DeadlineExceeded):
        connect(proxy.url, timeout=0.5).collection("docs").batch_get(map(str, range(1000)))


def test_calls_move_to_a_router_that_works(
    connect: Connect, cluster: Cluster, proxy: Proxy, closed_port: str, id: str
) -> None:
    proxy.plan(then=bare(502))
    docs = connect([closed_port, proxy.url, cluster.url]).collection("docs")
    assert [docs.edit(id, add={"n": 1}, or_create={}).data["n"] for _ in range(4)] == [1, 2, 3, 4]


@pytest.mark.parametrize("honoured", [True, False])
def test_a_write_without_returning_gets_no_document(
    db: borough.Client, docs: Docs, proxy: Proxy, id: str, honoured: bool
) -> None:
    bodies = []

    def router(exchange: Exchange) -> bytes:
        if not honoured:
            exchange.headers.pop("prefer", None)
        status, body, headers = exchange.forward()
        if status < 300:
            bodies.append(body)
        return response(status, body, headers)

    items = db.collection("items")
    proxy.plan(drop, router, router, drop, then=router)
    results = [
        docs.put(id, {}, ttl=3600, returning=False),
        docs.patch(id, {"n": 1}, returning=False),
        docs.add(id, {"n": 1}, returning=False),
        docs.edit(id, add={"n": 1}, returning=False),
        items.create({"id": f"{id}/é", "sort": 7}, returning=False),
        items.partition(f"{id}/é").patch("7", {}, returning=False),
    ]
    assert any(bodies) != honoured
    stored = docs.get(id)
    assert (stored.data["n"], stored.etag, stored.expires) == (3, results[3].etag, results[3].expires)
    assert (results[0].created, results[4].key) == (True, (f"{id}/é", "7"))
    assert items.create({"id": id, "sort": ".."}, returning=False).key == (id, "..")
    for written in results:
        with pytest.raises(borough.BodyDropped):
            _ = written.data


def test_a_large_document_is_parsed_when_it_is_read(docs: Docs, proxy: Proxy, id: str) -> None:
    def spoiled(exchange: Exchange) -> bytes:
        status, body, headers = exchange.forward()
        return response(status, body.replace(b":", b";"), headers)

    document = {"id": id, "text": "x" * 100_000}
    proxy.plan(garble)
    first, second = (docs.put(id, document, idempotency_key=id) for _ in range(2))
    copy = pickle.loads(pickle.dumps(first))
    assert first == second == copy
    assert first.data == copy.data == document
    proxy.plan(then=spoiled)
    written = docs.patch(id, {})
    with pytest.raises(borough.BodyDropped, match="damaged"):
        _ = written.data


def test_a_dropped_body_is_still_a_success(docs: Docs, proxy: Proxy, id: str) -> None:
    def dropped(exchange: Exchange) -> bytes:
        status, _, headers = exchange.forward()
        return response(status, b"", headers | {"borough-body": "dropped"})

    docs.put(id, {})
    proxy.plan(drop, dropped)
    written = docs.add(id, {"n": 1})
    with pytest.raises(borough.BodyDropped) as error:
        _ = written.data
    assert (error.value.outcome, written.etag) == ("applied", docs.get(id).etag)


@pytest.mark.parametrize("ttl", [None, 3600])
def test_update_never_starts_over_after_an_unknown_outcome(docs: Docs, proxy: Proxy, id: str, ttl: int | None) -> None:
    docs.put(id, {"n": 0})
    proxy.plan(forward, drop)
    assert docs.update(id, lambda doc: {"n": doc["n"] + 1}, ttl=ttl).data == {"id": id, "n": 1}
    proxy.plan(forward, drop, OUTAGE)
    with pytest.raises(borough.OutcomeUnknown) as error:
        docs.update(id, lambda doc: {"n": doc["n"] + 1}, ttl=ttl)
    assert (error.value.idempotency_key, docs.get(id).data["n"]) == (None, 2)


def fail_items(failures: dict[int, borough.Json]) -> Fault:
    def fault(exchange: Exchange) -> bytes:
        status, body, headers = exchange.forward()
        items = json.loads(body)["items"]
        for position, failure in failures.items():
            items[position] = {"id": items[position]["id"], "status": failure["status"], "problem": failure}
        return response(status, json.dumps({"items": items}).encode(), headers)

    return fault


def test_a_batch_retries_failed_items_and_applies_each_once(
    db: borough.Client, docs: Docs, proxy: Proxy, id: str
) -> None:
    keys = [f"{id}-{n}" for n in range(103)]
    writes = [docs.ops.edit(key, add={"n": 1}, or_create={}) for key in keys]
    lost, busy = problem(504, "deadline-exceeded", "unknown"), problem(503, "contended")
    proxy.plan(fail_items({0: lost, 1: busy}), fail_items({0: busy, 2: busy}))
    assert all(result.created for result in db.batch_write(writes))

    def outcomes(**options: Any) -> tuple[list[str], str | None]:
        with pytest.raises(borough.BatchError) as error:
            db.batch_write(writes, **options)
        assert error.value.outcome == "unknown"
        return [getattr(result, "outcome", "applied") for result in error.value.results], error.value.idempotency_key

    proxy.plan(fail_items({0: lost, 1: busy}), fail_items({0: busy, 1: busy, 2: busy}), OUTAGE)
    found, key = outcomes()
    assert found == ["unknown", "not-applied", *["applied"] * 98, *["not-applied"] * 3]
    proxy.plan(OUTAGE)
    assert outcomes(idempotency_key=key)[0] == ["unknown"] * 103
    assert len(db.batch_write(writes, idempotency_key=key)) == 103

    proxy.plan(fail_items({1: busy}))
    assert [(doc.id, doc.data["n"]) for doc in docs.batch_get(keys)] == [(key, 2) for key in keys]
    assert [len(json.loads(exchange.body)["keys"]) for exchange in proxy.seen] == [100, 1, 3]


def test_a_repeat_finishes_a_batch_in_which_one_write_is_always_refused(
    db: borough.Client, docs: Docs, proxy: Proxy, id: str
) -> None:
    refused = docs.ops.put(f"{id}-refused", {"group": id, "n": "not a number"})
    writes = [refused, *[docs.ops.edit(id, add={"n": 1}, or_create={})] * 2]
    proxy.plan(forward, OUTAGE)
    with pytest.raises(borough.BatchError) as error:
        db.batch_write(writes)
    with pytest.raises(borough.BatchError):
        db.batch_write(writes, idempotency_key=error.value.idempotency_key)
    assert docs.get(id).data["n"] == 2

    proxy.plan(drop)
    with pytest.raises(borough.BatchError):
        db.batch_write([refused, docs.ops.put(refused.id, {})])
    assert docs.get(refused.id) is None


def test_a_write_does_not_overtake_an_earlier_one_to_its_document(
    db: borough.Client, docs: Docs, proxy: Proxy, id: str
) -> None:
    proxy.plan(OUTAGE)
    with pytest.raises(borough.BatchError) as error:
        db.batch_write([docs.ops.put(id, {"n": 1}), docs.ops.put(id, {"n": 2})])
    assert (error.value.outcome, len(json.loads(proxy.seen[0].body)["writes"])) == ("not-applied", 1)
    assert docs.get(id) is None


def test_a_deletion_that_stops_halfway_is_no_plain_failure(docs: Docs, proxy: Proxy, id: str) -> None:
    proxy.plan(lambda _: response(200, b'{"deleted":1000,"done":false}', {"borough-node": "1"}), OUTAGE)
    with pytest.raises(borough.OutcomeUnknown):
        docs.delete_all(id)


def test_a_cancelled_write_can_be_resolved_and_frees_its_connection(proxy: Proxy, id: str) -> None:
    applied, finish = threading.Event(), threading.Event()

    def hold(exchange: Exchange) -> bytes:
        reply = forward(exchange)
        applied.set()
        finish.wait(60)
        return reply

    async def scenario() -> None:
        async with borough.AsyncClient(proxy.url, timeout=30, max_connections=1) as db:
            docs = db.collection("docs")
            await docs.put(id, {})
            proxy.plan(hold, OUTAGE)
            write = asyncio.create_task(docs.add(id, {"n": 1}, idempotency_key=id))
            await asyncio.to_thread(until, applied.is_set)
            with pytest.raises(borough.DeadlineExceeded):
                await docs.add(id, {"n": 1}, timeout=0.05)
            write.cancel()
            with pytest.raises(asyncio.CancelledError):
                await write
            finish.set()
            with pytest.raises(borough.OutcomeUnknown):
                await docs.add(id, {"n": 1}, idempotency_key=id)
            assert (await docs.add(id, {"n": 1}, idempotency_key=id)).data["n"] == 1

    asyncio.run(scenario())


def test_a_watch_resumes_without_a_gap(docs: Docs, proxy: Proxy, cluster: Cluster, id: str) -> None:
    watch = docs.watch(page_size=1)
    for n in range(3):
        docs.put(id, {"n": n})
    proxy.plan(drop, garble, forward, *[bare(404)] * 3, truncate)
    assert [next(watch).document["n"] for _ in range(3)] == [0, 1, 2]
