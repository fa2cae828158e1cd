"""What `aggregate` computes for each group, and what it returns."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal, TypedDict

from ._json import Json


class Aggregation(TypedDict, total=False):
    """Has one member. All but `count` name a field path."""

    count: Literal[True]
    sum: str
    avg: str
    min: str
    max: str


@dataclass(frozen=True)
class Group:
    """The documents that agree in the fields of `group_by`."""

    group: Json
    """Their value in each of those fields."""
    values: Json
    """The result for each name in `select`."""
    skipped: dict[str, int] = field(default_factory=dict, compare=False)
    """For each sum or average that left out values other than numbers and null: how many."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        # A group that release 0.4 has pickled lacks `skipped`.
        vars(self).update({"skipped": {}, **state})
