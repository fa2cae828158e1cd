"""A model's `Decimal` is stored as a number, and keeps its digits."""

import dataclasses
from decimal import Decimal
from typing import Annotated, Any

import pydantic
import pytest
from pydantic import BaseModel

import borough
from blocking import Connect, Docs
from borough import Field
from borough.testing import Cluster

FINE = Decimal("0.123456789012345678901234567890")
TOTALS: dict[str, borough.Aggregation] = {"sum": {"sum": "total"}, "avg": {"avg": "total"}}


class Line(BaseModel):
    price: Decimal


class Invoice(BaseModel, validate_assignment=True):
    group: str = ""
    total: Decimal
    tax: Decimal | None = pydantic.Field(default=None, alias="vat")
    lines: list[Line] = []
    rates: dict[str, list[Decimal]] = {}
    rounded: Annotated[Decimal, pydantic.PlainSerializer(int)] = Decimal(0)


@dataclasses.dataclass
class Bill:
    total: Decimal


def test_money_counts(db: borough.Client, docs: Docs, id: str) -> None:
    invoices = db.collection("docs", Invoice)
    docs.put(f"{id}-a", {"group": id, "total": Decimal("30.75")})
    invoices.put(f"{id}-b", Invoice(group=id, total=Decimal("100.00"), lines=[Line(price=FINE)]))
    assert invoices.get(f"{id}-b").data.lines[0].price == docs.get_stored(f"{id}-b").data["lines"][0]["price"] == FINE
    docs.put(f"{id}-c", {"group": id, "total": "9.99", "unknown": "1"})
    with pytest.raises(borough.InvalidRequest, match=f"{id}-c"):
        invoices.aggregate({"group": id}, select=TOTALS)

    invoices.update(f"{id}-c", lambda invoice: invoice)
    assert docs.get(f"{id}-c").data["unknown"] == "1"
    [whole] = invoices.aggregate({"group": id}, select=TOTALS | {"max": {"max": "total"}, "n": {"count": True}})
    assert [repr(whole.values[name]) for name in ("sum", "max", "n")] == ["Decimal('140.74')", "Decimal('100.00')", "3"]
    large = invoices.query((Field("group") == id) & (Field("total") > 10), order_by="total")
    assert [found.id[-1] for found in large] == ["a", "b"]


@pytest.mark.parametrize("text", [str(FINE), "19.90", "10.0", "7"])
def test_every_read_keeps_the_digits(db: borough.Client, docs: Docs, id: str, text: str) -> None:
    bills = db.collection("docs", Bill)
    found = [
        bills.put(id, Bill(Decimal(text))),
        bills.get(id),
        bills.batch_get([id])[0],
        bills.query({"id": id}).first(),
        bills.update(id, lambda bill: bill),
        db.snapshot([bills.ref(id)])[0],
        db.transact([bills.ops.check(id, returning=True)])[0],
        db.transaction(lambda tx: tx.get(bills, id)),
    ]
    assert [str(one.data.total) for one in found] == [text] * len(found)
    assert type(docs.get(id).data["total"]) in (int, float)


def test_a_write_loses_no_digit(db: borough.Client, docs: Docs, id: str) -> None:
    passed: Any = Annotated[Decimal, pydantic.WrapSerializer(lambda x, handler: handler(x))]
    for kind, value in [(passed, FINE), (pydantic.Secret[Decimal], FINE), (Decimal | str, Decimal("19.90"))]:
        model = pydantic.create_model("Model", x=(kind, ...))
        db.collection("docs", model).put(id, model(x=value))
        assert repr(docs.get_stored(id).data["x"]) == repr(value)
    model = pydantic.create_model("Model", x=(Any, ...))
    with pytest.raises(borough.InvalidRequest, match="fewer digits") as refused:
        db.collection("docs", model).put(id, model(x=[FINE]))
    assert refused.value.field == "x[0]"


def test_the_option_stores_strings(connect: Connect, cluster: Cluster, docs: Docs, id: str) -> None:
    bills = connect(cluster.url, decimals_as_numbers=False).collection("docs", Bill)
    assert bills.put(id, Bill(FINE)).data.total == FINE
    assert docs.get_stored(id).data == {"total": str(FINE)}
