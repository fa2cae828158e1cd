"""Records what pydantic takes from the iterators in a value, so that their elements can be checked like a list's."""

from __future__ import annotations

import copy
import io
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from pydantic import Secret

from .schema import Schema

SIMPLE = {str, int, bool, type(None)}
ARRAYS = (list, tuple, deque, set, frozenset)


class Recorded(Iterator[Any]):
    """Stands in for an iterator, and can start over."""

    def __init__(self, source: Iterator[Any], prepare: Callable[[Any], Any]) -> None:
        self._source, self._prepare = source, prepare
        self._error: Exception | None = None
        self.elements: list[Any] = []
        self.position = 0
        self.was_used = False
        """Some elements were taken before the place that is being written could have them."""

    def __next__(self) -> Any:
        if self.position == len(self.elements):
            if self._error:
                raise self._error
            try:
                self.elements.append(self._prepare(next(self._source)))
            except ValueError as error:
                # The search for the faulty field must meet it again.
                self._error = error
                raise
        self.position += 1
        return self.elements[self.position - 1]

    def __getattr__(self, name: str) -> Any:
        # The program's serializer may know the iterator's class.
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._source, name)


class Recording:
    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._iterators: list[Recorded] = []
        # Each original stays here, or another object could get its `id`.
        self._seen: dict[int, tuple[Any, Any]] = {}

    def rewind(self) -> None:
        for iterator in self._iterators:
            iterator.position = 0

    def of(self, value: Any) -> Any:
        """Returns the value itself if it holds no iterator, and otherwise a copy with `Recorded` ones."""
        if type(value) in SIMPLE or type(value) is float:
            return value
        if id(value) not in self._seen:
            self._seen[id(value)] = (value, value)
            self._seen[id(value)] = (value, self._replaced(value))
        return self._seen[id(value)][1]

    def _replaced(self, value: Any) -> Any:
        if shape := self._schema.shape(type(value)):
            names = ["root"] if shape.is_root else [field.name for field in shape.fields if not field.excluded]
            if changed := self._changed({name: getattr(value, name, None) for name in (*names, "__pydantic_extra__")}):
                value = copy.copy(value)
                for name, member in changed.items():
                    object.__setattr__(value, name, member)
        elif isinstance(value, Mapping):
            if changed := self._changed(value):
                value = copy.copy(value) if isinstance(value, dict) else dict(value)
                for key, member in changed.items():
                    value[key] = member
        elif isinstance(value, ARRAYS):
            if changed := self._changed(elements := dict(enumerate(value))):
                return getattr(value, "_make", type(value))((elements | changed).values())
        elif isinstance(value, Secret):
            if changed := self._changed({0: value.get_secret_value()}):
                return type(value)(changed[0])
        elif isinstance(value, Recorded):
            value.was_used = value.position > 0
            self._changed(dict(enumerate(value.elements)))
            self._iterators.append(value)
        elif isinstance(value, Iterator) and not isinstance(value, io.IOBase):
            self._iterators.append(value := Recorded(value, self.of))
        return value

    def _changed(self, members: Mapping[Any, Any]) -> dict[Any, Any]:
        return {key: new for key, member in members.items() if (new := self.of(member)) is not member}
