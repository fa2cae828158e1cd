"""`patch` and `edit` take the types that a model declares, and store them as `put` does."""

import dataclasses
import enum
import math
from collections.abc import Sequence
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID

import pydantic
import pytest
from pydantic import Base64Bytes, BaseModel, Field, SecretBytes, SecretStr

import borough
from blocking import Connect, Docs
from borough.testing import Cluster

NOON = datetime(2030, 1, 1, 12, tzinfo=timezone.utc)
ONE, TWO = UUID(int=1), UUID(int=2)


class Level(enum.Enum):
    HIGH = 2


@dataclasses.dataclass
class Step:
    at: datetime
    cost: Decimal = Decimal(0)


class Owner(BaseModel, ser_json_timedelta="float"):
    name: str = ""
    since: datetime | None = Field(default=None, alias="from")
    away: timedelta = timedelta()
    score: float | None = 1
    deputy: "Owner | None" = None


class Urgent(Owner):
    reason: str = ""


class Packed(BaseModel):
    at: datetime = NOON

    @pydantic.model_serializer
    def write(self) -> Any:
        return {"at": self.at.timestamp()}


class Ticket(BaseModel, ser_json_bytes="base64", val_json_bytes="base64"):
    due: datetime | None = None
    seen: datetime = NOON
    level: Level | None = None
    owner: Owner = Owner()
    steps: list[Step] = []
    watchers: set[UUID] = set()
    votes: dict[UUID, timedelta] = {}
    days: Sequence[Annotated[datetime, pydantic.PlainSerializer(lambda at: f"{at:%F}")]] = []
    span: tuple[int, datetime] | None = None
    file: Base64Bytes = b""
    password: SecretStr | None = None
    key: SecretBytes | None = None
    notes: Any = None
    price: Decimal = Decimal(0)
    packed: Packed = Packed()
    private: datetime | None = Field(default=None, exclude=True)

    @pydantic.field_serializer("seen")
    def seconds(self, at: datetime) -> int:
        return int(at.timestamp())


class Rank(enum.IntEnum):
    LOW = 1
    TOP = 2


Named = Annotated[
    Rank,
    pydantic.PlainSerializer(lambda rank: rank.name),
    pydantic.BeforeValidator(lambda stored: Rank[stored] if isinstance(stored, str) else stored),
]
Cents = Annotated[
    Decimal,
    pydantic.PlainSerializer(lambda amount: int(amount * 100)),
    pydantic.BeforeValidator(lambda stored: Decimal(stored) / 100 if isinstance(stored, int) else stored),
]


class Offer(BaseModel):
    price: Decimal = Decimal(0)
    shown: Annotated[Decimal, pydantic.PlainSerializer(lambda amount: f"{amount:.2f}")] = Decimal(0)
    ratio: float = 0
    prices: list[Decimal] = []
    rank: Named = Rank.LOW
    ranks: list[Named] = []
    fees: list[Cents] = []


def test_with_strings_a_bare_decimal_stays_a_number_and_is_removed_in_both_forms(
    connect: Connect, cluster: Cluster, docs: Docs, id: str
) -> None:
    offers, price = connect(cluster.url, decimals_as_numbers=False).collection("docs", Offer), Decimal("1.10")
    offers.put(id, Offer(prices=[price, Decimal(2)]))
    numbers = dict.fromkeys(["price", "shown", "ratio"], Decimal("1.5"))
    offers.edit(id, merge=numbers, append={"prices": [price]})
    offers.edit(id, add=numbers, remove={"prices": [price]})
    stored = docs.get_stored(id).data
    assert [stored[name] for name in [*numbers, "prices"]] == [3, 3, 3, ["2"]]

    offers.edit(id, add_to_set={"ranks": [Rank.TOP], "fees": [price]})
    with pytest.raises(borough.InvalidRequest, match="prices: `add_to_set`"):
        offers.edit(id, add_to_set={"prices": [price]})
    with pytest.raises(borough.InvalidRequest, match="prices: `remove`"):
        offers.edit(id, remove={"prices": [price] * 501})


def test_the_serializer_of_an_enum_or_a_decimal_applies(db: borough.Client, docs: Docs, id: str) -> None:
    offers = db.collection("docs", Offer)
    docs.put(id, {"ranks": [1, "LOW"], "fees": [2]})
    offers.patch(id, {"rank": Rank.TOP})
    offers.edit(id, append={"ranks": [Rank.TOP], "fees": [Decimal(2)]})
    assert docs.get_stored(id).data == {"rank": "TOP", "ranks": [1, "LOW", "TOP"], "fees": [2, 200]}
    # The plain 1 is also `LOW`, but the plain 2 is two cents.
    offers.edit(id, remove={"ranks": [Rank.LOW], "fees": [Decimal(2)]})
    assert docs.get_stored(id).data == {"rank": "TOP", "ranks": ["TOP"], "fees": [2]}


def test_each_field_is_stored_as_put_stores_it(db: borough.Client, docs: Docs, id: str) -> None:
    tickets = db.collection("docs", Ticket)
    values: dict[str, Any] = {
        "due": NOON,
        "seen": NOON + timedelta(1),
        "level": Level.HIGH,
        "steps": [Step(NOON, Decimal("1.50"))],
        "watchers": {ONE},
        "votes": {ONE: timedelta(1)},
        "days": [NOON],
        "span": (1, NOON),
        "file": b"\xff",
        "password": SecretStr("a"),
        "key": SecretBytes(b"\xff"),
        "notes": {"at": [NOON]},
        "packed": Packed(),
    }
    tickets.put(id, Ticket.model_construct(**values))
    expected = {name: docs.get_stored(id).data[name] for name in values}
    writes = [tickets.ops.patch(id, values), tickets.ops.edit(id, merge=values), tickets.ops.edit(id, set=values)]
    for write in writes:
        db.batch_write([docs.ops.put(id, {}), write])
        assert docs.get_stored(id).data == expected
    docs.delete(id)
    assert tickets.edit(id, or_create=values, merge={}).data.key == values["key"]
    assert docs.get_stored(id).data == expected
    removed = tickets.patch(id, {"votes": {ONE: None}, "notes": {"at": None, "by": ONE}}).data
    assert (removed.votes, removed.notes) == ({}, {"by": str(ONE)})


def test_nested_fields_and_elements(db: borough.Client, docs: Docs, id: str) -> None:
    tickets, text = db.collection("docs", Ticket), "2030-01-01T12:00:00Z"
    docs.put(id, {"owner": {"name": "Ada"}, "watchers": [str(ONE)]})
    tickets.patch(id, {"owner": {"deputy": Owner(name="Bob"), "from": NOON}, "price": Decimal("1.5"), "other": 1})
    tickets.edit(
        id, append={"steps": [Step(NOON, Decimal(2)), {"at": NOON}], "days": [NOON]}, remove={"watchers": [ONE]}
    )
    tickets.edit(id, set={"owner.away": timedelta(seconds=2), ".days[0]": NOON + timedelta(1)})
    tickets.edit(id, add_to_set={"watchers": [TWO, str(TWO)]})
    assert docs.get_stored(id).data == {
        "owner": {"name": "Ada", "from": text, "away": 2, "deputy": {"name": "Bob", "away": 0, "score": 1}},
        "watchers": [str(TWO)],
        "price": 1.5,
        "other": 1,
        "steps": [{"at": text, "cost": 2}, {"at": text}],
        "days": ["2030-01-02"],
    }


@pytest.mark.parametrize(
    ("merge", "field"),
    [
        ({"undeclared": NOON}, "undeclared"),
        ({"private": NOON}, "private"),
        ({"due": ONE}, "due"),
        ({"owner": {"since": NOON}}, "owner.since"),
        ({"owner": {"deputy": Urgent()}}, "owner.deputy.reason"),
        ({"owner": Owner(score=math.nan)}, "owner.score"),
        # The patch would remove the field, which would then read as its default.
        ({"owner": Owner(score=None)}, "owner.score"),
        ({"steps": [{"at": NOON}, {"at": b""}]}, "steps[1].at"),
        ({"packed": {"at": NOON}}, "packed"),
    ],
)
def test_what_the_model_would_not_read_back_is_refused(merge: dict[str, Any], field: str) -> None:
    with pytest.raises(borough.InvalidRequest) as refused:
        borough.Client("http://127.0.0.1:1").collection("docs", Ticket).ops.patch("a", merge)
    assert refused.value.field == field


def test_a_models_own_serializer_is_not_bypassed() -> None:
    with pytest.raises(borough.InvalidRequest) as refused:
        borough.Client("http://127.0.0.1:1").collection("docs", Packed).ops.edit("a", set={"at": NOON})
    assert refused.value.field == "at"
