"""A value survives a write and a read, or is refused with its path. An update keeps what it does not change."""

import dataclasses
import enum
import itertools
import json
import math
import pickle
import re
import time
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, Literal, Union, cast

import pydantic
import pytest
from pydantic import AliasChoices, AliasPath, Base64Bytes, BaseModel, ConfigDict, Field, Secret, SecretBytes, SecretStr
from typing_extensions import TypedDict

import borough
from blocking import Connect, Docs
from borough.testing import Cluster

# Makes writes, and never sends one.
OFFLINE = borough.Client("http://127.0.0.1:1")


def model(kind: Any, default: Any = ..., **config: Any) -> Any:
    """A model with the field `x`, and a field `n` to change beside it."""
    return pydantic.create_model("Model", __config__=cast(ConfigDict, config), x=(kind, default), n=(int, 0))


def changing(**fields: Any) -> Callable[[Any], Any]:
    return lambda old: old.model_copy(update=fields)


class Pet(BaseModel):
    name: str = ""


class Dog(Pet):
    breed: str


class Toy(BaseModel):
    name: str = ""


class Size(enum.Enum):
    SMALL = (1, 2)


class Priority(enum.Enum):
    LOW = 1


class Wrapped(BaseModel):
    x: list[Pet | float | None]

    @pydantic.model_serializer(mode="wrap")
    def write(self, handler: Any) -> Any:
        return handler(self)


PASS = pydantic.WrapSerializer(lambda x, handler: handler(x))


class Pin(Secret[str]):
    def _display(self) -> str:
        return "hidden"


class Counted(BaseModel):
    count: int = Field(0, serialization_alias="total")


class Named(TypedDict):
    name: str


class Aliased(TypedDict):
    a: Annotated[int, Field(serialization_alias="b")]
    b: int


class Open(Counted, extra="allow"):
    pass


@dataclasses.dataclass
class Login:
    password: SecretStr
    tries: Annotated[int, Field(serialization_alias="attempts")] = 0


@pytest.mark.parametrize(
    ("value", "field"),
    [(value, "a[1].b") for value in [math.nan, Decimal("NaN"), b"", {1}, "\ud800", Future(), OSError(), SecretStr("")]]
    + [({1: "a", "1": "b"}, "a[1].b.1"), ({None: 1, "null": Decimal(2)}, "a[1].b.null"), ({(1, 2): 3}, "a[1].b")],
    ids=lambda value: type(value).__name__,
)
def test_a_dictionary_names_the_value_that_json_cannot_hold(value: Any, field: str) -> None:
    ops, document = OFFLINE.collection("docs").ops, {"a": [0, {"b": value}]}
    for write in (ops.put, ops.patch, lambda key, merge: ops.edit(key, merge=merge)):
        with pytest.raises(borough.InvalidRequest, match=re.escape(field)) as refused:
            write("a", document)
        assert refused.value.field == field


@pytest.mark.parametrize(
    ("kind", "value", "field"),
    [
        (model(list[float]), [1, math.inf], "x[1]"),
        (model(Any), {"a": [math.nan]}, "x.a[0]"),
        (model(Decimal), Decimal("NaN"), "x"),
        (model(Any), [0, 1, {"a": 1, "b": Future()}], "x[2].b"),
        (model(list[int]), [1, "2"], "x[1]"),
        (model(dict[str, bytes]), {"a": b"", "b": b"\xff"}, "x.b"),
        (model(SecretBytes), SecretBytes(b"\xff"), "x"),
        (model(list[bytes], ser_json_bytes="base64"), [b"a"], "x[0]"),
        (model(Any), {1: "a", "1": "b"}, "x"),
        (model(dict[SecretStr, int]), {SecretStr("a"): 1}, "x"),
        (model(list[Pet]), [Dog(breed="collie")], "x[0].breed"),
        (model(Named), {"name": "a", "age": 1}, "x.age"),
        (model(Pet | Counted), Counted(count=5), "x.total"),
        (model(Annotated[Pet | Dog, Field(union_mode="left_to_right")]), Dog(breed="collie"), "x.breed"),
        (model(int, Field(0, validation_alias=AliasPath("all", 0))), 5, "x"),
        (model(Annotated[list[SecretStr], pydantic.WrapSerializer(lambda x, f: f(x)[::-1])]), [SecretStr("a")], "x"),
        (model(datetime), datetime(1890, 1, 1, tzinfo=timezone(timedelta(seconds=3208))), "x"),
        (model(re.Pattern), re.compile("a", re.IGNORECASE), "x"),
        (model(Iterable[Pet]), iter([Pet(), Dog(breed="collie")]), "x[1].breed"),
        (model(Iterable[Iterable[Pet]]), (iter([Dog(breed="collie")]) for _ in "a"), "x[0][0].breed"),
        (model(Any), {"a": map(float, ["1", "nan"])}, "x.a[1]"),
        (model(Iterable[int]), map(int, ["1", "a"]), "x"),
        (model(Any), [iter([1])] * 2, "x[1]"),
        (model(Annotated[Iterable[Pin], pydantic.PlainSerializer(lambda x: list(x))]), iter([Pin("a")]), "x"),
        (model(Annotated[dict[int | str, int], PASS]), {1: 1, "1": 2}, "x"),
        (model(Annotated[Any, pydantic.WrapSerializer(lambda x, f: [f(x)])]), {"a": {1: 1, "1": 2}}, "x.a"),
        (model(dict[int | str, Annotated[int, pydantic.PlainSerializer(lambda x: x)]]), {1: 1, "1": 2}, "x"),
        (model(dict[Annotated[str, pydantic.PlainSerializer(lambda x: x.lower())], int]), {"a": 1, "A": 2}, "x"),
        (model(Aliased), {"a": 1, "b": 2}, "x"),
        (model(Open), Open.model_validate({"count": 1, "total": 2}), "x.total"),
        (model(tuple[Secret[bytes], Secret[Base64Bytes]]), (Secret(b"abcd"), Secret(b"abcd")), "x[0]"),
        (Wrapped, [1.0, math.nan], "x[1]"),
        (model(Annotated[dict[str, float], PASS]), {"a": math.inf}, "x.a"),
        (model(Annotated[list[Pet], PASS]), [Dog(breed="collie")], "x[0].breed"),
        (model(list[Pet | Toy]), [Pet(), Toy()], "x[1]"),
        (model(dict[tuple[int, int], int] | int), {(1, 2): 3}, "x.1,2"),
        (model(Size), Size.SMALL, "x"),
        (model(dict[Priority, int]), {Priority.LOW: 1}, "x.1"),
        (model(list[dict[Literal[1, 2], int]] | None), [{2: 1}], "x[0].2"),
        (model(pydantic.Json), {"a": math.nan}, "x.a"),
    ],
)
def test_a_model_names_the_value_that_pydantic_would_lose(kind: Any, value: Any, field: str) -> None:
    with pytest.raises(borough.InvalidRequest) as refused:
        OFFLINE.collection("docs", kind).ops.put("a", kind.model_construct().model_copy(update={"x": value}))
    assert refused.value.field == field


def test_values_keep_their_stored_form(db: borough.Client, docs: Docs, id: str) -> None:
    noon = datetime(2026, 1, 1, 12, tzinfo=timezone(timedelta(hours=-5)))
    masked = Annotated[SecretStr, pydantic.PlainSerializer(lambda secret: secret.get_secret_value()[::-1])]
    cases = [
        (model(Decimal), Decimal("19.90"), {"x": Decimal("19.90")}),
        (model(datetime), noon, {"x": "2026-01-01T12:00:00-05:00"}),
        (model(Any), [noon.date(), b"a", Decimal(1), {1: (2,)}], {"x": ["2026-01-01", "a", 1, {"1": [2]}]}),
        (model(Annotated[datetime, pydantic.PlainSerializer(lambda x: f"{x:%d %b}")]), noon, {"x": "01 Jan"}),
        (
            model(Annotated[Dog, pydantic.PlainSerializer(lambda x: {"name": x.name})]),
            Dog(breed=""),
            {"x": {"name": ""}},
        ),
        (model(masked), "ab", {"x": "ba"}),
        (model(Iterable[Pin]), ["a"], {"x": ["a"]}),
        (model(Any), {"a": map(Login, [SecretStr("a")])}, {"x": {"a": [{"password": "a", "tries": 0}]}}),
        (
            model(Annotated[Any, pydantic.PlainSerializer(lambda x: [*x.items()])]),
            {1: 1, "1": 2},
            {"x": [[1, 1], ["1", 2]]},
        ),
        (model(bytes, Field(exclude=True)), b"\xff", {}),
        (model(Counted), Counted(count=5), {"x": {"total": 5}}),
        (model(Login), Login(SecretStr("a"), 2), {"x": {"password": "a", "attempts": 2}}),
    ]
    for kind, value, stored in cases:
        db.collection("docs", kind).put(id, kind(x=value))
        assert docs.get_stored(id).data == stored | {"n": 0}
    assert db.collection("docs", kind).get(id).data.x == value


def test_a_value_that_reads_back_is_not_refused(db: borough.Client, id: str) -> None:
    pair = Annotated[tuple[int, int], pydantic.BeforeValidator(lambda x: x.split(",") if isinstance(x, str) else x)]
    unbounded = Annotated[float, PASS, pydantic.BeforeValidator(lambda x: math.inf if x is None else x)]
    cases = [
        (Secret[Base64Bytes], b"YWJjZA=="),
        (list[Secret[Base64Bytes]], [b"/wA="]),
        (dict[pair, int], {(1, 2): 3}),
        (dict[re.RegexFlag | int, int], {1: 3}),
        (unbounded, math.inf),
        (Annotated[list[Pet | Dog], PASS], [Dog(breed="collie"), Pet()]),
    ]
    for annotation, value in cases:
        kind = model(annotation)
        models = db.collection("docs", kind)
        models.put(id, kind(x=value))
        assert models.update(id, changing(n=1)).data == kind(x=value, n=1)
    kind = model(Iterable[str])
    assert list(db.collection("docs", kind).put(id, kind(x=["*" * 10])).data.x) == ["*" * 10]


def test_the_key_fills_a_renamed_id_only_if_that_is_empty(db: borough.Client, docs: Docs, id: str) -> None:
    class Order(BaseModel):
        id: str = Field(default="", serialization_alias="ref")
        n: int = 0

    orders = db.collection("docs", Order)
    orders.put(id, Order())
    assert orders.get(id).data.id == id
    orders.put(id, Order(id="mine"))
    assert orders.update(id, changing(n=1)).data == Order(id="mine", n=1)
    assert docs.get_stored(id).data == {"ref": "mine", "n": 1}


def test_a_collection_can_hold_a_union(db: borough.Client, id: str) -> None:
    class Cat(Counted):
        kind: Literal["cat"] = "cat"

    class Fish(BaseModel):
        kind: Literal["fish"] = "fish"

    tagged: Any = Annotated[Cat | Fish, Field(discriminator="kind")]
    assert db.collection("docs", tagged).put(id, Cat(count=5)).data == Cat(count=5)
    either: Any = Union[Dog, Login]  # noqa: UP007
    written = db.collection("docs", either).put(id, Login(SecretStr("a")))
    assert pickle.loads(pickle.dumps(written)).data == Login(SecretStr("a"))


def test_a_model_reads_every_digit_with_decimals(connect: Connect, cluster: Cluster, docs: Docs, id: str) -> None:
    fine = Decimal("0.123456789012345678901234567890")
    docs.put(id, {"x": [fine]})
    exact = connect(cluster.url, decimals=True).collection("docs", model(list[Decimal | None]))
    assert str(exact.get(id).data.x[0]) == str(fine)


def test_update_keeps_the_fields_that_it_does_not_change(db: borough.Client, docs: Docs, id: str) -> None:
    fine, nanoseconds = Decimal("0.123456789012345678901234567890"), "2026-01-01T10:00:00.123456789+00:00"
    by_name = pydantic.AfterValidator(lambda pets: sorted(pets, key=lambda pet: pet.name))
    cases: list[tuple[Any, borough.Json]] = [
        (model(SecretStr), {"x": "key"}),
        (model(str, Field(exclude=True)), {"x": "hash"}),
        (model(Pet), {"x": {"name": "a", "unknown": None}, "unknown": [fine]}),
        (model(list[Decimal]), {"x": [Decimal("19.90"), fine, 2]}),
        (model(Any), {"x": {"a": fine}}),
        (model(list[float]), {"x": [fine, 1], "n": 0}),
        (model(datetime), {"x": nanoseconds}),
        (model(set[int]), {"x": [3, 1, 2, 1]}),
        (model(dict[float, int]), {"x": {"1": 7, "2.5": 8}}),
        (model(dict[float, int]), {"x": {"1": 7, "1.00": 8}}),
        (model(dict[str, int], str_to_lower=True), {"x": {"A": 7}}),
        (model(dict[datetime, Pet]), {"x": {nanoseconds: {"name": "a", "age": 1}}}),
        (model(Annotated[list[dict[uuid.UUID, int]], PASS]), {"x": [{"A" * 32: 1}]}),
        (model(Iterable[int]), {"x": [1, 2]}),
        (model(Annotated[list[Pet], by_name]), {"x": [{"name": "b", "age": 2}, {"name": "a", "age": 1}]}),
        (model(Annotated[str, pydantic.AfterValidator(lambda x: x + "!")]), {"x": "a"}),
        (model(Annotated[int, pydantic.AfterValidator(lambda _: time.monotonic_ns())]), {"x": 1, "unknown": 1}),
        (model(int, Field(0, serialization_alias="y"), extra="forbid"), {"y": 5}),
        (model(int, Field(0, validation_alias="y"), extra="forbid"), {"y": 5}),
        (model(int, Field(0, validation_alias=AliasPath("y", "z"))), {"y": {"z": 5, "other": 6}}),
    ]
    for kind, stored in cases:
        docs.put(id, stored)
        assert db.collection("docs", kind).update(id, changing(n=1)).data.n == 1
        assert repr(docs.get_stored(id).data) == repr(stored | {"n": 1})


def test_update_stores_a_change_where_the_model_reads_it(db: borough.Client, docs: Docs, id: str) -> None:
    class Renamed(BaseModel):
        x: int

        @pydantic.model_validator(mode="before")
        @classmethod
        def rename(cls, data: borough.Json) -> borough.Json:
            return data | {"x": data["old"]} if "old" in data else data

    fine = Decimal("0.123456789012345678901234567890")
    cases: list[tuple[Any, borough.Json, Any, borough.Json]] = [
        (model(SecretStr), {"x": "old"}, SecretStr("new"), {"x": "new"}),
        (model(Decimal), {"x": Decimal("19.90")}, Decimal("20.90"), {"x": Decimal("20.90")}),
        (model(Decimal), {"x": 1}, fine, {"x": fine}),
        (model(Decimal), {"x": "1"}, Decimal(2), {"x": 2}),
        (model(Any), {"x": 1}, True, {"x": True}),
        (model(dict[str, int]), {"x": {"a": 1, "b": 2}}, {"b": 2}, {"x": {"b": 2}}),
        (model(dict[float, int]), {"x": {"1": 1, "2": 2}}, {2.0: 5, 3.0: 6}, {"x": {"2": 5, "3.0": 6}}),
        (model(dict[float, int]), {"x": {"1": 1, "1.00": 2}}, {2.0: 5}, {"x": {"2.0": 5}}),
        (model(set[int]), {"x": [3, 1, 2]}, {1}, {"x": [1]}),
        (model(Pet), {"x": {"name": "a", "age": 1}}, Pet(name="b"), {"x": {"name": "b", "age": 1}}),
        (model(Dog | Pet), {"x": {"breed": "a", "age": 1}}, Pet(name="b"), {"x": {"name": "b"}}),
        (model(int, Field(validation_alias="y")), {"y": 1}, 2, {"y": 2}),
        (model(int, Field(validation_alias=AliasChoices("x", "y"))), {"y": 1}, 2, {"x": 2}),
        (model(int, Field(validation_alias=AliasPath("y", 1))), {"y": [0, 1]}, 2, {"y": [0, 2]}),
        (Renamed, {"a": 1, "old": 1, "b": 1}, 2, {"a": 1, "b": 1, "x": 2}),
    ]
    for kind, before, value, after in cases:
        docs.put(id, before | {"n": 0})
        assert db.collection("docs", kind).update(id, changing(x=value)).data.x == value
        assert docs.get_stored(id).data == after | {"n": 0}


def revised(kind: Any, stored: borough.Json, change: Callable[[Any], Any]) -> Any:
    """What `update` would write."""
    value, encode = OFFLINE.collection("docs", kind)._codec.open({"id": "a"}, stored)
    return json.loads(encode(change(value)))


@pytest.mark.parametrize("keys", [("1", "1.00"), ("1.0", "1")])
def test_update_refuses_a_dictionary_whose_keys_it_cannot_tell_apart(keys: tuple[str, str]) -> None:
    kind, stored = model(dict[float, Pet]), {"x": {key: {"name": key, "age": key} for key in keys}}
    assert revised(kind, stored, changing(n=1)) == stored | {"n": 1}
    with pytest.raises(borough.InvalidRequest) as refused:
        revised(kind, stored, changing(x={1.0: Pet(name="b")}))
    assert refused.value.field == "x"


def test_update_keeps_the_elements_of_an_iterator() -> None:
    kind, stored = model(Iterable[Pet]), {"x": [{"name": "a", "age": 1}]}
    renamed = revised(kind, stored, lambda old: kind(x=map(changing(name="b"), old.x)))
    assert renamed == {"x": [{"name": "b", "age": 1}], "n": 0}
    assert revised(model(Iterable[Pin]), {"x": ["a"]}, changing(n=1)) == {"x": ["a"], "n": 1}
    for counted in (kind, model(Annotated[Iterable[Pet], PASS])):
        with pytest.raises(borough.InvalidRequest) as refused:
            revised(counted, stored, lambda old: old.model_copy(update={"n": len(list(old.x))}))
        assert refused.value.field == "x"


@pytest.mark.parametrize("annotation", [Iterable[int], Annotated[Iterable[int], PASS], Any])
def test_an_iterator_is_written_only_once(annotation: Any) -> None:
    kind = model(annotation)
    ops = OFFLINE.collection("docs", kind).ops

    for source in (iter([1, 2]), iter({1: 2}), (n for n in [1]), map(int, "12")):
        value = kind(x=source)
        ops.put("a", value)
        for again in (value, kind(x=value.x), kind(x=map(abs, source))):
            with pytest.raises(borough.InvalidRequest) as refused:
                ops.put("a", again)
            assert refused.value.field == "x"
        with pytest.raises(borough.InvalidRequest, match="use a list"):
            revised(kind, {"x": [], "unknown": 1}, changing(x=value.x))
    empty: Any
    for empty in ([], (), set(), range(0), iter([]), filter(None, [0]), (n for n in {0: 0} if n)):
        if annotation is not Any or not isinstance(empty, range):
            assert revised(kind, {"x": []}, changing(x=kind(x=empty).x))["x"] == []


@pytest.mark.parametrize("annotation", [Iterable[int], Any])
def test_a_generator_may_be_empty_or_past_its_header(annotation: Any) -> None:
    kind = model(annotation)

    def rows(count: int) -> Any:
        yield from range(count)

    assert revised(kind, {"x": []}, changing(x=kind(x=rows(0)).x))["x"] == []
    rest = rows(3)
    next(rest)
    assert revised(kind, {"x": []}, changing(x=kind(x=rest).x))["x"] == [1, 2]


def test_an_iterator_that_was_read_from_is_refused() -> None:
    kind = model(Iterable[int])
    value = kind.model_validate_json('{"x": [1, 2]}')
    next(value.x)
    for used in (kind(x=itertools.chain(value.x, [3])), value):
        with pytest.raises(borough.InvalidRequest, match="use a list"):
            OFFLINE.collection("docs", kind).ops.put("a", used)
    with pytest.raises(borough.InvalidRequest, match="use a list"):
        revised(kind, {"x": [1]}, lambda old: kind(n=sum(old.x), x=old.x))
    assert revised(kind, {"x": []}, lambda old: kind(x=map(abs, old.x)))["x"] == []


class Member(BaseModel):
    name: str
    token: str = Field(default="", exclude=True)


class Team(BaseModel):
    model_config = ConfigDict(extra="forbid")
    members: list[Member]
    former: dict[str, Member] = {}
    size: int = Field(default=0, ge=0)


def test_stored_fields_follow_their_object(db: borough.Client, docs: Docs, id: str) -> None:
    a, b, c = ({"name": name, "token": f"token-{name}", "unknown": name} for name in "abc")
    teams = db.collection("docs", Team)

    def rearrange(team: Team) -> Team:
        first, second, third = team.members
        first.name = "A"
        return Team(members=[third.model_copy(update={"name": "C"}), Member(name="d"), first], former={"b": second})

    docs.put(id, {"members": [a, b, c]})
    teams.update(id, rearrange)
    expected = {"members": [c | {"name": "C"}, {"name": "d"}, a | {"name": "A"}], "former": {"b": b}, "size": 0}
    assert docs.get_stored(id).data == expected
    teams.update(id, lambda team: Team(**team.model_dump() | {"size": 3}))
    assert docs.get_stored(id).data == expected | {"size": 3}

    def new_token(team: Team) -> Team:
        team.members[0].token = "new"
        return team

    with pytest.raises(borough.InvalidRequest) as error:
        teams.update(id, new_token)
    assert error.value.field == "members[0].token"
    assert docs.get_stored(id).data == expected | {"size": 3}
    # Like `put`, it can write what its model does not read.
    teams.update(id, changing(size=-1))
    assert docs.get_stored(id).data == expected | {"size": -1}


def test_a_new_element_replaces_an_old_one_unless_it_looks_rebuilt(db: borough.Client, docs: Docs, id: str) -> None:
    class Line(BaseModel):
        sku: str
        count: int

    carts = db.collection("docs", model(list[Line]))
    docs.put(id, {"x": [{"sku": "a", "count": 1, "note": "gift"}]})
    with pytest.raises(borough.InvalidRequest, match="'note' would be lost") as error:
        carts.update(id, changing(x=[Line(sku="a", count=2)]))
    assert error.value.field == "x"
    carts.update(id, changing(x=[Line(sku="b", count=1)]))
    assert docs.get_stored(id).data == {"x": [{"sku": "b", "count": 1}], "n": 0}


def test_the_stored_form_moves_to_another_key(db: borough.Client, id: str) -> None:
    items, fine = db.collection("items"), Decimal("0.123456789012345678901234567890")
    assert items.get_stored((id, "1")) is None
    items.put((id, "1"), {"fine": fine, "ratio": 0.1})
    items.update((id, "1"), lambda item: item | {"seen": [item["id"], item["sort"]]})
    found = db.collection("items", Pet).get_stored((id, "1"))
    assert found.data == {"fine": fine, "ratio": 0.1, "seen": [id, "1"]}
    db.transact([items.ops.delete(found.key, if_match=found.etag), items.ops.put((id, "2"), found.data)])
    assert [item.data["sort"] for item in items.query({"sort": "2"}, partition=id)] == ["2"]

    items.put((id, "3"), {"id": "its own", "sort": "3"})
    items.update((id, "3"), lambda item: item)
    assert items.get_stored((id, "3")).data == {"id": "its own", "sort": "3"}
    items.put((id, "4"), {"id": "its own", "name": "a"})
    db.collection("items", Pet).update((id, "4"), changing(name="b"))
    assert items.get_stored((id, "4")).data == {"id": "its own", "name": "b"}


def test_no_guard_is_left_out(db: borough.Client, docs: Docs, id: str) -> None:
    docs.put(id, {"n": 1})
    for bound in ({"n": None}, {"m": 0}):
        op = docs.ops.edit(id, add={"n": -5}, at_least=bound)
        with pytest.raises(borough.InvalidRequest, match="atLeast"):
            docs.add(id, {"n": -5}, at_least=bound)
        with pytest.raises(borough.InvalidRequest, match="atLeast"):
            db.transact([op])
        with pytest.raises(borough.BatchError, match="atLeast"):
            db.batch_write([op])
    calls: list[Any] = [docs.put, docs.patch, docs.add, docs.ops.put, docs.ops.patch, docs.ops.add]
    for call in calls:
        with pytest.raises(TypeError, match="if_mach"):
            call(id, {"n": 9}, if_mach='"1"')
    assert docs.get(id).data["n"] == 1
