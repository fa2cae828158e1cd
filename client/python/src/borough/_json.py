"""JSON that keeps every digit and refuses what it cannot represent."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from typing import Any, Literal, TypeVar

from ._errors import InvalidRequest
from ._paths import Path, refusal

T = TypeVar("T")
Json = dict[str, Any]
Form = Literal["put", "number", "plain"]
"""A value of `TWO_FORMS` is written as by `put`, or so unless a `Decimal` would become text, or as plain JSON.

It stays a number or plain only where the model reads that as the same value.
"""
TWO_FORMS = (Decimal, Enum)
"""`dumps` takes these, or some of them, but a model may store them in another form."""

_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode
# The standard encoder writes both keys of `{1: "a", "1": "b"}`, and a reader then gets only one value.
_CONVERTED_KEY = re.compile(r'"(?:[-0-9][-+.e0-9]*|true|false|null)":')


def _check_unique(members: list[tuple[str, Any]]) -> None:
    if len(dict(members)) < len(members):
        raise ValueError("a name appears twice")


_parse_unique = json.JSONDecoder(object_pairs_hook=_check_unique).decode


class ExactFloat(float):
    """A float that is written back with the digits that it was read with."""

    text: str

    def __new__(cls, text: str) -> ExactFloat:
        number = super().__new__(cls, text)
        number.text = str(text)
        return number


def _encode_exactly(value: Any, path: Path) -> str:
    """Slower than the standard encoder, but it knows `Decimal` and says where a value is refused."""
    if isinstance(value, ExactFloat):
        return value.text
    if isinstance(value, str) and value.isascii():
        return _encode(value)
    if isinstance(value, Mapping):
        members: dict[str, str] = {}
        for key, member in value.items():
            if not isinstance(key, (str, int, float, type(None))):
                raise refusal(path, f"{type(key).__name__} cannot be the key of a dictionary")
            name = key if isinstance(key, str) else _encode_exactly(key, path)
            if (text := _encode_exactly(name, (*path, name))) in members:
                raise refusal((*path, name), "two keys of the dictionary are the same in JSON")
            members[text] = _encode_exactly(member, (*path, name))
        return "{" + ",".join(map(":".join, members.items())) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ",".join([_encode_exactly(item, (*path, n)) for n, item in enumerate(value)]) + "]"
    if isinstance(value, Decimal):
        if not value.is_finite():
            raise refusal(path, f"{value} is not a JSON number")
        return str(value)
    try:
        text = _encode(value)
        text.encode()
    except (TypeError, ValueError) as error:
        raise refusal(path, f"the value cannot be written as JSON: {error}") from error
    return text


def dumps(value: Any, *, exact: bool = False) -> bytes:
    """Encodes JSON values and `Decimal`. With `exact`, it also keeps the digits of an `ExactFloat`."""
    try:
        if not exact:
            try:
                text = _encode(value)
                if _CONVERTED_KEY.search(text):
                    _parse_unique(text)
                return text.encode()
            except (TypeError, ValueError):
                pass
        return _encode_exactly(value, ()).encode()
    except RecursionError as error:
        raise InvalidRequest("the value contains itself, or is nested too deeply") from error


def is_json(value: Any) -> bool:
    try:
        dumps(value)
    except InvalidRequest:
        return False
    return True


def is_plain(value: Any) -> bool:
    """Whether it is JSON with no part of `TWO_FORMS`."""
    if not is_json(value):
        return False
    parts = [value]
    while parts and not isinstance(parts[-1], TWO_FORMS):
        part = parts.pop()
        parts += part.values() if isinstance(part, Mapping) else part if isinstance(part, (list, tuple)) else ()
    return not parts


def join(members: Mapping[str, bytes]) -> bytes:
    """Makes an object of members that are encoded already."""
    return b"{" + b",".join(b'"%s":%s' % (name.encode(), value) for name, value in members.items()) + b"}"


def encoded(**members: Any) -> dict[str, bytes]:
    """Encodes the members that are neither `None` nor `False`."""
    return {name: dumps(value) for name, value in members.items() if value is not None and value is not False}


def lossless(text: str) -> float | Decimal:
    """Reads a fraction as a float only if that is written with the same digits."""
    return number if repr(number := float(text)) == text else Decimal(text)


def spelled(text: str) -> float:
    """Reads a fraction as an `ExactFloat` if a float is written with other digits."""
    return number if repr(number := float(text)) == text else ExactFloat(text)


def digits(number: float | Decimal) -> str:
    """The text that a number was read from."""
    return number.text if isinstance(number, ExactFloat) else str(number)


@lru_cache
def parser(parse_float: Callable[[str], Any]) -> Callable[[str], Any]:
    return json.JSONDecoder(parse_float=parse_float).decode


def expect(kind: type[T], value: Any) -> T:
    """Checks the type of a part of a response."""
    if not isinstance(value, kind):
        raise TypeError(f"expected {kind.__name__}, found {type(value).__name__}")
    return value
