"""Which queries order and bound ids of digits as numbers, according to the manual."""

from dataclasses import replace

from model import Collection, Comparison, Field, Filter, Junction, Not, Query, steps

OPPOSITES = {"<": ">=", "<=": ">", ">": "<=", ">=": "<"}


def bounds(term: Filter, negated: bool = False) -> list[str]:
    """The operator of each bound on `id` that is a string, but not the empty one, as it would be without `NOT`."""
    match term:
        case Not(operand):
            return bounds(operand, not negated)
        case Junction(_, operands):
            return [found for operand in operands for found in bounds(operand, negated)]
        case Comparison(path, operator, values):
            if steps(path) != ["id"] or operator[0] not in "<>" or type(values[0]) is not str or not values[0]:
                return []
            return [OPPOSITES[operator] if negated else operator]


def with_ids(query: Query, collection: Collection) -> Query:
    """Marks the fields and bounds that follow the order of ids. The request stays the same."""
    key = next((field for field in query.order if steps(field.path) == ["id"]), None)
    operators = bounds(query.filter) if query.filter is not None else []
    keeps_text = key is not None and any(operator != ("<" if key.descending else ">") for operator in operators)
    if collection.sorted:
        return query

    def typed(field: Field) -> Field:
        if steps(field.path) != ["id"] or field.type == "timestamp":
            return field
        return replace(field, type="id as text" if keeps_text else "id")

    pages = key is not None and key.type != "timestamp" and not keeps_text

    def marked(term: Filter) -> Filter:
        match term:
            case Not(operand):
                return Not(marked(operand))
            case Junction(operator, operands):
                return Junction(operator, tuple(map(marked, operands)))
            case Comparison(path, operator, values):
                if steps(path) != ["id"] or operator[0] not in "<>" or not isinstance(values[0], str):
                    return term
                return replace(term, pages_by_id=pages and bool(values[0]))

    return replace(
        query,
        filter=query.filter and marked(query.filter),
        order=tuple(map(typed, query.order)),
        group=tuple(map(typed, query.group)),
        select=tuple(replace(measure, field=measure.field and typed(measure.field)) for measure in query.select),
    )
