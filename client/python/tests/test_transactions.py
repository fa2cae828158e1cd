"""Transactions as functions, and writes to many documents. jepsen-tests/clients has their conflicts and faults."""

import asyncio
from typing import Any, cast

import pytest

import borough
from borough.testing import Cluster


def test_a_transaction_refuses_what_it_could_not_keep(cluster: Cluster, id: str) -> None:
    with cluster.client(timeout=30) as db:
        docs, kept = db.collection("docs"), []
        docs.put(id, {"n": 1})

        def misuse(tx: borough.Transaction) -> None:
            kept.append(tx)
            tx.get(docs, id).data["n"] = 5
            assert tx.get(docs, id).data["n"] == 1
            for guard in ("if_match", "if_absent", "if_exists"):
                with pytest.raises(TypeError, match=guard):
                    cast(Any, tx).edit(docs, id, add={"n": 1}, **{guard: "1"})
            tx.patch(docs, id, {"n": 2})
            with pytest.raises(borough.InvalidRequest, match="has written"):
                tx.delete(docs, id)
            tx.get(docs, id)

        with pytest.raises(borough.InvalidRequest, match="has written"):
            db.transaction(misuse)
        with pytest.raises(borough.InvalidRequest, match="has returned"):
            kept[0].delete(docs, f"{id}-late")
        assert docs.get(id).data["n"] == 1


@pytest.mark.parametrize("exists", [True, False])
def test_a_refusal_stands_only_if_the_reads_are_current(cluster: Cluster, id: str, exists: bool) -> None:
    with cluster.client(timeout=30) as db:
        docs, price, runs = db.collection("docs"), f"{id}-price", []
        docs.put(id, {"n": 1})
        if exists:
            docs.put(price, {"n": 5})

        def pay(tx: borough.Transaction) -> None:
            runs.append(tx)
            tx.get(docs, id)
            found = tx.get(docs, price)
            tx.edit(docs, id, add={"n": -found.data["n"] if found else -5}, at_least={"n": 0})
            if len(runs) == 1:
                docs.put(price, {"n": 1})

        db.transaction(pay)
        assert (len(runs), docs.get(id).data["n"]) == (2, 0)
        with pytest.raises(borough.OutOfBounds):
            db.transaction(pay)
        assert len(runs) == 3


def test_concurrent_transactions_lose_no_update(cluster: Cluster, id: str) -> None:
    async def main() -> list[int]:
        async with borough.AsyncClient(cluster.url, timeout=60) as db:
            docs = db.collection("docs")

            async def count(tx: borough.AsyncTransaction) -> int:
                found, _ = await asyncio.gather(tx.get(docs, id), tx.get(docs, f"{id}-missing"))
                n: int = found.data["n"] if found else 0
                tx.put(docs, id, {"n": n + 1})
                return n

            return await asyncio.gather(*(db.transaction(count) for _ in range(4)))

    assert sorted(asyncio.run(main())) == [0, 1, 2, 3]


def test_a_transaction_takes_more_than_100_operations(db: borough.Client, id: str) -> None:
    items = db.collection("items")
    assert len(db.transact(items.ops.put((id, str(n)), {}) for n in range(101))) == 101
    assert items.delete_many({}, partition=id) == 101


def test_writes_that_exceed_the_budget_together_are_sent_again_once(db: borough.Client, id: str) -> None:
    items, keys = db.collection("items"), [(id, str(n)) for n in range(4)]
    # Commas count as elements, so a request's budget of work covers only two of these updates.
    db.batch_write(items.ops.put(key, {"list": ["," * 200_000]}) for key in keys)
    assert items.update_many({}, partition=id, remove={"list": [1]}, add={"n": 1}) == 4
    edits = [items.ops.edit(key, remove={"list": [1]}, add={"n": 1}) for key in keys]
    assert db.batch_write(edits, idempotency_key=id) == db.batch_write(edits, idempotency_key=id)
    assert [item.data["n"] for item in items.list(id)] == [2] * 4

    items.put(keys[3], {"list": ["," * 600_000]})
    with pytest.raises(borough.BoroughError) as stopped:
        items.update_many({}, partition=id, remove={"list": [1]})
    assert (stopped.value.type, stopped.value.stopped_at, stopped.value.count) == ("write-too-costly", keys[3], 3)


def test_many_writes_match_as_a_query_does_and_name_a_broken_rule(db: borough.Client, id: str) -> None:
    accounts, where = db.collection("accounts"), {"owner": f"ada-{id}"}
    db.batch_write(accounts.ops.put(f"{id}-{n}", {"owner": f"ADA-{id}", "balance": n}) for n in range(3))
    with pytest.raises(borough.OutcomeUnknown) as partial:
        accounts.update_many(where, add={"balance": -1})
    assert (partial.value.count, partial.value.rule, partial.value.retryable) == (2, "solvent", False)
    assert str(partial.value).endswith(f"; stopped at '{id}-0' after changing 2 documents")
    with pytest.raises(borough.RuleViolation) as refused:
        accounts.update_many(where, add={"balance": -5})
    assert (refused.value.count, refused.value.rule, refused.value.outcome) == (0, "solvent", "not-applied")
    for everything in (dict[str, int](), None):
        with pytest.raises(borough.InvalidRequest, match="every document"):
            accounts.delete_many(everything)
    assert accounts.delete_many(where) == 3
