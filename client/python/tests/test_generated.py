"""Generated values and models go through the client and back. `SEEDS=1000` tries more, and a failure names its seed."""

import dataclasses
import enum
import os
import struct
import uuid
from collections.abc import Callable, Iterator, Sequence
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from random import Random
from types import SimpleNamespace
from typing import Annotated, Any, NamedTuple

import pydantic
import pytest
from pydantic import AliasPath, BaseModel, Field, SecretBytes, SecretStr
from typing_extensions import TypedDict

import borough
from blocking import Connect, Docs
from borough.testing import Cluster

SEEDS = range(int(os.environ.get("SEEDS", "25")))
# Mypy cannot check types that are made at run time.
make: Any = SimpleNamespace(list=list, dict=dict, tuple=tuple, sequence=Sequence, typed=TypedDict)


def text(random: Random) -> str:
    return "".join(
        random.choices(["a", "1", '"', "\\", "\0", "\n", "é", "😀", "\u2028", "*", " "], k=random.randrange(6))
    )


def integer(random: Random) -> int:
    return random.randrange(-(10 ** random.randrange(45)), 10 ** random.randrange(45))


def fraction(random: Random) -> float:
    number: float = struct.unpack("d", random.randbytes(8))[0]
    return number if abs(number) < 1e300 else 0.1


def decimal(random: Random) -> Decimal:
    return Decimal(f"{integer(random)}e-{random.randrange(1, 40)}")


def moment(random: Random) -> datetime:
    zone = random.choice([None, timezone.utc, timezone(timedelta(minutes=random.randrange(-700, 700)))])
    return datetime(1900, 1, 1, tzinfo=zone) + timedelta(microseconds=random.randrange(10**16))


def json_value(random: Random, depth: int, exact: bool) -> Any:
    size = range(random.randrange(4))
    match random.randrange(3) if depth else 0:
        case 1:
            return [json_value(random, depth - 1, exact) for _ in size]
        case 2:
            return {text(random): json_value(random, depth - 1, exact) for _ in size}
    return random.choice([None, True, False, text(random), integer(random), (decimal if exact else fraction)(random)])


def containers(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if isinstance(value, (dict, list)):
        yield path, value
        for name, part in value.items() if isinstance(value, dict) else enumerate(value):
            yield from containers(part, f"{path}.{name}" if isinstance(value, dict) else f"{path}[{name}]")


@pytest.mark.parametrize("exact", [False, True])
def test_values_survive_or_are_refused(connect: Connect, cluster: Cluster, id: str, exact: bool) -> None:
    db = connect(cluster.url, decimals=exact)
    docs = db.collection("docs")
    randoms = {f"{id}-{seed}": Random(seed) for seed in SEEDS}
    values = {key: {"value": [json_value(random, 4, exact) for _ in range(5)]} for key, random in randoms.items()}
    db.batch_write(docs.ops.put(key, value) for key, value in values.items())
    for seed, found in zip(SEEDS, docs.batch_get(values), strict=True):
        assert repr(found.data) == repr({"id": found.id} | values[found.id]), f"seed {seed}"

        random = Random(seed)
        path, part = random.choice(list(containers(found.data)))
        bad = random.choice([float("inf"), Decimal("NaN"), "\udc00", b"", set(), moment(random), iter([]), object()])
        if isinstance(part, dict):
            part["bad"], path = bad, f"{path}.bad"
        else:
            path += f"[{len(part)}]"
            part.append(bad)
        with pytest.raises(borough.InvalidRequest) as refused:
            docs.put(found.id, found.data)
        assert refused.value.field == path[1:], f"seed {seed}"


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Type(NamedTuple):
    annotation: Any
    value: Callable[[Random], Any]


SCALARS = [
    Type(str, text),
    Type(int, integer),
    Type(float, fraction),
    Type(Decimal, decimal),
    Type(datetime, moment),
    Type(date, lambda random: moment(random).date()),
    Type(timedelta, lambda random: timedelta(microseconds=random.randrange(-(10**15), 10**15))),
    Type(uuid.UUID, lambda random: uuid.UUID(bytes=random.randbytes(16))),
    Type(Colour, lambda random: random.choice(list(Colour))),
    Type(bytes, lambda random: text(random).encode()),
    Type(pydantic.Base64Bytes, lambda random: random.randbytes(5)),
    Type(SecretStr, lambda random: SecretStr(text(random))),
    Type(SecretBytes, lambda random: SecretBytes(text(random).encode())),
    Type(set[SecretStr], lambda random: {SecretStr(text(random)) for _ in range(3)}),
    Type(frozenset[int], lambda random: frozenset(integer(random) for _ in range(3))),
    Type(Any, lambda random: json_value(random, 2, False)),
]


def any_type(random: Random, depth: int) -> Type:
    if not depth or random.random() < 0.4:
        return random.choice(SCALARS)
    kind, value = any_type(random, depth - 1)
    return random.choice(
        [
            Type(make.list[kind], lambda random: [value(random) for _ in range(random.randrange(4))]),
            Type(make.sequence[kind], lambda random: [value(random) for _ in range(random.randrange(4))]),
            Type(make.tuple[int, kind], lambda random: (1, value(random))),
            Type(make.dict[str, kind], lambda random: {f"k{text(random)}": value(random) for _ in range(2)}),
            Type(make.dict[int, kind], lambda random: {integer(random): value(random) for _ in range(2)}),
            Type(kind if kind is Any else kind | None, lambda random: random.choice([None, value(random)])),
            *[any_class(random, depth - 1, random.choice(["model", "model", "dataclass", "dict"]))] * 4,
        ]
    )


def any_class(random: Random, depth: int, style: str) -> Type:
    """Every class has the field `mark`, by which a test finds its objects in a document."""
    types = {f"f{n}": any_type(random, depth) for n in range(random.randrange(1, 5))}
    annotations: dict[str, Any] = {"mark": int}
    for name, (kind, _) in types.items():
        aliases: list[dict[str, Any]] = [{}, {}, {"alias": f"{name}A"}, {"serialization_alias": f"{name}S"}]
        aliases += [{"validation_alias": f"{name}V"}, {"validation_alias": AliasPath(f"{name}P", "in")}]
        annotations[name] = Annotated[kind, Field(**random.choice(aliases))]
    made: Any
    if style == "model":
        made = type("Model", (BaseModel,), {"__annotations__": annotations, "__module__": __name__})
    elif style == "dataclass":
        made = dataclasses.make_dataclass("Data", annotations.items())
    else:
        made = make.typed("Typed", annotations)
    build = made.model_construct if style == "model" else made
    return Type(made, lambda random: build(mark=0, **{name: kind.value(random) for name, kind in types.items()}))


@pytest.mark.parametrize("seed", SEEDS)
def test_models_survive_a_write_and_an_update(db: borough.Client, docs: Docs, id: str, seed: int) -> None:
    random = Random(seed)
    kind, generate = any_class(random, 3, "model")
    models, value = db.collection("docs", kind), generate(random)
    models.put(id, value)
    assert models.get(id).data == value

    stored = docs.get_stored(id).data
    for number, (_, part) in enumerate(list(containers(stored))):
        if isinstance(part, dict) and "mark" in part:
            part["unknown"] = [number, decimal(random)]
    docs.put(id, stored)
    stored = docs.get_stored(id).data
    models.update(id, lambda old: old.model_copy(update={"mark": 1}))
    assert repr(docs.get_stored(id).data) == repr(stored | {"mark": 1})

    # Without unknown fields, no change is in doubt.
    models.put(id, value)
    other = generate(random)
    changes = {name: getattr(other, name) for name in kind.model_fields if random.random() < 0.5}
    assert models.update(id, lambda old: old.model_copy(update=changes)).data == value.model_copy(update=changes)
