"""A model's `Decimal` counts as a number, or the client says that it does not."""

import copy
import dataclasses
import pickle
import warnings
from collections.abc import Callable
from decimal import Decimal
from typing import Annotated, Any

import pydantic
import pytest
from pydantic import BaseModel

import borough
from blocking import Connect, Docs
from borough import Field
from borough.testing import Cluster

# Makes requests, and never sends one.
OFFLINE = borough.Client("http://127.0.0.1:1")
FINE = Decimal("0.123456789012345678901234567890")
TOTALS: dict[str, borough.Aggregation] = {"sum": {"sum": "total"}, "avg": {"avg": "total"}}
pytestmark = pytest.mark.filterwarnings("error::UserWarning")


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


def test_money_counts_with_the_option(connect: Connect, cluster: Cluster, docs: Docs, id: str) -> None:
    invoices = connect(cluster.url, decimals_as_numbers=True).collection("docs", Invoice)
    docs.put(f"{id}-a", {"group": id, "total": Decimal("30.75")})
    invoices.put(f"{id}-b", Invoice(group=id, total=Decimal("100.00"), lines=[Line(price=FINE)]))
    assert invoices.get(f"{id}-b").data.lines[0].price == docs.get_stored(f"{id}-b").data["lines"][0]["price"] == FINE
    docs.put(f"{id}-c", {"group": id, "total": "9.99", "unknown": "1"})

    [partial] = docs.aggregate({"group": id}, select=TOTALS)
    assert (partial.values["sum"], partial.skipped) == (130.75, {"sum": 1, "avg": 1})
    for collection in (invoices, connect(cluster.url).collection("docs", Invoice)):
        with pytest.raises(borough.InvalidRequest, match="skipped 1 of") as refused:
            collection.aggregate({"group": id}, select=TOTALS)
        assert refused.value.field == "total"
    assert invoices.aggregate({"group": id}, select={"n": {"sum": "group"}})[0].skipped == {"n": 3}

    invoices.update(f"{id}-c", lambda invoice: invoice)
    assert docs.get(f"{id}-c").data["unknown"] == "1"
    [whole] = invoices.aggregate({"group": id}, select=TOTALS | {"max": {"max": "total"}})
    assert (whole.values["sum"], str(whole.values["max"]), whole.skipped) == (Decimal("140.74"), "100.00", {})
    large = invoices.query((Field("group") == id) & (Field("total") > 10), order_by="total")
    assert [found.id[-1] for found in large] == ["a", "b"]


def test_the_option_loses_no_digit(connect: Connect, cluster: Cluster, docs: Docs, id: str) -> None:
    db = connect(cluster.url, decimals_as_numbers=True)
    passed: Any = Annotated[Decimal, pydantic.WrapSerializer(lambda x, handler: handler(x))]
    for kind, value in [(passed, FINE), (pydantic.Secret[Decimal], FINE), (Decimal | str, Decimal("19.90"))]:
        model = pydantic.create_model("Model", x=(kind, ...))
        db.collection("docs", model).put(id, model(x=value))
        assert repr(docs.get_stored(id).data["x"]) == repr(value)
    model = pydantic.create_model("Model", x=(Any, ...))
    with pytest.raises(borough.InvalidRequest, match="fewer digits") as refused:
        db.collection("docs", model).put(id, model(x=[FINE]))
    assert refused.value.field == "x[0]"


def test_a_model_that_was_read_keeps_its_numbers(db: borough.Client, docs: Docs, id: str) -> None:
    def assigned(invoice: Invoice) -> Invoice:
        invoice.total += 1
        invoice.lines.insert(0, Line(price=Decimal(2)))
        return invoice

    invoices, stored = db.collection("docs", Invoice), {"total": 10.5, "vat": "2", "lines": [{"price": 1}]}
    cases: list[tuple[Callable[[Invoice], Invoice], borough.Json]] = [
        (lambda invoice: invoice, {}),
        (lambda invoice: pickle.loads(pickle.dumps(copy.deepcopy(invoice))), {}),
        (lambda invoice: invoice.model_copy(update={"total": Decimal(7)}), {"total": 7}),
        (assigned, {"total": 11.5, "lines": [{"price": 2}, {"price": 1}]}),
        # This client would round it.
        (lambda invoice: invoice.model_copy(update={"total": FINE}), {"total": str(FINE)}),
    ]
    for change, changed in cases:
        for is_update in (False, True):
            docs.put(id, stored)
            if is_update:
                invoices.update(id, change)
            else:
                invoices.put(id, change(invoices.get(id).data))
            assert {name: docs.get_stored(id).data[name] for name in stored} == stored | changed

    docs.put(id, stored)
    bill = (bills := db.collection("docs", Bill)).get(id).data
    bill.total += 1
    bills.put(id, bill)
    assert docs.get_stored(id).data == {"total": 11.5}
    bills.put(id, Bill(Decimal(1)))
    assert docs.get_stored(id).data == {"total": "1"}


def test_long_numbers_stay_numbers_with_decimals(connect: Connect, cluster: Cluster, docs: Docs, id: str) -> None:
    invoices = connect(cluster.url, decimals=True).collection("docs", Invoice)
    docs.put(id, {"total": 1})
    invoices.update(id, lambda invoice: invoice.model_copy(update={"total": FINE}))
    invoices.put(id, invoices.get(id).data)
    assert docs.get_stored(id).data["total"] == FINE


def test_comparing_a_decimal_string_with_a_number_warns(db: borough.Client, id: str) -> None:
    invoices, total = OFFLINE.collection("docs", Invoice), Field("total")
    for path in ["total", "vat", ".lines[0].price", "lines[1].price", borough.path("rates", 'a."b', 0)]:
        with pytest.warns(UserWarning, match="decimals_as_numbers") as caught:
            invoices.query(order_by=Field(path).desc())
        assert [warning.filename for warning in caught] == [__file__]

    online, mine = db.collection("docs", Invoice), Field("group") == id
    calls: list[Callable[[], object]] = [
        lambda: invoices.query({"total": Decimal(1)}),
        lambda: invoices.query(~(mine | total.is_in(iter([None, 1.5])))),
        lambda: invoices.query(Field("rates.a").contains(1)),
        lambda: invoices.query(Field(".lines[].price").contains(1)),
        lambda: invoices.ops.delete("a", where=total < 1),
        lambda: invoices.ops.edit("a", where=total < 1),
        lambda: invoices.ref("a", where=total < 1),
        lambda: online.aggregate(mine, select={"most": {"max": "total"}}),
        lambda: online.delete_many(mine & ~(total >= 1)),
    ]
    for call in calls:
        with pytest.warns(UserWarning, match="as a string"):
            call()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        invoices.query((total == "1") | (total != None) | (Field("tax") > 1), order_by=["rounded", "lines"])  # noqa: E711
