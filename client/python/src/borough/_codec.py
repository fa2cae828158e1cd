"""The mapping between documents and the type that a collection holds."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from decimal import Decimal
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast, get_origin

from ._aggregates import Aggregation, Group
from ._errors import DecodeError, InvalidRequest, Outcome
from ._json import Form, Json, digits, dumps, expect, is_json, is_plain
from ._paths import steps
from ._wire import ELEMENTS_MAX

if TYPE_CHECKING:
    from ._models import Model, Patcher

T = TypeVar("T")


class Codec(Generic[T]):
    """Converts between documents and `T`. Dictionaries pass unchanged, and pydantic handles all other types."""

    def __init__(self, model: type[T] | None, as_numbers: bool = True) -> None:
        origin = get_origin(model) or model
        # It keeps only the type, so that results can be pickled.
        self._type: Any = None if isinstance(origin, type) and issubclass(origin, dict) else model
        self._as_numbers = as_numbers
        if self._type is not None:
            self._model()

    @property
    def has_model(self) -> bool:
        return self._type is not None

    def _model(self) -> Model:
        return _model(self._type, self._as_numbers)

    def encode(self, value: T) -> bytes:
        return dumps(_object(value if self._type is None else self._model().write(value)))

    def members(self, members: Mapping[str, Any] | None, *, merges: bool = False) -> Any:
        """A part of a document, with the model's own types in their stored form. JSON values stay as they are.

        A bare `Decimal` stays a number, because programs rely on that for `add`, sums and number indexes.
        """
        if self._type is None or is_plain(members):
            return members
        return _patcher(self._type, self._as_numbers).write((), members, merges=merges, form="number")

    def at_paths(self, values: Mapping[str, Any] | None, form: Form = "number") -> Any:
        """The same for values, or lists of elements, by field path."""
        if self._type is None or not isinstance(values, Mapping) or is_plain(values):
            return values
        write = _patcher(self._type, self._as_numbers).write
        return {path: write(steps(str(path)), value, merges=False, form=form) for path, value in values.items()}

    def to_remove(self, elements: Mapping[str, Any] | None) -> Any:
        """An array can have an element as `put` stores it or as plain JSON, so this names both."""
        if (as_put := self.at_paths(elements, "put")) is not elements:
            for path, plain in self.at_paths(elements, "plain").items():
                if isinstance(plain, (list, tuple)) and isinstance(as_put[path], list):
                    as_put[path] = [*as_put[path], *_other_forms(plain, as_put[path])]
                    if len(as_put[path]) > ELEMENTS_MAX:
                        reason = f"`remove` matches both stored forms of only {ELEMENTS_MAX // 2} values; pass fewer"
                        raise InvalidRequest(f"{path}: {reason}", field=path)
        return as_put

    def to_add_to_set(self, elements: Mapping[str, Any] | None) -> Any:
        """Only one form can be added, and the array may have the other."""
        if (written := self.at_paths(elements)) is not elements:
            for path, as_put in self.at_paths(elements, "put").items():
                if isinstance(as_put, list) and _other_forms(written[path], as_put):
                    reason = "`add_to_set` takes a Decimal for a number, which equals no string that `put` has stored"
                    raise InvalidRequest(f"{path}: {reason}; pass a string", field=path)
        return written

    def decode(self, document: Json, name: str, outcome: Outcome = "not-applied") -> T:
        if self._type is None:
            return cast(T, document)
        try:
            return cast(T, self._model().read(document))
        except ValueError as error:
            raise DecodeError(f"document {name!r} does not fit the model: {error}", outcome=outcome) from error

    def open(self, keys: Json, stored: Json) -> tuple[T, Callable[[T], bytes]]:
        """Returns the value that `update` hands to its function, and the encoder for that function's result."""
        document = keys | stored
        value = self.decode(document, keys["id"])
        value, revise = (value, _object) if self._type is None else self._model().reviser(document, value)
        added = [(name, text) for name, text in keys.items() if name not in stored]

        def encode(changed: T) -> bytes:
            members = _object(revise(changed)).items()
            # A key that is stored in the document would stay with it when it moves.
            return dumps({name: member for name, member in members if (name, member) not in added}, exact=True)

        return value, encode

    def with_decimals(self, group: Group, select: Mapping[str, Aggregation]) -> Group:
        """The group with a `Decimal` for each number that comes from such a field of the model."""
        if self._type is None:
            return group

        def exact(path: Any, value: Any) -> Any:
            is_decimal = type(path) is str and isinstance(value, (int, float)) and self._model().is_decimal(steps(path))
            return Decimal(digits(value)) if is_decimal and not isinstance(value, bool) else value

        values = {name: exact(next(iter(select[name].values())), value) for name, value in group.values.items()}
        return replace(group, group={path: exact(path, value) for path, value in group.group.items()}, values=values)


def _other_forms(elements: Any, known: list[Any]) -> list[Any]:
    """The elements that differ in JSON from the one at their position in `known`."""
    if not is_json([elements, known]) or len(elements) != len(known):
        return []
    pairs = zip(elements, known, strict=True)
    return [one for one, other in pairs if json.loads(dumps(one)) != json.loads(dumps(other))]


def warn_of_mistakes(reply: Json) -> None:
    """Passes on the likely mistakes that the cluster has found in a query."""
    for message in reply.get("warnings", ()):
        _log_once(expect(str, message))


@lru_cache(maxsize=256)
def _log_once(message: str) -> None:
    """A right program can meet a guess, so it is no Python warning, which `-W error` would raise."""
    logging.getLogger("borough").warning("borough: %s", message)


def misfits(error: DecodeError) -> str:
    """Where and how a document does not fit its model, without the values that the error quotes."""
    faults: list[Any] = getattr(error.__cause__, "errors", list)()
    return ", ".join(f"{'.'.join(map(str, fault['loc']))}: {fault['type']}" for fault in faults)


def _object(document: Any) -> Mapping[str, Any]:
    if not isinstance(document, Mapping):
        raise InvalidRequest(f"a document must be a JSON object, not {type(document).__name__}")
    return document


@lru_cache(maxsize=1024)
def _model(kind: Any, as_numbers: bool) -> Model:
    try:
        from ._models import Model
    except ImportError as error:
        raise ImportError("models other than TypedDict need pydantic: install borough-client[pydantic]") from error
    return Model(kind, as_numbers)


@lru_cache(maxsize=1024)
def _patcher(kind: Any, as_numbers: bool) -> Patcher:
    from ._models import Patcher

    return Patcher(_model(kind, as_numbers))


PLAIN: Codec[Json] = Codec(None)
