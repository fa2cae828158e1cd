"""Collections and queries as plain data, and a query's spelling for Borough."""

import re
from dataclasses import dataclass
from typing import Literal, TypeAlias

from exact import Json, Scalar, dumps

Document: TypeAlias = dict[str, Json]
# An id and a sort key, which is empty in an unsorted collection.
Key: TypeAlias = tuple[str, str]


@dataclass(frozen=True)
class Field:
    path: str
    type: Literal["string", "number", "boolean"] = "string"
    array: bool = False
    descending: bool = False
    ignore_case: bool = False


@dataclass(frozen=True)
class Index:
    fields: tuple[Field, ...]
    partition: bool = False
    unique: bool = False
    is_global: bool = False


@dataclass
class Collection:
    name: str
    sorted: bool
    indexes: list[Index]
    documents: dict[Key, Document]

    def shown(self, key: Key) -> Document:
        """Reads and filters see the key as `id` and `sort`, unless the document has such members."""
        added: Document = {"id": key[0], "sort": key[1]} if self.sorted else {"id": key[0]}
        return added | self.documents[key]


@dataclass(frozen=True)
class Comparison:
    """`operator` is one of `=`, `!=`, `<`, `<=`, `>`, `>=`, `:` and `IN`. Only `IN` has several values."""

    path: str
    operator: str
    values: tuple[Scalar, ...]
    ignore_case: bool = False


@dataclass(frozen=True)
class Not:
    operand: "Filter"


@dataclass(frozen=True)
class Junction:
    operator: Literal["AND", "OR"]
    operands: tuple["Filter", ...]


Filter: TypeAlias = Comparison | Not | Junction


@dataclass(frozen=True)
class Query:
    collection: str
    route: Literal["query", "get", "count"]
    filter: Filter | None
    order: tuple[Field, ...] = ()
    partition: str | None = None
    fields: tuple[str, ...] = ()
    skip: int = 0
    total: bool = False
    scan: bool = False
    # No index is known to serve it, so Borough may refuse it. Any result must still be right.
    refusable: bool = False


def field_name(path: str) -> str:
    return path if re.fullmatch(r"[\w.]+", path) else dumps(path)


def filter_text(term: Filter, parent: str = "OR") -> str:
    """Has only the parentheses that precedence requires, so that the parser's precedence is tested."""
    match term:
        case Comparison(path, "IN", values):
            return f"{field_name(path)} IN ({', '.join(map(dumps, values))})"
        case Comparison(path, ":", values):
            return f"{field_name(path)}:{dumps(values[0])}"
        case Comparison(path, operator, values):
            return f"{field_name(path)} {operator} {dumps(values[0])}"
        case Not(Comparison(path, "IN", values)) if len(values) % 2:
            return f"{field_name(path)} NOT IN ({', '.join(map(dumps, values))})"
        case Not(operand):
            return f"NOT {filter_text(operand, 'NOT')}"
        case Junction(operator, operands):
            text = f" {operator} ".join(filter_text(operand, operator) for operand in operands)
            return text if parent in ("OR", operator) else f"({text})"


def order_text(order: tuple[Field, ...]) -> str:
    return ", ".join(field_name(field.path) + " desc" * field.descending for field in order)
