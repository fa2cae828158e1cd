"""Conditions and orders. Names and values are always sent as JSON literals, so no input can change a query's form."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import NoReturn

from ._errors import InvalidRequest
from ._json import dumps

Scalar = str | int | float | Decimal | bool | None


@dataclass(frozen=True)
class Condition:
    """A test of a document, made with `Field`. Combine conditions with `&`, `|` and `~`."""

    _text: str
    _operator: str | None = None

    def __and__(self, other: Condition) -> Condition:
        return self._join("AND", other)

    def __or__(self, other: Condition) -> Condition:
        return self._join("OR", other)

    def __invert__(self) -> Condition:
        return Condition(f"NOT ({self._text})")

    def __bool__(self) -> NoReturn:
        raise TypeError("combine conditions with &, | and ~; `and`, `or`, `not` and `a < b < c` would drop one")

    def __str__(self) -> str:
        return self._text

    def _join(self, operator: str, other: Condition) -> Condition:
        if not isinstance(other, Condition):
            raise TypeError("put each comparison in parentheses: (a == 1) & (b == 2)")
        parts = (part._text if part._operator in (None, operator) else f"({part._text})" for part in (self, other))
        return Condition(f" {operator} ".join(parts), operator)


@dataclass(frozen=True)
class Order:
    """A field in descending order, made with `Field.desc`."""

    _text: str


class Field:
    """A field path such as `address.city`. Comparing it with a value gives a `Condition`."""

    def __init__(self, path: str) -> None:
        if not isinstance(path, str):
            raise InvalidRequest(f"a field path must be a string, not {type(path).__name__}")
        self._name = _literal(path)

    def __eq__(self, value: Scalar) -> Condition:  # type: ignore[override]
        return Condition(f"{self._name} = {_literal(value)}")

    def __ne__(self, value: Scalar) -> Condition:  # type: ignore[override]
        return Condition(f"{self._name} != {_literal(value)}")

    def __lt__(self, value: Scalar) -> Condition:
        return Condition(f"{self._name} < {_literal(value)}")

    def __le__(self, value: Scalar) -> Condition:
        return Condition(f"{self._name} <= {_literal(value)}")

    def __gt__(self, value: Scalar) -> Condition:
        return Condition(f"{self._name} > {_literal(value)}")

    def __ge__(self, value: Scalar) -> Condition:
        return Condition(f"{self._name} >= {_literal(value)}")

    def is_in(self, values: Iterable[Scalar]) -> Condition:
        """The field equals one of up to 1,000 values."""
        return Condition(f"{self._name} IN ({_literals(values)})")

    def not_in(self, values: Iterable[Scalar]) -> Condition:
        """The field equals none of up to 1,000 values."""
        return Condition(f"{self._name} NOT IN ({_literals(values)})")

    def contains(self, element: Scalar) -> Condition:
        """The field is an array with this element."""
        return Condition(f"{self._name}:{_literal(element)}")

    def desc(self) -> Order:
        """For `order_by`: the highest value first."""
        return Order(f"{self._name} desc")


Where = Condition | Mapping[str, Scalar]
OrderBy = str | Field | Order | Sequence[str | Field | Order]


def _literal(value: Scalar) -> str:
    if value is not None and not isinstance(value, (str, int, float, Decimal)):
        raise InvalidRequest(f"a condition takes strings, numbers, booleans and None, not {type(value).__name__}")
    return dumps(value).decode()


def _literals(values: Iterable[Scalar]) -> str:
    if isinstance(values, (str, bytes)):
        raise InvalidRequest("expected a list of values, not one string")
    return ", ".join(map(_literal, values))


def filter_text(where: Where | None) -> str | None:
    """A mapping stands for the equality of each of its fields."""
    if where is None:
        return None
    if isinstance(where, Condition):
        return str(where)
    if not isinstance(where, Mapping):
        raise InvalidRequest(f"`where` takes a condition or a mapping, not {type(where).__name__}")
    return " AND ".join(str(Field(path) == value) for path, value in where.items()) or None


def condition_text(where: Where | None) -> str | None:
    """Unlike a filter, an empty condition is still sent, because it needs the document to exist."""
    return None if where is None else filter_text(where) or "id NOT IN ()"


def order_text(order_by: OrderBy | None) -> str | None:
    if order_by is None:
        return None
    keys = [order_by] if isinstance(order_by, (str, Field, Order)) else order_by
    named = (key if isinstance(key, (Field, Order)) else Field(key) for key in keys)
    return ", ".join(key._text if isinstance(key, Order) else key._name for key in named) or None
