"""The mapping between documents and the type that a collection holds."""

from __future__ import annotations

import inspect
import json
import logging
import warnings
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast, get_origin

from ._aggregates import Aggregation, Group
from ._errors import DecodeError, InvalidRequest, Outcome
from ._filters import OrderBy, Where, numeric_paths
from ._json import Decimals, Form, Json, dumps, expect, is_json, is_plain
from ._paths import steps
from ._wire import ELEMENTS_MAX

if TYPE_CHECKING:
    from ._models import Model, Patcher

T = TypeVar("T")
_REMEDY = "give the client `decimals_as_numbers=True`, and `update` the documents that have strings"


class Codec(Generic[T]):
    """Converts between documents and `T`. Dictionaries pass unchanged, and pydantic handles all other types."""

    # For results that release 0.4 has pickled.
    _decimals: Decimals = "float"

    def __init__(self, model: type[T] | None, decimals: Decimals = "float") -> None:
        origin = get_origin(model) or model
        # It keeps only the type, so that results can be pickled.
        self._type: Any = None if isinstance(origin, type) and issubclass(origin, dict) else model
        self._decimals = decimals
        if self._type is not None:
            self._model()

    def _model(self) -> Model:
        return _model(self._type, self._decimals)

    def encode(self, value: T) -> bytes:
        return dumps(_object(value if self._type is None else self._model().write(value)))

    def members(self, members: Mapping[str, Any] | None, *, merges: bool = False) -> Any:
        """A part of a document, with the model's own types in their stored form. JSON values stay as they are.

        A bare `Decimal` stays a number, because programs rely on that for `add`, sums and number indexes.
        """
        if self._type is None or is_plain(members):
            return members
        return _patcher(self._type, self._decimals).write((), members, merges=merges, form="number")

    def at_paths(self, values: Mapping[str, Any] | None, form: Form = "number") -> Any:
        """The same for values, or lists of elements, by field path."""
        if self._type is None or not isinstance(values, Mapping) or is_plain(values):
            return values
        write = _patcher(self._type, self._decimals).write
        return {path: write(steps(str(path)), value, merges=False, form=form) for path, value in values.items()}

    def to_remove(self, elements: Mapping[str, Any] | None) -> Any:
        """An array can have an element as `put` stores it or as plain JSON, so this names both."""
        if (as_put := self.at_paths(elements, "put")) is not elements:
            for path, plain in self.at_paths(elements, "plain").items():
                if isinstance(plain, (list, tuple)) and isinstance(as_put[path], list):
                    as_put[path] = [*as_put[path], *_other_forms(plain, as_put[path])]
                    if len(as_put[path]) > ELEMENTS_MAX:
                        as_put[path] = self.at_paths(elements)[path]
                        _log_once(f"{path}: `remove` matches both forms of only {ELEMENTS_MAX // 2} values; pass fewer")
        return as_put

    def to_add_to_set(self, elements: Mapping[str, Any] | None) -> Any:
        """Only one form can be added, and the array may have the other."""
        if (written := self.at_paths(elements)) is not elements:
            for path, as_put in self.at_paths(elements, "put").items():
                if isinstance(as_put, list) and _other_forms(written[path], as_put):
                    reason = "`add_to_set` takes a Decimal for a number, which equals no string that `put` has stored"
                    _log_once(f"{path}: {reason}; {_REMEDY}")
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

    def warn_of_text(self, where: Where | None, order_by: OrderBy | None = None) -> None:
        """Warns if a request takes a `Decimal` for a number, although the model writes a string."""
        if self._type is not None and self._decimals != "number":
            for path in filter(self._is_decimal, numeric_paths(where, order_by)):
                _warn(f"{path}: the model stores a Decimal as a string, which does not compare as a number; {_REMEDY}")

    def refuse_partial_sums(self, select: Mapping[str, Aggregation], groups: list[Group]) -> None:
        for name, asked in select.items():
            counts = [group.skipped[name] for group in groups if name in group.skipped]
            if counts and self._is_decimal(path := asked.get("sum") or asked.get("avg", "")):
                if count := sum(filter(None, counts)):
                    reason = f"{name!r} skipped {count} of its values, because they are not stored as numbers"
                    raise InvalidRequest(f"{path}: {reason}; {_REMEDY}", field=path)
                _warn(f"{path}: {name!r} may have skipped strings, which nodes of release 0.4 do not report")

    def _is_decimal(self, path: str) -> bool:
        return self._type is not None and self._model().is_decimal(steps(path))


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


def warn_of_no_partition(operation: str) -> None:
    remedy = "omit it if you mean that, or use collection.partition(id), which refuses None"
    _log_once(f"{operation}: `partition` is None, so the call covers every id; {remedy}")


@lru_cache(maxsize=256)
def _log_once(message: str) -> None:
    """A right program can meet a guess, so it is no Python warning, which `-W error` would raise."""
    logging.getLogger("borough").warning("borough: %s", message)


def _warn(message: str) -> None:
    """Names the line of the program that called the client."""
    frame, level = inspect.currentframe(), 1
    while frame and frame.f_globals.get("__name__", "").startswith("borough."):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, stacklevel=level)


def misfits(error: DecodeError) -> str:
    """Where and how a document does not fit its model, without the values that the error quotes."""
    faults: list[Any] = getattr(error.__cause__, "errors", list)()
    return ", ".join(f"{'.'.join(map(str, fault['loc']))}: {fault['type']}" for fault in faults)


def _object(document: Any) -> Mapping[str, Any]:
    if not isinstance(document, Mapping):
        raise InvalidRequest(f"a document must be a JSON object, not {type(document).__name__}")
    return document


@lru_cache(maxsize=1024)
def _model(kind: Any, decimals: Decimals) -> Model:
    try:
        from ._models import Model
    except ImportError as error:
        raise ImportError("models other than TypedDict need pydantic: install borough-client[pydantic]") from error
    return Model(kind, decimals)


@lru_cache(maxsize=1024)
def _patcher(kind: Any, decimals: Decimals) -> Patcher:
    from ._models import Patcher

    return Patcher(_model(kind, decimals))


PLAIN: Codec[Json] = Codec(None)
