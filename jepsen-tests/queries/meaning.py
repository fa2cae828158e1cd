"""What a query means according to the manual, in SQL over `jsonb`. It knows nothing about indexes or plans."""

from exact import Number, Scalar, dumps
from model import Comparison, Field, Filter, Junction, Not, Query

TABLE = "CREATE TABLE documents (collection text, id text, sort text, document jsonb)"


def text(value: str) -> str:
    return "'" + value.replace("'", "''") + "'"


def jsonb(value: object) -> str:
    return f"{text(dumps(value))}::jsonb"


def member(names: list[str]) -> str:
    """SQL's NULL if it is missing. With a text operand, `->` leads only through objects."""
    return "(" + " -> ".join(["document", *map(text, names)]) + ")"


def value_at(path: str) -> str:
    """A missing field counts as null."""
    return f"coalesce({member(path.split('.'))}, 'null')"


def typed(value: str, kind: str, ignore_case: bool) -> str:
    """Converts a `jsonb` value to an SQL value, which is NULL if it has another type."""
    content = f"({value} #>> '{{}}')"
    string = f'lower({content} COLLATE "C")' if ignore_case else f'{content} COLLATE "C"'
    converted = {"string": string, "number": f"{content}::numeric", "boolean": f"{content}::boolean"}[kind]
    return f"CASE WHEN jsonb_typeof({value}) = '{kind}' THEN {converted} END"


def compare(value: str, operator: str, literal: Scalar, ignore_case: bool) -> str:
    """Logic has two values, and a comparison across types is false."""
    if literal is None:
        return f"jsonb_typeof({value}) = 'null'"
    kind = "number" if isinstance(literal, Number) else "boolean" if isinstance(literal, bool) else "string"
    return f"({typed(value, kind, ignore_case)} {operator} {typed(jsonb(literal), kind, ignore_case)}) IS TRUE"


def condition(term: Filter) -> str:
    match term:
        case Comparison(path, "!=", values, ignore_case):
            return condition(Not(Comparison(path, "=", values, ignore_case)))
        case Comparison(path, "IN", values, ignore_case):
            return condition(Junction("OR", tuple(Comparison(path, "=", (value,), ignore_case) for value in values)))
        case Comparison(path, ":", values, ignore_case):
            array = f"CASE WHEN jsonb_typeof({value_at(path)}) = 'array' THEN {value_at(path)} END"
            equal = compare("element", "=", values[0], ignore_case)
            return f"EXISTS (SELECT FROM jsonb_array_elements({array}) element WHERE {equal})"
        case Comparison(path, operator, values, ignore_case):
            return compare(value_at(path), operator, values[0], ignore_case)
        case Not(operand):
            return f"NOT ({condition(operand)})"
        case Junction(operator, operands):
            return f" {operator} ".join(f"({condition(operand)})" for operand in operands) or "false"


def sort_key(field: Field) -> str:
    """Null is the lowest value."""
    direction = "DESC NULLS LAST" if field.descending else "ASC NULLS FIRST"
    return f"{typed(value_at(field.path), field.type, field.ignore_case)} {direction}"


def projection(paths: list[list[str]], parent: list[str]) -> str:
    """The members of `parent` that the paths name. NULL if it has none of them."""
    if [] in paths:
        return member(parent)
    members = ", ".join(
        f"({text(name)}, {projection([path[1:] for path in paths if path[0] == name], [*parent, name])})"
        for name in sorted({path[0] for path in paths})
    )
    return f"(SELECT jsonb_object_agg(name, value) FROM (VALUES {members}) m (name, value) WHERE value IS NOT NULL)"


def select(query: Query) -> str:
    """Selects one JSON object: the number of matches, and those after `skip` in order.

    Ties may come in any order, so each match has its rank, and `ranks` says which rank belongs at each position.
    """
    conditions = [f"collection = {text(query.collection)}"]
    if query.partition is not None:
        conditions.append(f"id = {text(query.partition)}")
    if query.filter is not None:
        conditions.append(f"({condition(query.filter)})")
    elif query.order:
        conditions.append(f"jsonb_typeof({value_at(query.order[0].path)}) <> 'null'")
    order = "ORDER BY " + ", ".join(map(sort_key, query.order)) if query.order else ""
    paths = [path.split(".") for path in query.fields]
    document = f"coalesce({projection(paths, [])}, '{{}}')" if paths else "document"
    return f"""
        WITH matches AS (
            SELECT id, sort, {document} AS document, rank() OVER ({order})
            FROM documents WHERE {" AND ".join(conditions)})
        SELECT jsonb_build_object(
            'matches', ARRAY(SELECT to_jsonb(matches) FROM matches),
            'ranks', ARRAY(SELECT rank FROM matches ORDER BY rank OFFSET {query.skip}))"""
