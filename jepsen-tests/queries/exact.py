"""JSON whose numbers keep every digit, and their spelling."""

import json
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, TypeAlias


@dataclass(frozen=True)
class Number:
    """Equal to other spellings of its value and, unlike Python's numbers, never to a boolean."""

    value: Decimal
    text: str = field(compare=False)

    def __repr__(self) -> str:
        return self.text


Scalar: TypeAlias = str | bool | Number | None
Json: TypeAlias = "Scalar | list[Json] | dict[str, Json]"


def number(text: str) -> Number:
    return Number(Decimal(text), text)


def loads(text: str) -> Any:
    return json.loads(text, parse_int=number, parse_float=number)


def dumps(value: object, escape: bool = False) -> str:
    """With `escape`, characters outside ASCII are written as escape sequences."""
    match value:
        case Number():
            return value.text
        case list():
            return "[" + ",".join(dumps(element, escape) for element in value) + "]"
        case dict():
            return "{" + ",".join(f"{dumps(key, escape)}:{dumps(item, escape)}" for key, item in value.items()) + "}"
        case _:
            return json.dumps(value, ensure_ascii=escape)
