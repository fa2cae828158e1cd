"""The mapping between documents and the type that a collection holds."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast, get_origin

from ._errors import DecodeError, InvalidRequest, Outcome
from ._json import Json, dumps

if TYPE_CHECKING:
    from ._models import Model

T = TypeVar("T")


class Codec(Generic[T]):
    """Converts between documents and `T`. Dictionaries pass unchanged, and pydantic handles all other types."""

    def __init__(self, model: type[T] | None) -> None:
        origin = get_origin(model) or model
        # It keeps only the type, so that results can be pickled.
        self._type: Any = None if isinstance(origin, type) and issubclass(origin, dict) else model
        if self._type is not None:
            _model(cast(Any, model))

    def encode(self, value: T) -> bytes:
        return dumps(_object(value if self._type is None else _model(self._type).write(value)))

    def decode(self, document: Json, name: str, outcome: Outcome = "not-applied") -> T:
        if self._type is None:
            return cast(T, document)
        try:
            return cast(T, _model(self._type).read(document))
        except ValueError as error:
            raise DecodeError(f"document {name!r} does not fit the model: {error}", outcome=outcome) from error

    def open(self, keys: Json, stored: Json) -> tuple[T, Callable[[T], bytes]]:
        """Returns the value that `update` hands to its function, and the encoder for that function's result."""
        document = keys | stored
        value = self.decode(document, keys["id"])
        value, revise = (value, _object) if self._type is None else _model(self._type).reviser(document, value)
        added = [(name, text) for name, text in keys.items() if name not in stored]

        def encode(changed: T) -> bytes:
            members = _object(revise(changed)).items()
            # A key that is stored in the document would stay with it when it moves.
            return dumps({name: member for name, member in members if (name, member) not in added}, exact=True)

        return value, encode


def misfits(error: DecodeError) -> str:
    """Where and how a document does not fit its model, without the values that the error quotes."""
    faults: list[Any] = getattr(error.__cause__, "errors", list)()
    return ", ".join(f"{'.'.join(map(str, fault['loc']))}: {fault['type']}" for fault in faults)


def _object(document: Any) -> Mapping[str, Any]:
    if not isinstance(document, Mapping):
        raise InvalidRequest(f"a document must be a JSON object, not {type(document).__name__}")
    return document


@lru_cache(maxsize=1024)
def _model(kind: Any) -> Model:
    try:
        from ._models import Model
    except ImportError as error:
        raise ImportError("models other than TypedDict need pydantic: install borough-client[pydantic]") from error
    return Model(kind)


PLAIN: Codec[Json] = Codec(None)
