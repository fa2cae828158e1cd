"""Reads, writes and updates the documents of one model."""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from functools import cached_property
from typing import Any

from pydantic import TypeAdapter

from .._errors import InvalidRequest
from .._json import Json, dumps
from .._paths import MISSING, Path, refusal, value_at
from .decimals import leaves, survives_float, with_numbers
from .iterators import Recording
from .merging import UNMATCHED_KEYS, Merge, Old
from .reading import prepared
from .schema import Schema
from .writing import DecimalText, Object, Place, Writer, differences, parts


class Model:
    def __init__(self, kind: Any, as_numbers: bool) -> None:
        self._kind, self._adapter, self._as_numbers = kind, TypeAdapter(kind), as_numbers
        generic = getattr(kind, "__pydantic_generic_metadata__", None)
        self._class: type = (generic["origin"] or kind) if generic else object
        self._config: Json = {}
        """That of a value outside any class."""
        self._unwanted: set[str] = set()
        if getattr(kind, "model_config", {}).get("extra") == "forbid":
            # Responses add these two to documents.
            self._unwanted = {"id", "sort"} - {field.alias or name for name, field in kind.model_fields.items()}

    @cached_property
    def _schema(self) -> Schema:
        # Not before its first use, because a model can name a class that is defined after its collection.
        if hasattr(self._kind, "model_rebuild"):
            self._kind.model_rebuild()
            return Schema(dict(self._kind.__pydantic_core_schema__))
        return Schema(dict(self._adapter.core_schema))

    def is_decimal(self, path: Path) -> bool:
        return self._schema.has_decimals and self._schema.is_decimal(path)

    def read(self, document: Json) -> Any:
        """Raises `ValueError` if it does not fit."""
        return self._validate(document)

    def _validate(self, document: Json) -> Any:
        if self._schema.needs_preparing:
            document = prepared(self._schema, self._schema.root, document)
        if self._unwanted:
            document = {name: value for name, value in document.items() if name not in self._unwanted}
        # Strict models accept times and UUIDs as strings only in JSON.
        return self._adapter.validate_json(dumps(document))

    def write(self, value: Any) -> Any:
        document, writer = self._dump(value, strict=True)
        self._settle_doubts(document, writer)
        return self._with_numbers(_without_empty_id(document))

    def _with_numbers(self, document: Any) -> Any:
        """Makes a number of each `Decimal` but a key."""
        if not self._as_numbers:
            return document
        numbers = {
            path: Decimal(leaf)
            for path, leaf in leaves(document)
            if isinstance(leaf, DecimalText) and path not in (("id",), ("sort",))
        }
        rounded = [path for path, number in numbers.items() if not survives_float(number)]
        if rounded:
            # Pydantic still goes through a float for a union, `Any` and a validator's input.
            reread = self._try_reread(with_numbers(document, numbers))
            kept = {Decimal(leaf) for _, leaf in leaves(reread) if isinstance(leaf, DecimalText)}
            rounded = [path for path in rounded if reread is not MISSING and numbers[path] not in kept]
        if rounded:
            reason = "it would read back with fewer digits; round it, or give it a plain Decimal field"
            raise refusal(rounded[0], reason)
        return with_numbers(document, numbers) if numbers else document

    def _settle_doubts(self, document: Json, writer: Writer) -> None:
        if writer.doubts or writer.omissions or writer.converted_keys or self._schema.is_ambiguous:
            try:
                self._refuse_losses(document, self._reread(document), writer)
            except ValueError as error:
                # A model need not read what it writes: it may exclude a required field, or only ever write.
                for location, kind in _faults(error):
                    for path, remedy in writer.doubts.items():
                        if kind != "missing" and _is_within(location, path):
                            raise refusal(path, f"it could not be read back; {remedy}") from error
                    for path in writer.converted_keys if location[-1:] == ("[key]",) else ():
                        if _is_within(location, path):
                            reason = "the key could not be read back; use strings, integers or an IntEnum as keys"
                            raise refusal(path, reason) from error

    def reviser(self, stored: Json, value: Any) -> tuple[Any, Callable[[Any], Any]]:
        """Takes a document and its value. Returns the value to change, and what makes a document of the result."""
        recording = Recording(self._schema)
        dumped, _ = self._dump(value := recording.of(value), strict=False)
        recording.rewind()

        def rewrite(changed: Any) -> Any:
            if not isinstance(new := self.write(changed), dict):
                return new
            return {name: member for name, member in stored.items() if name in new or name not in dumped} | new

        # Most documents were written by their model. They have nothing for a merge to keep, and that is slow.
        revise = rewrite if _is_as_written(stored, dumped) else self._merging(stored, dumped)
        return value, revise

    def _merging(self, stored: Json, dumped: Any) -> Callable[[Any], Any]:
        origins: dict[object, Old] = {}
        old = Old(dumped, stored, origins)

        def revise(changed: Any) -> Any:
            new, writer = self._dump(changed, strict=True)
            if not isinstance(new, dict) or not isinstance(dumped, dict):
                return new

            def merge(allowed: set[Path] | None) -> tuple[Json, Merge]:
                merger = Merge(origins, new, allowed)
                document = merger.object(old, new, ())
                return document if stored.get("id", "") is None else _without_empty_id(document), merger

            document, reread = self._faithful(new, merge)
            if reread is MISSING:
                self._settle_doubts(new, writer)
            else:
                self._refuse_losses(new, reread, writer)
            return self._with_numbers(document)

        return revise

    def _faithful(self, new: Json, merge: Callable[[set[Path] | None], tuple[Json, Merge]]) -> tuple[Json, Any]:
        """Keeps as much of the stored document as does not hide the change. Also returns how that reads, or `MISSING`.

        A validator may prefer a field that the model does not write, such as the earlier name of a renamed one.
        """
        whole, merger = merge(None)
        reread = self._try_reread(whole)
        if reread is not MISSING and next(differences(new, reread), None) is None:
            return whole, reread
        best = bare = merge(set())[0]
        expected = best_reread = self._try_reread(bare)
        if expected is MISSING:
            return whole, reread
        allowed: set[Path] = set()
        groups = [merger.taken] if merger.taken else []
        while groups:
            group = groups.pop()
            document, _ = merge(allowed.union(group))
            reread = self._try_reread(document)
            # Such as a time that a validator sets, which may have advanced only now.
            unstable = set(differences(expected, self._try_reread(bare)))
            if reread is not MISSING and all(
                path in unstable or value_at(reread, path) == value_at(new, path)
                for path in differences(expected, reread)
            ):
                allowed.update(group)
                best, best_reread = document, reread
            elif len(group) > 1:
                groups += [group[len(group) // 2 :], group[: len(group) // 2]]
        for path in merger.unread_entries:
            if path not in allowed:
                raise refusal(path[:-1], UNMATCHED_KEYS)
        return best, best_reread

    def _reread(self, document: Json) -> Any:
        """The document as it would be written after a read. Raises `ValueError` if it cannot be read."""
        # What JSON cannot hold is refused here, with its path.
        dumps(document)
        try:
            return self._dump(self._validate(document), strict=False)[0]
        except ValueError:
            raise
        except Exception as error:
            # Pydantic passes on a validator's other exceptions.
            raise ValueError(repr(error)) from error

    def _try_reread(self, document: Json) -> Any:
        try:
            return self._reread(document)
        except ValueError:
            return MISSING

    def _refuse_losses(self, document: Json, reread: Any, writer: Writer) -> None:
        """Other differences than these are the work of the model's own validators."""
        for path in differences(document, reread):
            for doubt, remedy in writer.doubts.items():
                if path[: len(doubt)] == doubt[: len(path)]:
                    raise refusal(doubt, f"it would read back as another value; {remedy}")
            if self._schema.is_ambiguous and value_at(reread, path) is MISSING:
                raise refusal(path, "it would be lost to another member of the union; give the union a discriminator")
        if isinstance(reread, Object):
            writer.refuse_lost_traits(reread.traits)

    def _dump(self, value: Any, *, strict: bool) -> tuple[Any, Writer]:
        if strict and not isinstance(value, self._class):
            # Pydantic would write an object of another class as an empty document.
            raise InvalidRequest(f"expected {self._class.__name__}, not {type(value).__name__}")
        writer, recording = Writer(self._schema, strict=strict), Recording(self._schema)
        try:
            dumped = self._json(value := recording.of(value), None, strict)
        except RecursionError as error:
            raise InvalidRequest("the value is nested too deeply") from error
        except ValueError as error:
            raise refusal(self._fault(value, recording), f"the value does not fit the model: {error}") from error
        document = writer.repaired(value, dumped, (), Place(self._schema.root, self._config, self._schema.custom))
        if isinstance(document, Object):
            document.traits = writer.traits
        return document, writer

    def _json(self, value: Any, include: Any, strict: bool) -> Any:
        options: dict[str, Any] = {"include": include, "warnings": "error" if strict else "none"}
        return self._adapter.dump_python(value, mode="json", by_alias=True, round_trip=True, **options)

    def _fault(self, whole: Any, recording: Recording) -> Path:
        """Pydantic does not say which part it cannot write, so this writes ever smaller parts."""

        def fails(names: list[Any]) -> bool:
            include: Any = dict.fromkeys(names, True)
            for step in reversed(path):
                include = {step: include}
            recording.rewind()
            try:
                self._json(whole, include, True)
            except (ValueError, TypeError):
                return True
            return False

        path: list[Any] = []
        value, seen = whole, set()
        while id(value) not in seen and (found := parts(self._schema, value)) and not fails([]):
            seen.add(id(value))
            while len(found) > 1:
                half = found[: len(found) // 2]
                found = half if fails([name for name, _ in half]) else found[len(half) :]
            name, value = found[0]
            path.append(name)
        return tuple(path)


def _faults(error: ValueError) -> list[tuple[Path, str]]:
    """The paths and types of a `ValidationError`."""
    return [(fault["loc"], fault["type"]) for fault in getattr(error, "errors", list)()]


def _is_within(location: Path, path: Path) -> bool:
    """The location of a fault has further steps, such as the member of a union."""
    steps = iter(location)
    return location[:1] == path[:1] and all(step in steps for step in path)


def _is_as_written(stored: Json, dumped: Any) -> bool:
    """Whether the model would write every stored field again, apart from the key, and with the same digits."""
    if not isinstance(dumped, dict) or dumped.get("id", "") is None or stored.keys() - {"id", "sort", *dumped}:
        return False
    same = {name: stored.get(name, MISSING) for name in dumped}
    # The first comparison is quick, but takes 1 for `True` and 1.0.
    return same == dumped and dumps(same, exact=True) == dumps(dumped)


def _without_empty_id(document: Any) -> Any:
    """A model that is yet to get its id has `None` there."""
    if isinstance(document, dict) and document.get("id", "") is None:
        return {name: value for name, value in document.items() if name != "id"}
    return document
