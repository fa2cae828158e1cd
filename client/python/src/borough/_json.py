"""JSON that keeps every digit and refuses what it cannot represent, and the mapping of documents to models."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from decimal import Decimal
from functools import lru_cache
from typing import Any, Generic, TypeVar, cast, get_origin

from ._errors import DecodeError, InvalidRequest, Outcome

T = TypeVar("T")
Json = dict[str, Any]

_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode


class ExactFloat(float):
    """A float that is written back with the digits that it was read with."""

    text: str

    def __new__(cls, text: str) -> ExactFloat:
        number = super().__new__(cls, text)
        number.text = str(text)
        return number


def _encode_exactly(value: Any) -> str:
    if isinstance(value, ExactFloat):
        return value.text
    if isinstance(value, Decimal):
        if not value.is_finite():
            raise ValueError(f"{value} is not a JSON number")
        return str(value)
    if isinstance(value, Mapping):
        # The standard encoder decides which names are allowed.
        members = (_encode({name: 0})[1:-2] + _encode_exactly(member) for name, member in value.items())
        return "{" + ",".join(members) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ",".join(map(_encode_exactly, value)) + "]"
    return _encode(value)


def dumps(value: Any, *, exact: bool = False) -> bytes:
    """Encodes JSON values and `Decimal`. With `exact`, it also keeps the digits of an `ExactFloat`."""
    try:
        try:
            return (_encode_exactly if exact else _encode)(value).encode()
        except TypeError:
            return _encode_exactly(value).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidRequest(f"the value cannot be written as JSON: {error}") from error


def join(members: Mapping[str, bytes]) -> bytes:
    """Makes an object of members that are encoded already."""
    return b"{" + b",".join(b'"%s":%s' % (name.encode(), value) for name, value in members.items()) + b"}"


def encoded(**members: Any) -> dict[str, bytes]:
    """Encodes the members that are neither `None` nor `False`."""
    return {name: dumps(value) for name, value in members.items() if value is not None and value is not False}


@lru_cache
def parser(parse_float: Callable[[str], Any]) -> Callable[[str], Any]:
    return json.JSONDecoder(parse_float=parse_float).decode


def expect(kind: type[T], value: Any) -> T:
    """Checks the type of a part of a response."""
    if not isinstance(value, kind):
        raise TypeError(f"expected {kind.__name__}, found {type(value).__name__}")
    return value


class Codec(Generic[T]):
    """Converts between documents and `T`. Dictionaries pass unchanged, and pydantic handles all other types."""

    def __init__(self, model: type[T] | None) -> None:
        self._model = model
        self._unwanted: set[str] = set()
        self._plain = model is None or issubclass(get_origin(model) or model, dict)
        generic = getattr(model, "__pydantic_generic_metadata__", None)
        self._class: Any = (generic["origin"] or model) if generic else object
        if not self._plain:
            _adapter(cast(Any, model))
        if getattr(model, "model_config", {}).get("extra") == "forbid":
            # Responses add these two to documents.
            fields = cast(Any, model).model_fields
            self._unwanted = {"id", "sort"} - {field.alias or name for name, field in fields.items()}

    def encode(self, value: T, *, exact: bool = False) -> bytes:
        document: Any = value
        if not self._plain:
            if not isinstance(value, self._class):
                # Pydantic would write an object of another class as an empty document.
                raise InvalidRequest(f"expected {self._class.__name__}, not {type(value).__name__}")
            try:
                adapter = _adapter(cast(Any, self._model))
                document = adapter.dump_python(value, mode="json", by_alias=True, round_trip=True, warnings="error")
            except ValueError as error:
                raise InvalidRequest(f"the value does not fit the model: {error}") from error
            if isinstance(document, dict) and document.get("id", "") is None:
                del document["id"]
        if not isinstance(document, Mapping):
            raise InvalidRequest(f"a document must be a JSON object, not {type(value).__name__}")
        return dumps(document, exact=exact)

    def decode(self, document: Json, name: str, outcome: Outcome = "not-applied") -> T:
        if self._plain:
            return cast(T, document)
        if self._unwanted:
            document = {field: value for field, value in document.items() if field not in self._unwanted}
        try:
            # Strict models accept times and UUIDs as strings only in JSON.
            return cast(T, _adapter(cast(Any, self._model)).validate_json(dumps(document)))
        except ValueError as error:
            raise DecodeError(f"document {name!r} does not fit the model: {error}", outcome=outcome) from error


@lru_cache(maxsize=1024)
def _adapter(model: Any) -> Any:
    try:
        from pydantic import TypeAdapter
    except ImportError as error:
        raise ImportError("models other than TypedDict need pydantic: install borough-client[pydantic]") from error
    return TypeAdapter(model)


PLAIN: Codec[Json] = Codec(None)
