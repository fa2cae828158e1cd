"""Conditions and orders. Names and values are always sent as JSON literals, so no input can change a query's form."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from types import EllipsisType
from typing import Literal, NoReturn, get_args

from ._errors import InvalidRequest
from ._json import dumps

Scalar = str | int | float | Decimal | bool | date | None
"""A `datetime` or a `date` is compared as an instant. Without an offset it is UTC, like a stored time."""
Type = Literal["string", "number", "boolean", "array", "object", "timestamp"]

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
# Only after a leading dot does the cluster never take a name such as `a[0]` or `a * b` for a mistake.
_NEEDS_QUOTES = re.compile(r"[.\[(*]|->| [-+/] |^$|" + _CONTROL.pattern)


@dataclass(frozen=True)
class Condition:
    """A test of a document, made with `Field` or `matches`. Combine conditions with `&`, `|` and `~`."""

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
    """A field in descending order, made with `Field.desc`, or `BEST_MATCH`."""

    _text: str


BEST_MATCH = Order("MATCH desc")
"""For the `order_by` of a query with `matches`: whole words before prefixes, and earlier fields before later ones."""


class Field:
    """A field path such as `address.city`. Comparing it with a value gives a `Condition`."""

    def __init__(self, path: str) -> None:
        if not isinstance(path, str):
            raise InvalidRequest(f"a field path must be a string, not {type(path).__name__}")
        self._name = _literal(path)

    def _compare(self, operator: str, value: Scalar) -> Condition:
        return Condition(f"{self._name} {operator} {_literal(value)}")

    def _among(self, operator: str, values: Iterable[Scalar]) -> Condition:
        if isinstance(values, (str, bytes)):
            raise InvalidRequest("expected a list of values, not one string")
        return Condition(f"{self._name} {operator} ({', '.join(map(_literal, values))})")

    def __eq__(self, value: Scalar) -> Condition:  # type: ignore[override]
        return self._compare("=", value)

    def __ne__(self, value: Scalar) -> Condition:  # type: ignore[override]
        return self._compare("!=", value)

    def __lt__(self, value: Scalar) -> Condition:
        return self._compare("<", value)

    def __le__(self, value: Scalar) -> Condition:
        return self._compare("<=", value)

    def __gt__(self, value: Scalar) -> Condition:
        return self._compare(">", value)

    def __ge__(self, value: Scalar) -> Condition:
        return self._compare(">=", value)

    def is_in(self, values: Iterable[Scalar]) -> Condition:
        """The field equals one of up to 1,000 values."""
        return self._among("IN", values)

    def not_in(self, values: Iterable[Scalar]) -> Condition:
        """The field equals none of up to 1,000 values."""
        return self._among("NOT IN", values)

    def contains(self, element: Scalar) -> Condition:
        """The field is an array with this element."""
        return Condition(f"{self._name}:{_literal(element)}")

    def like(self, pattern: str) -> Condition:
        """The field is a string that matches SQL's pattern. For text from users, call one of the three tests below."""
        return self._matches(_string(pattern), False)

    def ilike(self, pattern: str) -> Condition:
        """Like `like`, in any case."""
        return self._matches(_string(pattern), True)

    def contains_text(self, text: str, *, ignore_case: bool = False) -> Condition:
        """The field is a string with this text in it."""
        return self._matches(f"%{_escaped(text)}%", ignore_case)

    def starts_with(self, text: str, *, ignore_case: bool = False) -> Condition:
        """The field is a string that starts with this text."""
        return self._matches(f"{_escaped(text)}%", ignore_case)

    def ends_with(self, text: str, *, ignore_case: bool = False) -> Condition:
        """The field is a string that ends with this text."""
        return self._matches(f"%{_escaped(text)}", ignore_case)

    def _matches(self, pattern: str, ignore_case: bool) -> Condition:
        return Condition(f"{self._name} {'ILIKE' if ignore_case else 'LIKE'} {_literal(pattern)}")

    def is_type(self, type: Type) -> Condition:
        """The field has this type. A `timestamp` is a string that is a time."""
        if type not in get_args(Type):
            raise InvalidRequest(f"{type!r:.80} is none of {', '.join(get_args(Type))}")
        return Condition(f"{self._name} IS {type.upper()}")

    def desc(self) -> Order:
        """For `order_by`: the highest value first."""
        return Order(f"{self._name} desc")


Where = Condition | Mapping[str, Scalar]
OrderBy = str | Field | Order | Sequence[str | Field | Order]


def matches(fields: str | Field | Iterable[str | Field], text: str) -> Condition:
    """Each word of `text` occurs in one of up to four fields, and the last word may be a prefix.

    Case and accents do not matter. The text has no operators, so pass a search box as it is.
    """
    given = [fields] if isinstance(fields, (str, Field)) else fields
    names = [(one if isinstance(one, Field) else Field(one))._name for one in given]
    if not names:
        raise InvalidRequest("`matches` needs a field to search")
    # Half a surrogate pair, as a form can leave of an emoji, is no word, and JSON cannot carry it.
    whole = re.sub(r"[\ud800-\udfff]", " ", _string(text))
    return Condition(f"WORDS({', '.join(names)}) MATCH {_literal(whole)}")


def path(first: str, /, *steps: str | int | EllipsisType) -> str:
    """A field path of any names. A string is a member, an integer a position in an array, and `...` every element."""
    names = [step for step in (_string(first), *steps) if isinstance(step, str)]
    if len(names) > len(steps) and not any(map(_NEEDS_QUOTES.search, names)):
        return ".".join(names)
    return "." + "".join(f"[{_step(step)}]" for step in (first, *steps))


def _step(step: str | int | EllipsisType) -> str:
    if isinstance(step, str):
        # JSON leaves some control characters as they are, and a path must not contain any.
        return _CONTROL.sub(lambda match: f"\\u{ord(match[0]):04x}", _literal(step))
    if step is not ... and (type(step) is not int or step < 0):
        raise InvalidRequest(f"a path takes names, positions from 0 and `...`, not {step!r:.80}")
    return "" if step is ... else str(step)


def _string(text: str) -> str:
    if not isinstance(text, str):
        raise InvalidRequest(f"expected a string, not {type(text).__name__}")
    return text


def _escaped(text: str) -> str:
    return re.sub(r"[%_\\]", r"\\\g<0>", _string(text))


def _literal(value: Scalar) -> str:
    if isinstance(value, datetime) and (value.utcoffset() or timedelta()) % timedelta(minutes=1):
        # The cluster reads no seconds in an offset.
        value = value.astimezone(timezone.utc)
    if isinstance(value, date):
        return f"TIMESTAMP {_literal(value.isoformat())}"
    if value is not None and not isinstance(value, (str, int, float, Decimal)):
        raise InvalidRequest(
            f"a condition takes a string, number, boolean, time or None, not {type(value).__name__}; "
            'write other tests as in Field("age") > 18'
        )
    return dumps(value).decode()


def filter_text(where: Where | None) -> str | None:
    """A mapping stands for the equality of each of its fields."""
    if where is None:
        return None
    if isinstance(where, Condition):
        return str(where)
    if not isinstance(where, Mapping):
        raise InvalidRequest(f"`where` takes a condition or a mapping, not {type(where).__name__}")
    return " AND ".join(str(Field(name) == value) for name, value in where.items()) or None


def condition_text(where: Where | None) -> str | None:
    """Unlike a filter, an empty condition is still sent, because it needs the document to exist."""
    return None if where is None else filter_text(where) or "id NOT IN ()"


def _keys(order_by: OrderBy | None) -> list[Field | Order]:
    keys = [order_by] if isinstance(order_by, (str, Field, Order)) else order_by or ()
    return [key if isinstance(key, (Field, Order)) else Field(key) for key in keys]


def order_text(order_by: OrderBy | None) -> str | None:
    return ", ".join(key._text if isinstance(key, Order) else key._name for key in _keys(order_by)) or None
