"""What pydantic's core schema says about the fields of a model: their names in a document, and who writes them."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

from pydantic_core import SchemaSerializer

from .._json import Json
from .._paths import MISSING, Path, value_at

Node = dict[str, Any]
"""A part of a core schema."""

FIELD_LISTS = ("model-fields", "dataclass-args", "typed-dict")
_CHILDREN = (
    *("schema", "json_schema", "lax_schema", "steps", "choices", "fields"),
    *("items_schema", "keys_schema", "values_schema", "arguments_schema"),
)
_SECRET_SERIALIZER = "_serialize_secret"
"""Pydantic's, for `Secret`."""
_SCALARS = {
    *("none", "bool", "int", "float", "decimal", "str", "bytes", "literal", "enum"),
    *("date", "time", "datetime", "timedelta", "uuid"),
}


class Custom(IntEnum):
    """How far the program's own serializers decide a stored form."""

    NO = 0
    WRAP = 1
    """They can pass on what pydantic makes, with its losses."""
    PLAIN = 2


@dataclass
class Field:
    name: str
    written: str
    """The name that pydantic writes."""
    read: list[Path]
    """Where pydantic looks for it, in order."""
    node: Node
    excluded: bool
    optional: bool
    """`exclude_if` can leave it out."""
    custom: Custom
    restorable: bool = False
    """Pydantic does not read the name that it writes, but the value can be moved to one that it reads."""
    shadowed: bool = False
    """It is restorable, but responses put the key under the name that pydantic reads."""

    @property
    def misnamed(self) -> bool:
        return not self.excluded and (self.written,) not in self.read

    def source(self, document: Json) -> Path | None:
        """Where this document has the field."""
        if self.shadowed and document.get(self.written) not in (None, "", self.node.get("default")):
            return (self.written,)
        for path in self.read:
            if path[0] in document and (len(path) == 1 or value_at(document, path) is not MISSING):
                return path
        return (self.written,) if self.restorable and self.written in document else None


@dataclass
class Shape:
    """The fields of a model or a dataclass."""

    fields: list[Field]
    node: Node
    config: Json
    custom: Custom
    is_root: bool
    """A `RootModel`, which is written as its one value."""


class Schema:
    def __init__(self, root: Any) -> None:
        self.root: Node = root
        self._definitions: dict[str, Node] = {node["ref"]: node for node in root.get("definitions", ())}
        self._fields: dict[int, list[Field]] = {}
        self.declared: dict[type, Shape] = {}
        self._others: dict[type, Shape | None] = {}
        nodes = list(self._walk(root))
        self._definitions |= {node["ref"]: node for node in nodes if "ref" in node}
        for node in nodes:
            if node["type"] in ("model", "dataclass"):
                self.declared.setdefault(node["cls"], self._shape(node))
        for node in self._walk(root, FIELD_LISTS):
            for field in self.fields(node) if node["type"] in FIELD_LISTS else ():
                field.shadowed = field.restorable and field.read[0] in (("id",), ("sort",))
        self._serializers: dict[int, SchemaSerializer | None] = {}
        self.custom = self._custom(root)
        self.dict_fields = [field for node in nodes if node["type"] == "typed-dict" for field in self.fields(node)]
        misnamed = any(field.restorable for fields in self._fields.values() for field in fields)
        self.has_decimals = any(node["type"] == "decimal" for node in nodes)
        self.needs_preparing = misnamed or self.has_decimals
        self._unions = [{part.get("cls") for part in self._walk(node)} for node in nodes if self._is_ambiguous(node)]
        self.is_ambiguous = bool(self._unions)
        """Somewhere, only pydantic can tell which class an object is read as."""

    def shape(self, kind: type) -> Shape | None:
        """Also for a class that the schema does not name: a subclass, or one in an `Any` field."""
        if kind in self.declared:
            return self.declared[kind]
        if kind not in self._others:
            shape = None
            if getattr(kind, "__pydantic_complete__", False):
                shape = Schema(vars(kind).get("__pydantic_core_schema__", {"type": "any"})).declared.get(kind)
            if shape is None and dataclasses.is_dataclass(kind):
                fields = [
                    self._field(field.name, {"schema": {"type": "any"}}, {}) for field in dataclasses.fields(kind)
                ]
                shape = Shape(fields, {"type": "any"}, {}, Custom.NO, False)
            self._others[kind] = shape
        return self._others[kind]

    def fields(self, node: Node, config: Json | None = None) -> list[Field]:
        """The fields of one of `FIELD_LISTS`."""
        if id(node) not in self._fields:
            listed, config = node["fields"], config or node.get("config") or {}
            named = listed.items() if isinstance(listed, dict) else ((field["name"], field) for field in listed)
            fields = [self._field(name, field, config) for name, field in named]
            for field in fields:
                is_taken = any(
                    path[0] == field.written for other in fields if other is not field for path in other.read
                )
                field.restorable = field.misnamed and not is_taken and all(type(step) is str for step in field.read[0])
            self._fields[id(node)] = fields
        return self._fields[id(node)]

    def inner(self, node: Node) -> Node | None:
        """The node that reads the same JSON value, if `node` only wraps it."""
        if node["type"] == "definition-ref":
            return self._definitions.get(node["schema_ref"])
        steps: list[Node | None] = node.get("steps", [None])
        return node.get("schema") or node.get("json_schema") or node.get("lax_schema") or steps[0]

    def choice(self, union: Node, value: Any) -> Node | None:
        """The member of a union that reads this object or array, if that is certain."""
        if union["type"] == "union":
            choices = [choice for choice in _children(union) if choice["type"] not in _SCALARS]
            return choices[0] if len(choices) == 1 else None
        if callable(union["discriminator"]):
            return None
        tags = [value_at(value, path) for path in _paths(union["discriminator"])]
        return next((node for tag, node in union["choices"].items() if getattr(tag, "value", tag) in tags), None)

    def is_decimal(self, path: Path, node: Node | None = None) -> bool:
        """Whether the document can have a `Decimal` at this path, in the form that pydantic gives it."""
        node = node or self.root
        if node["type"] in ("union", "tagged-union"):
            return any(self.is_decimal(path, choice) for choice in _children(node))
        if node["type"] in FIELD_LISTS:
            fields = (field for field in self.fields(node) if field.custom is not Custom.PLAIN)
            return any((field.written,) == path[:1] and self.is_decimal(path[1:], field.node) for field in fields)
        if "items_schema" in node or "values_schema" in node:
            parts = [node["values_schema"]] if "values_schema" in node else _children(node)
            return bool(path) and any(self.is_decimal(path[1:], part) for part in parts)
        if inner := self.inner(node):
            return self.is_decimal(path, inner)
        return node["type"] == "decimal" and not path

    def are_rivals(self, one: Any, other: Any) -> bool:
        """Whether two classes are in one union that has no discriminator."""
        return any({one, other} <= classes for classes in self._unions)

    def has_custom_keys(self, node: Node) -> bool:
        """Whether a serializer of the program's own spells the keys of a dictionary in this field."""
        nodes = self._walk(node, FIELD_LISTS[:2])
        return any(self._custom(part["keys_schema"]) for part in nodes if "keys_schema" in part)

    def secret_serializer(self, node: Node) -> SchemaSerializer | None:
        """Writes the `T` of a `Secret[T]` in `node`, if that has a stored form of its own, as `Base64Bytes` does."""
        if id(node) not in self._serializers:
            self._serializers[id(node)] = None
            for part in self._walk(node, FIELD_LISTS[:2]):
                if _serializer_name(part) == _SECRET_SERIALIZER and (inner := self.inner(part)):
                    inside = self._walk(inner, FIELD_LISTS[:2])
                    if any("serialization" in one or one["type"] == "json" for one in inside):
                        whole = {
                            "type": "definitions",
                            "schema": inner,
                            "definitions": self.root.get("definitions", []),
                        }
                        self._serializers[id(node)] = SchemaSerializer(whole)
        return self._serializers[id(node)]

    def _is_ambiguous(self, node: Node) -> bool:
        is_open = node["type"] == "union" and self.choice(node, {}) is None
        # A call is a named tuple.
        is_opaque = is_open or callable(node.get("discriminator")) or node["type"] == "call"
        return is_opaque and any(part["type"] in FIELD_LISTS for part in self._walk(node))

    def _shape(self, node: Node) -> Shape:
        config, is_root = node.get("config") or {}, bool(node.get("root_model"))
        lists = (part for part in self._walk(node, FIELD_LISTS) if part["type"] in FIELD_LISTS)
        listed = None if is_root else next(lists, None)
        return Shape(self.fields(listed, config) if listed else [], node, config, self._custom(node), is_root)

    def _field(self, name: str, node: Node, config: Json) -> Field:
        alias = node.get("validation_alias") if config.get("validate_by_alias", True) else None
        read = _paths(alias) if alias else []
        if not read or config.get("validate_by_name") or config.get("populate_by_name"):
            read.append((name,))
        excluded = bool(node.get("serialization_exclude") or node.get("init_only"))
        optional = node.get("serialization_exclude_if") is not None
        written = node.get("serialization_alias") or name
        return Field(name, written, read, node["schema"], excluded, optional, self._custom(node["schema"]))

    def _custom(self, node: Node) -> Custom:
        return max(map(own_custom, self._walk(node, FIELD_LISTS[:2])))

    def _walk(self, start: Node, stops: Collection[str] = ()) -> Iterator[Node]:
        """Each node from `start` on, but none below those of the types `stops`."""
        waiting, seen = [start], set()
        while waiting:
            if id(node := waiting.pop()) not in seen:
                seen.add(id(node))
                yield node
                if node["type"] == "definition-ref" and (target := self.inner(node)):
                    waiting.append(target)
                elif node["type"] not in stops:
                    waiting += _children(node)


def own_custom(node: Node) -> Custom:
    """Without the serializers of the node's parts."""
    if function := node.get("serialization", {}).get("function"):
        module = getattr(getattr(function, "func", function), "__module__", "")
        # Pydantic writes a pattern with `operator.attrgetter`.
        if str(module).partition(".")[0] not in ("pydantic", "operator"):
            return Custom.WRAP if node["serialization"]["type"] == "function-wrap" else Custom.PLAIN
    return Custom.NO


def _serializer_name(node: Node) -> str:
    return str(getattr(node.get("serialization", {}).get("function"), "__name__", ""))


def _children(node: Node) -> Iterator[Node]:
    for part in (node[name] for name in _CHILDREN if name in node):
        if isinstance(part, dict):
            part = [part] if isinstance(part.get("type"), str) else part.values()
        for child in part:
            # A union's member can have a label, and a dataclass also lists the names of its fields.
            child = child[0] if isinstance(child, tuple) else child
            if isinstance(child, dict):
                # An argument of a call has no type.
                yield child if "type" in child else child["schema"]


def _paths(alias: Any) -> list[Path]:
    """An alias is a name, a path, or a list of paths."""
    if isinstance(alias, str):
        return [(alias,)]
    return [tuple(path) for path in alias] if isinstance(alias[0], list) else [tuple(alias)]
