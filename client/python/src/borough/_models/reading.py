"""Prepares a document for pydantic, so that it finds every field that it wrote and keeps a decimal's digits."""

from __future__ import annotations

from decimal import Decimal
from typing import Any

from .._json import Json, digits
from .._paths import value_at, with_value
from .schema import FIELD_LISTS, Node, Schema


def prepared(schema: Schema, node: Node | None, value: Any) -> Any:
    """Returns a copy of a JSON value as `node` should read it."""
    is_container = isinstance(value, (dict, list))
    if node is None or not (is_container or isinstance(value, (Decimal, float))):
        return value
    kind = node["type"]
    if not is_container:
        if kind == "decimal":
            # Pydantic reads a number with a fraction as a float first.
            return digits(value)
        if kind in ("function-before", "function-wrap"):
            # The program's validator expects the number.
            return value
    elif kind in ("union", "tagged-union"):
        return prepared(schema, schema.choice(node, value), value)
    elif kind in FIELD_LISTS and isinstance(value, dict):
        return _object(schema, node, value)
    elif "values_schema" in node and isinstance(value, dict):
        return {name: prepared(schema, node["values_schema"], member) for name, member in value.items()}
    elif "items_schema" in node and isinstance(value, list):
        # A tuple has one for each position, and its last one can repeat.
        nodes = node["items_schema"] if isinstance(node["items_schema"], list) else [node["items_schema"]]
        return [prepared(schema, (nodes[n : n + 1] or nodes or [None])[-1], item) for n, item in enumerate(value)]
    return prepared(schema, schema.inner(node), value)


def _object(schema: Schema, node: Node, document: Json) -> Json:
    result = dict(document)
    for field in schema.fields(node):
        if (source := field.source(document)) is not None:
            stored = value_at(document, source)
            value = prepared(schema, field.node, stored)
            if source not in field.read:
                del result[field.written]
                result = with_value(result, field.read[0], value)
            elif value is not stored:
                result = with_value(result, source, value)
    return result
