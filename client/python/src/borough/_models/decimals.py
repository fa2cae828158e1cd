"""Pydantic writes a `Decimal` as a string. This remembers where a model was read from numbers, and writes numbers."""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any

from pydantic import BaseModel

from .._json import ExactFloat
from .._paths import Path
from .schema import Schema

NUMBERS = (int, float, ExactFloat, Decimal)
Places = frozenset[Path]
"""Paths in which position 0 stands for all, because elements can move."""

_DATACLASSES: dict[int, Places] = {}
"""By the identity of each living instance."""


class _FieldsSet(set[str]):
    """A `model_fields_set` is the one part of a model that can carry more than its fields into a copy."""

    places: Places


def place(path: Path) -> Path:
    return tuple(0 if isinstance(step, int) else step for step in path)


def stored_numbers(schema: Schema, document: Any) -> Places:
    """Where the document has a number for a `Decimal`."""
    if not schema.has_decimals:
        return frozenset()
    return frozenset(
        filter(schema.is_decimal, {place(path) for path, leaf in leaves(document) if type(leaf) in NUMBERS})
    )


def remember(value: Any, places: Places) -> None:
    if places and isinstance(value, BaseModel):
        fields = _FieldsSet(value.model_fields_set)
        fields.places = places
        object.__setattr__(value, "__pydantic_fields_set__", fields)
    elif places:
        # An instance with slots may allow no weak reference.
        with suppress(TypeError):
            weakref.finalize(value, _DATACLASSES.pop, id(value), None)
            _DATACLASSES[id(value)] = places


def remembered(value: Any) -> Places:
    if isinstance(value, BaseModel) and isinstance(fields := value.model_fields_set, _FieldsSet):
        return fields.places
    return _DATACLASSES.get(id(value), frozenset())


def survives_float(number: Decimal) -> bool:
    """Whether a client without `decimals` reads this value. Integers never become floats."""
    return number.as_tuple().exponent == 0 or Decimal(repr(float(number))) == number


def leaves(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    if isinstance(value, (dict, list)):
        for step, part in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(part, (*path, step))
    else:
        yield path, value


def with_numbers(value: Any, numbers: Mapping[Path, Decimal], path: Path = ()) -> Any:
    if isinstance(value, dict):
        return {name: with_numbers(member, numbers, (*path, name)) for name, member in value.items()}
    if isinstance(value, list):
        return [with_numbers(item, numbers, (*path, n)) for n, item in enumerate(value)]
    return numbers.get(path, value)
