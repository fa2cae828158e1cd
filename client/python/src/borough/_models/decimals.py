"""Pydantic writes a `Decimal` as a string. These functions put numbers in its place."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Any

from .._paths import Path


def survives_float(number: Decimal) -> bool:
    """Whether a float has this value. Integers never become floats."""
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
