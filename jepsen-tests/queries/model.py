"""Collections and queries as plain data, and a query's spelling for Borough."""

import json
import re
from dataclasses import dataclass
from types import EllipsisType
from typing import Literal, TypeAlias

from exact import Json, Scalar, dumps

Document: TypeAlias = dict[str, Json]
# An id and a sort key, which is empty in an unsorted collection.
Key: TypeAlias = tuple[str, str]
# A member's name, an element's position, or `...` for every element.
Step: TypeAlias = str | int | EllipsisType
Route: TypeAlias = Literal["query", "get", "count", "aggregate"]

STEP = re.compile(r'\.(\w+)|\.?\[(\d*|"(?:[^"\\]|\\.)*")\]')


@dataclass(frozen=True)
class Field:
    path: str
    type: Literal["string", "number", "boolean", "timestamp", "id", "id as text"] = "string"
    array: bool = False
    descending: bool = False
    ignore_case: bool = False


@dataclass(frozen=True)
class Index:
    fields: tuple[Field, ...]
    partition: bool = False
    unique: bool = False
    is_global: bool = False
    # The terms of a partial index's condition.
    where: tuple["Comparison", ...] = ()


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
class Time:
    text: str
    # It is written without `TIMESTAMP`, because an index or the rest of the filter says that its field is a time.
    is_implied: bool = False


Operand: TypeAlias = Scalar | Time


@dataclass(frozen=True)
class Comparison:
    """`operator` is one of `=`, `!=`, `<`, `<=`, `>`, `>=`, `:`, `IN`, `LIKE`, `ILIKE` and `IS`.

    Only `IN` has several values. That of `IS` is the name of a type.
    """

    path: str
    operator: str
    values: tuple[Operand, ...]
    ignore_case: bool = False
    # It follows the order of ids.
    pages_by_id: bool = False


@dataclass(frozen=True)
class Not:
    operand: "Filter"


@dataclass(frozen=True)
class Junction:
    operator: Literal["AND", "OR"]
    operands: tuple["Filter", ...]


Filter: TypeAlias = Comparison | Not | Junction


@dataclass(frozen=True)
class Measure:
    function: str
    # `count` has none.
    field: Field | None = None


@dataclass(frozen=True)
class Query:
    collection: str
    route: Route
    filter: Filter | None
    order: tuple[Field, ...] = ()
    partition: str | None = None
    # Of the sort keys.
    start: str | None = None
    end: str | None = None
    fields: tuple[str, ...] = ()
    skip: int = 0
    total: bool = False
    scan: bool = False
    # No index is known to serve it, so Borough may refuse it. Any result must still be right.
    refusable: bool = False
    group: tuple[Field, ...] = ()
    select: tuple[Measure, ...] = ()
    # Each path is one of `group`, or the name of a value: `v0` for the first of `select`.
    group_order: tuple[Field, ...] = ()
    limit: int | None = None
    # What the generator aimed at, where the other fields do not show it.
    aims: tuple[str, ...] = ()
    # A path, and the spelling of another database that is sent in its place. Borough may refuse that, showing the path.
    misspelling: tuple[str, str] | None = None


def steps(path: str) -> list[Step]:
    if not path.startswith("."):
        return list(path.split("."))
    return [name or (json.loads(inner) if inner else ...) for name, inner in STEP.findall(path)]


def dotted(path: list[Step], brackets: bool = False) -> str:
    """The spelling that starts with a dot. With `brackets`, all names are quoted."""

    def spell(step: Step) -> str:
        if isinstance(step, str) and not brackets and re.fullmatch(r"\w+", step):
            return f".{step}"
        return "[]" if step is ... else f"[{dumps(step)}]"

    return "." + "".join(map(spell, path)).removeprefix(".")


def path_text(path: list[Step]) -> str:
    """The plain spelling, if there is one."""
    names = [step for step in path if isinstance(step, str) and re.fullmatch(r"[^.\x00-\x1f]+", step)]
    return ".".join(names) if len(names) == len(path) else dotted(path)


def comparisons(term: Filter | None) -> list[Comparison]:
    match term:
        case None:
            return []
        case Comparison():
            return [term]
        case Not(operand):
            return comparisons(operand)
        case Junction(_, operands):
            return [found for operand in operands for found in comparisons(operand)]


def field_name(path: str) -> str:
    return path if path.startswith(".") or re.fullmatch(r"[\w.]+", path) else dumps(path)


def literal(value: Operand) -> str:
    return "TIMESTAMP " * (not value.is_implied) + dumps(value.text) if isinstance(value, Time) else dumps(value)


def filter_text(term: Filter, parent: str = "OR") -> str:
    """Has only the parentheses that precedence requires, so that the parser's precedence is tested."""
    match term:
        case Comparison(path, "IN", values):
            return f"{field_name(path)} IN ({', '.join(map(literal, values))})"
        case Comparison(path, ":", values):
            return f"{field_name(path)}:{literal(values[0])}"
        case Comparison(path, "IS", values):
            return f"{field_name(path)} IS {values[0]}"
        case Comparison(path, operator, values):
            return f"{field_name(path)} {operator} {literal(values[0])}"
        case Not(Comparison(path, "IN", values)) if len(values) % 2:
            return f"{field_name(path)} NOT IN ({', '.join(map(literal, values))})"
        case Not(Comparison(path, "LIKE" | "ILIKE" as operator, values)) if len(path) % 2:
            return f"{field_name(path)} NOT {operator} {literal(values[0])}"
        case Not(Comparison(path, "IS", values)) if len(path) % 2:
            return f"{field_name(path)} IS NOT {values[0]}"
        case Not(operand):
            return f"NOT {filter_text(operand, 'NOT')}"
        case Junction(operator, operands):
            text = f" {operator} ".join(filter_text(operand, operator) for operand in operands)
            return text if parent in ("OR", operator) else f"({text})"


def order_text(order: tuple[Field, ...]) -> str:
    return ", ".join(field_name(field.path) + " desc" * field.descending for field in order)
