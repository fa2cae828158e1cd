"""Compares a value with the JSON that pydantic made of it, puts its secrets back, and refuses what else was lost."""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple

from pydantic import Secret, SecretBytes, SecretStr
from pydantic_core import to_jsonable_python

from .._json import Json, dumps
from .._paths import MISSING, Path, refusal
from .iterators import ARRAYS, SIMPLE, Recorded
from .schema import Custom, Field, Node, Schema, Shape

_SECRETS = (Secret, SecretStr, SecretBytes)
_MASK = "**********"
_COLLISION = "two keys of the dictionary are the same in JSON"
_USED_UP = "elements of the iterator may have been taken before it was written; use a list"
_SETS = (set, frozenset)
_SCALARS = (float, Decimal, bytes, datetime, time, re.Pattern)
"""Those that pydantic can alter."""


class Object(dict[str, Any]):
    """A JSON object that knows the model, dataclass or mapping that it was made of."""

    value: Any
    fields: list[Field]
    data_keys: frozenset[str] = frozenset()
    """The keys of a mapping that name no field. Pydantic may spell them otherwise than the stored document."""
    traits: dict[Path, Any]
    """Only on a whole document: see `Writer.traits`."""


class Unordered(list[Any]):
    """A set."""


class DecimalText(str):
    """A `Decimal`."""


class Place(NamedTuple):
    """The field that a value is in."""

    node: Node
    config: Json
    custom: Custom
    """A serializer of the program's own may give the value any form, so nothing is repaired."""


class Writer:
    """Goes through one value. Without `strict`, it only describes one that will not be stored."""

    def __init__(self, schema: Schema, *, strict: bool) -> None:
        self._schema, self._strict = schema, strict
        self.doubts: dict[Path, str] = {}
        """The values that may not read back, each with the remedy."""
        self.converted_keys: list[Path] = []
        """The keys that became strings. Pydantic cannot convert all of them back."""
        self.traits: dict[Path, Any] = {}
        """What the JSON does not show: the class of each object, and each number that became null."""
        self.omissions: dict[Path, list[Field]] = {}
        """The fields that a wrap serializer left out. It may have been given the fields of a parent class."""

    def repaired(self, value: Any, dumped: Any, path: Path, place: Place) -> Any:
        if type(value) in SIMPLE or (type(value) is float and dumped is not None):
            return dumped
        if shape := self._schema.shape(type(value)):
            inside = Place(shape.node, shape.config, max(place.custom, shape.custom))
            if shape.is_root:
                return self.repaired(value.root, dumped, path, inside)
            if isinstance(dumped, dict):
                return self._instance(value, shape, dumped, path, inside)
        elif place.custom:
            self._refuse_hidden_losses(value, dumped, path, place)
            if place.custom is Custom.WRAP and isinstance(value, float) and not math.isfinite(value) and dumped is None:
                self.traits[path], self.doubts[path] = str(value), f"{value} is not a JSON number"
            if (
                place.custom is Custom.WRAP
                and isinstance(value, Decimal)
                and value.is_finite()
                and dumped == str(value)
            ):
                return DecimalText(dumped)
            result = self._container(value, dumped, path, place)
            # The serializer may have moved the parts, so a merge must not go by their identity.
            for part in objects(result):
                part.value, part.fields = object(), []
            return result
        elif isinstance(value, _SECRETS):
            return self._secret(value, dumped, path, place)
        elif isinstance(value, _SCALARS):
            return self._scalar(value, dumped, path)
        elif isinstance(value, Enum) and type(value.value) not in SIMPLE:
            self.doubts[path] = "give the enum strings or integers as values"
        elif (result := self._container(value, dumped, path, place)) is not dumped:
            return result
        if isinstance(dumped, str) and not place.custom and parts(self._schema, value):
            # A `Json` field is stored as text, which has the same losses.
            with suppress(json.JSONDecodeError):
                if isinstance(parsed := json.loads(dumped), (dict, list)):
                    self.repaired(value, parsed, path, place)
        self._refuse_hidden_losses(value, dumped, path, place)
        return dumped

    def refuse_lost_traits(self, reread: dict[Path, Any]) -> None:
        """Takes the traits of the value that a read gives. They are counted, because a validator may move some."""
        lost = Counter(self.traits.values()) - Counter(reread.values())
        for path, trait in self.traits.items():
            if trait not in lost:
                continue
            if isinstance(trait, str):
                raise refusal(path, f"{trait} is not a JSON number")
            if not isinstance(other := reread.get(path), type) or other is trait:
                continue
            reason, shape = f"{trait.__name__} would read back as {other.__name__}", self._schema.shape(other)
            for field in self.omissions.get(path, ()):
                if shape and issubclass(trait, other) and all(field.name != kept.name for kept in shape.fields):
                    raise refusal((*path, field.written), f"{reason}, without this field")
            if self._schema.are_rivals(trait, other):
                raise refusal(path, f"{reason}; give the union a discriminator")

    def _container(self, value: Any, dumped: Any, path: Path, place: Place) -> Any:
        """Returns `dumped` itself unless it has the parts of the value."""
        if isinstance(value, Mapping) and isinstance(dumped, dict):
            if not place.custom or len(value) == len(dumped):
                return self._mapping(value, dumped, path, place)
            if len(value) > len(dumped) and (self._schema.has_custom_keys(place.node) or _keys_collide(value)):
                self._refuse(path, _COLLISION)
        if isinstance(value, Recorded):
            is_cut = not place.custom and isinstance(dumped, list) and len(value.elements) > len(dumped)
            if value.was_used or value.is_incomplete or is_cut:
                self._refuse(path, _USED_UP)
            value = value.elements
        if isinstance(value, ARRAYS) and isinstance(dumped, list) and len(value) == len(dumped):
            pairs = enumerate(zip(value, dumped, strict=True))
            items = [self.repaired(item, part, (*path, n), place) for n, (item, part) in pairs]
            return Unordered(items) if isinstance(value, _SETS) and not place.custom else items
        return dumped

    def _refuse(self, path: Path, reason: str) -> None:
        if self._strict:
            raise refusal(path, reason)

    def _instance(self, value: Any, shape: Shape, dumped: Json, path: Path, place: Place) -> Object:
        self.traits[path] = type(value)
        fields = shape.fields if place.custom else self._written_fields(value, shape, dumped, path)
        result, others = _object(dumped, value, fields), {}
        for field in fields:
            member, name = getattr(value, field.name, MISSING), field.written
            if field.excluded or member is MISSING:
                continue
            if name not in dumped:
                others[name] = member
                if place.custom is Custom.WRAP and not self._schema.declared.keys().isdisjoint(type(value).__mro__[1:]):
                    self.omissions.setdefault(path, []).append(field)
                continue
            inside = Place(field.node, shape.config, max(place.custom, field.custom))
            result[name] = self.repaired(member, dumped[name], (*path, name), inside)
            if field.misnamed and (self._schema.is_ambiguous or not field.restorable):
                self.doubts[(*path, name)] = "give the field one alias for both writing and reading"
        for name, member in (getattr(value, "__pydantic_extra__", None) or {}).items():
            if place.custom is not Custom.PLAIN and any(f.written == name and not f.excluded for f in fields):
                self._refuse((*path, name), "a field and an extra field are written under this one name")
            if name in dumped:
                result[name] = self.repaired(member, dumped[name], (*path, name), place)
            elif not place.custom:
                self._refuse((*path, name), f"{type(value).__name__} would be written without its extra fields")
        for name, member in others.items():
            # A serializer may have written it under another name.
            self._refuse_hidden_losses(member, result, (*path, name), place)
        return result

    def _written_fields(self, value: Any, shape: Shape, dumped: Json, path: Path) -> list[Field]:
        """Pydantic writes the fields of the class that the model declares, also for an instance of a subclass."""
        written = [field for field in shape.fields if not field.excluded and not field.optional]
        if len({field.written for field in written}) < len(written):
            self._refuse(path, f"two fields of {type(value).__name__} are written under one name")
        if all(field.written in dumped for field in written):
            return shape.fields
        for parent in type(value).__mro__[1:]:
            base = self._schema.declared.get(parent)
            if base and all(field.excluded or field.optional or field.written in dumped for field in base.fields):
                names = {field.name for field in base.fields}
                for field in written:
                    if field.name not in names and field.written not in dumped and hasattr(value, field.name):
                        reason = f"{type(value).__name__} would be written as {parent.__name__}, without this field"
                        self._refuse((*path, field.written), reason)
                return base.fields
        return shape.fields

    def _mapping(self, value: Mapping[Any, Any], dumped: Json, path: Path, place: Place) -> Object:
        result = _object(dumped, value, [])
        result.data_keys = frozenset(dumped).difference(field.written for field in self._schema.dict_fields)
        if not place.custom and any(key is None or isinstance(key, _SECRETS) for key in value):
            self._refuse(path, "None or a secret cannot be the key of a dictionary")
        if place.custom and value.keys() == dumped.keys():
            keys = {key: key for key in value}
        elif len(value) == len(dumped):
            keys = dict(zip(dumped, value, strict=True))
        else:
            keys = {name: key for key in value if (name := self._name(key, dumped, path)) in dumped}
            if len(keys) < sum(self._name(key, dumped, path) in dumped for key in value):
                self._refuse(path, _COLLISION)
        for name, key in keys.items():
            result[name] = self.repaired(value[key], dumped[name], (*path, name), place)
            if type(key) is not str and not (place.custom and self._schema.has_custom_keys(place.node)):
                self.converted_keys.append((*path, name))
            is_compound = type(key) is not str and (isinstance(key, ARRAYS) or self._schema.shape(type(key)))
            if is_compound and place.custom is not Custom.PLAIN:
                self.doubts[(*path, name)] = "use strings as keys, or give the key's type a validator that parses one"
        return result

    def _name(self, key: Any, dumped: Json, path: Path) -> Any:
        """The name of a key in a mapping that has lost some. Only a `TypedDict` may do so, by excluding them."""
        fields = [field for field in self._schema.dict_fields if field.name == key]
        if not isinstance(key, str):
            self._refuse(path, _COLLISION)
        elif key not in dumped and not fields:
            self._refuse((*path, key), "the TypedDict has no such field")
        return key if key in dumped else next((field.written for field in fields if field.written in dumped), None)

    def _secret(self, value: Any, mask: Any, path: Path, place: Place) -> Any:
        secret, options = value.get_secret_value(), dict[str, Any](by_alias=True, round_trip=True)
        try:
            if isinstance(value, Secret) and (serializer := self._schema.secret_serializer(place.node)):
                dumped = serializer.to_python(secret, mode="json", warnings=False, **options)
                self.doubts[path] = "give each type of secret a field of its own"
            else:
                dumped = to_jsonable_python(secret, bytes_mode=place.config.get("val_json_bytes", "utf8"), **options)
        except ValueError:
            if not self._strict:
                return mask
            # The cause may quote the secret.
            raise refusal(path, "the secret is neither UTF-8 text nor another JSON value") from None
        return self.repaired(secret, dumped, path, place)

    def _scalar(self, value: Any, dumped: Any, path: Path) -> Any:
        if isinstance(value, float) and not math.isfinite(value) and dumped is None:
            self._refuse(path, f"{value} is not a JSON number")
        elif isinstance(value, Decimal) and isinstance(dumped, str):
            if value.is_finite():
                return DecimalText(dumped)
            self.doubts[path] = f"the field does not allow {value}"
        elif isinstance(value, bytes):
            self.doubts[path] = "set `ser_json_bytes` and `val_json_bytes` alike, or use Base64Bytes"
        elif isinstance(value, (datetime, time)) and isinstance(dumped, str):
            if (value.utcoffset() or timedelta()) % timedelta(minutes=1):
                self._refuse(path, "the seconds of the UTC offset would be lost; convert the time to UTC")
        elif isinstance(value, re.Pattern) and re.compile(value.pattern).flags != value.flags:
            self._refuse(path, "the flags would be lost; put them into the pattern, as in (?i)")
        return dumped

    def _refuse_hidden_losses(self, value: Any, dumped: Any, path: Path, place: Place) -> None:
        """For a value whose parts may be anywhere in its JSON."""
        for inner, part in self._within(value, path, set()):
            if isinstance(part, _SECRETS):
                secret = part.get_secret_value()
                if secret not in ("", b"", _MASK) and _contains(dumped, {_MASK, str(part)} - {""}):
                    reason = "a secret would be stored as its mask; have the serializer call get_secret_value"
                    self._refuse(path, reason)
            elif isinstance(part, Recorded) and (part.was_used or part.is_incomplete):
                self._refuse(inner, _USED_UP)
            elif place.custom is Custom.WRAP and isinstance(part, Mapping) and _keys_collide(part):
                self._refuse(inner, _COLLISION)

    def _within(self, value: Any, path: Path, seen: set[int]) -> Iterator[tuple[Path, Any]]:
        if type(value) not in SIMPLE and id(value) not in seen:
            seen.add(id(value))
            yield path, value
            for step, part in parts(self._schema, value):
                yield from self._within(part, (*path, step), seen)


def parts(schema: Schema, value: Any) -> list[tuple[Any, Any]]:
    """The fields, members or elements of a value, each with its name or position."""
    if shape := schema.shape(type(value)):
        if shape.is_root:
            return parts(schema, value.root) or [("root", value.root)]
        fields = [(field.name, getattr(value, field.name, None)) for field in shape.fields if not field.excluded]
        return [*fields, *(getattr(value, "__pydantic_extra__", None) or {}).items()]
    if isinstance(value, Mapping):
        return list(value.items())
    if isinstance(value, Recorded):
        value = value.elements
    return list(enumerate(value)) if isinstance(value, ARRAYS) else []


def objects(value: Any) -> Iterator[Object]:
    if isinstance(value, Object):
        yield value
    if isinstance(value, (dict, list)):
        for part in value.values() if isinstance(value, dict) else value:
            yield from objects(part)


def differences(one: Any, other: Any, path: Path = ()) -> Iterator[Path]:
    """The places where two JSON values differ. Unlike in Python, 1 is neither `True` nor 1.0."""
    if isinstance(one, dict) and isinstance(other, dict):
        for name in one | other:
            yield from differences(one.get(name, MISSING), other.get(name, MISSING), (*path, name))
    elif isinstance(one, Unordered) and isinstance(other, list):
        if sorted(map(dumps, one)) != sorted(map(dumps, other)):
            yield path
    elif isinstance(one, list) and isinstance(other, list) and len(one) == len(other):
        for position, pair in enumerate(zip(one, other, strict=True)):
            yield from differences(*pair, (*path, position))
    elif one != other or (type(one) is not type(other) and not isinstance(one, str)):
        yield path


def _object(dumped: Json, value: Any, fields: list[Field]) -> Object:
    result = Object(dumped)
    result.value, result.fields = value, fields
    return result


def _keys_collide(mapping: Mapping[Any, Any]) -> bool:
    """Whether pydantic's own spelling would make one key of two."""
    if all(type(key) is str for key in mapping):
        return False
    try:
        return len(to_jsonable_python(dict.fromkeys(mapping))) < len(mapping)
    except (TypeError, ValueError):
        # Only the program's serializer can write these keys.
        return False


def _contains(dumped: Any, texts: set[str]) -> bool:
    if isinstance(dumped, (dict, list)):
        return any(_contains(part, texts) for part in (dumped.values() if isinstance(dumped, dict) else dumped))
    return isinstance(dumped, str) and any(text in dumped for text in texts)
