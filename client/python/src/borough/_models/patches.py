"""Writes the values in a patch or an edit that are not plain JSON, each as the model's field at its path would."""

from __future__ import annotations

from collections.abc import Mapping
from decimal import Decimal
from functools import cached_property
from typing import Any, NamedTuple, cast

from pydantic_core import SchemaSerializer, SchemaValidator, to_jsonable_python

from .._errors import InvalidRequest
from .._json import TWO_FORMS, Form, Json, dumps, is_json, is_plain
from .._paths import MISSING, Path, refusal, steps, value_at
from .decimals import leaves
from .model import Model
from .reading import prepared
from .schema import FIELD_LISTS, Node, Schema, own_custom

_ALIAS = "value"


class Slot(NamedTuple):
    """What the model declares for one place in a document."""

    node: Node
    name: str
    """That of the field which it is in."""
    config: Json


class Patcher:
    def __init__(self, model: Model) -> None:
        self._schema, self._as_numbers = model._schema, model._as_numbers
        self._parts: dict[tuple[int, str], Part] = {}

    def write(self, path: Path, value: Any, *, merges: bool, form: Form) -> Any:
        """Leaves a value that the model has no place for as it is, for the encoder to refuse."""
        slot: Slot | None = Slot(self._schema.root, "root", {})
        for step in path:
            slot = slot and self._member(self._container(slot, {}), step)
        try:
            return self._write(slot, path, value, merges, form)
        except RecursionError as error:
            raise InvalidRequest("the value contains itself, or is nested too deeply") from error

    def _write(self, slot: Slot | None, path: Path, value: Any, merges: bool, form: Form) -> Any:
        if slot is None or is_plain(value):
            return value
        inside = self._container(slot, value)
        node = inside.node if inside else {"type": None}
        is_any = node["type"] == "any"
        if isinstance(value, Mapping) and (is_any or node["type"] in FIELD_LISTS or "values_schema" in node):
            if all(type(name) is str for name in value):
                return {k: self._write(self._member(inside, k), (*path, k), v, merges, form) for k, v in value.items()}
        elif type(value) in (list, tuple) and (is_any or "items_schema" in node):
            # A merge replaces an array whole.
            return [self._write(self._member(inside, n), (*path, n), item, False, form) for n, item in enumerate(value)]
        if not path:
            # The model's own serializer, or a union of models, needs a whole document.
            return value
        if (key := (id(slot.node), slot.name)) not in self._parts:
            self._parts[key] = Part(self._schema, slot, self._as_numbers)
        part = self._parts[key]
        return part.choose_form(value, form) if is_json(value) else part.write_at(path, value, merges=merges)

    def _container(self, slot: Slot, value: Any) -> Slot | None:
        """Looks through what only wraps the slot's type. Returns `None` if its members have no places of their own."""
        node: Node | None = slot.node
        config = slot.config
        while node and not own_custom(node) and node["type"] != "json":
            config = node.get("config", config)
            is_union = node["type"] in ("union", "tagged-union")
            if not is_union and not self._schema.inner(node):
                return Slot(node, slot.name, config)
            node = self._schema.choice(node, value) if is_union else self._schema.inner(node)
        return None

    def _member(self, container: Slot | None, step: str | int) -> Slot | None:
        if container is None:
            return None
        node = container.node
        if node["type"] in FIELD_LISTS:
            fields = (field for field in self._schema.fields(node) if field.written == step and not field.excluded)
            return next((Slot(field.node, field.name, container.config) for field in fields), None)
        member = node if node["type"] == "any" else node.get("values_schema") or node.get("items_schema")
        if isinstance(member, list):
            # A tuple has one for each position, and its last one can repeat.
            member = (member[step : step + 1] or member)[-1] if member and isinstance(step, int) else None
        return container._replace(node=member) if member else None


class Part(Model):
    """A model whose only field is a slot of another, so that its value gets the checks of a whole document."""

    def __init__(self, whole: Schema, slot: Slot, as_numbers: bool) -> None:
        # The alias keeps a field named `id` or `sort` from passing for the key.
        field = {"schema": slot.node, "serialization_alias": _ALIAS, "validation_alias": _ALIAS}
        fields = {slot.name: {"type": "typed-dict-field", **field}}
        holder = {"type": "typed-dict", "fields": fields, "config": slot.config}
        self._root: Any = {"type": "definitions", "schema": holder, "definitions": whole.root.get("definitions", [])}
        self._name, self._config, self._as_numbers, self._class = slot.name, slot.config, as_numbers, dict
        self._serializer = SchemaSerializer(self._root, cast(Any, slot.config))
        self._validator = SchemaValidator(self._root, cast(Any, slot.config))

    @cached_property
    def _schema(self) -> Schema:
        return Schema(self._root)

    def write_at(self, path: Path, value: Any, *, merges: bool) -> Any:
        try:
            document = self.write({self._name: value})
            dumps(document)
            if merges:
                # In the caller's own mapping, `None` asks for the removal.
                self._refuse_lost_nulls(document, depth=2 if isinstance(value, Mapping) else 1)
        except InvalidRequest as error:
            reason = str(error).removeprefix(f"{error.field}: ")
            raise refusal((*path, *steps(error.field or "")[1:]), reason) from error.__cause__
        return document[_ALIAS]

    def choose_form(self, value: Any, form: Form) -> Any:
        """For a value that JSON can hold. It is never refused, because release 0.5 sent it as it is."""
        items = value if isinstance(value, (list, tuple)) else [value]
        if not all(isinstance(item, TWO_FORMS) for item in items):
            # Its other parts are in their stored form already.
            return value
        try:
            written = self.write_at((), value, merges=False)
        except InvalidRequest:
            return value
        if form == "put" or (form == "number" and not all(isinstance(item, Decimal) for item in items)):
            return written
        if form == "number" and type(written) in (int, float) and isinstance(value, Decimal):
            # The serializer may have a unit of its own, such as cents.
            return value if written == float(value) else written
        is_same = written == to_jsonable_python(value) or (
            self._try_reread({_ALIAS: value}) == self._try_reread({_ALIAS: written})
        )
        return value if is_same else written

    def _refuse_lost_nulls(self, document: Json, depth: int) -> None:
        """A merge removes a field that is null, which then reads as its default or not at all."""
        nulls = [path for path, leaf in leaves(document) if leaf is None and len(path) > depth]
        if nulls and (whole := self._try_reread(document)) is not MISSING:
            merged = self._try_reread(_without_nulls(document))
            for path in nulls:
                if value_at(merged, path) != value_at(whole, path):
                    raise refusal(path, "a merge removes None, and it would not read back; use `edit` with `set`")

    def _validate(self, document: Json) -> Any:
        return self._validator.validate_json(dumps(prepared(self._schema, self._root, document)))

    def _json(self, value: Any, include: Any, strict: bool) -> Any:
        options: dict[str, Any] = {"include": include, "warnings": "error" if strict else "none"}
        return self._serializer.to_python(value, mode="json", by_alias=True, round_trip=True, **options)


def _without_nulls(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {name: _without_nulls(member) for name, member in value.items() if member is not None}
