"""Records what pydantic takes from the iterators in a value, so that their elements can be checked like a list's."""

from __future__ import annotations

import copy
import gc
import io
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from inspect import GEN_CLOSED, getgeneratorstate
from types import GeneratorType
from typing import Any

from pydantic import Secret

from .schema import Schema

SIMPLE = {str, int, bool, type(None)}
ARRAYS = (list, tuple, deque, set, frozenset)
_COLLECTIONS: dict[type, Any] = {
    **{type(iter(kind())): kind for kind in (list, tuple, str)},
    **{type(iter(view)): dict for view in ({0: 0}, {0: 0}.values(), {0: 0}.items())},
    type(iter({0})): (set, frozenset),
}
"""Each of these iterators lets go of its collection at the end."""


class Recorded(Iterator[Any]):
    """Stands in for an iterator, and can start over."""

    def __init__(self, source: Iterator[Any], prepare: Callable[[Any], Any]) -> None:
        self._source, self._prepare = source, prepare
        self._error: Exception | None = None
        self._has_ended = False
        self.elements: list[Any] = []
        self.position = 0
        self.was_used = False
        """Some elements were taken before the place that is being written could have them."""
        self.is_incomplete = False
        """The source had lost elements before it was recorded."""

    def __next__(self) -> Any:
        if self.position == len(self.elements):
            if self._error:
                raise self._error
            # Not earlier, because another field may draw on the same source.
            self.is_incomplete |= not self.elements and not self._has_ended and _was_advanced(self._source)
            try:
                self.elements.append(self._prepare(next(self._source)))
            except StopIteration:
                self._has_ended = True
                raise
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


def _was_advanced(iterator: Iterator[Any]) -> bool:
    """Whether it, or an iterator that it wraps, is known to be used up or to have given a model's elements away."""
    waiting: list[Any] = [iterator]
    seen = set()
    while waiting:
        if id(part := waiting.pop()) in seen:
            continue
        seen.add(id(part))
        # Neither Python nor pydantic has another way to what an iterator wraps.
        held = gc.get_referents(part)
        if isinstance(part, Recorded):
            was_advanced, held = part.position > 0 or part.is_incomplete, []
        elif type(part).__name__ == "ValidatorIterator":
            was_advanced = part.index > 0
            if any(isinstance(one, (range, deque)) for one in held):
                held = []
        elif isinstance(part, GeneratorType):
            # A program may skip a header before it hands over the rest.
            was_advanced = getgeneratorstate(part) == GEN_CLOSED
        elif type(part) in _COLLECTIONS:
            was_advanced = not any(isinstance(one, _COLLECTIONS[type(part)]) for one in held)
        else:
            was_advanced = False
        if was_advanced:
            return True
        waiting += [one for one in held if isinstance(one, (Iterator, tuple))]
    return False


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
