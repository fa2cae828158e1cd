"""Which queries order and bound ids of digits as numbers, according to the manual."""

from dataclasses import replace

from model import Collection, Comparison, Field, Filter, Junction, Not, Query, steps


def lower_bounds(term: Filter, negated: bool = False) -> list[bool]:
    """For each bound on `id` that is a string, but not the empty one: whether it is a lower bound."""
    match term:
        case Not(operand):
            return lower_bounds(operand, not negated)
        case Junction(_, operands):
            return [found for operand in operands for found in lower_bounds(operand, negated)]
        case Comparison(path, operator, values):
            if steps(path) != ["id"] or operator[0] not in "<>" or type(values[0]) is not str or not values[0]:
                return []
            return [(operator[0] == ">") != negated]


def with_ids(query: Query, collection: Collection) -> Query:
    """Marks the fields and bounds that follow the order of ids. The request stays the same."""
    key = next((field for field in query.order if steps(field.path) == ["id"]), None)
    has_far_bound = key is not None and query.filter is not None and key.descending in lower_bounds(query.filter)
    if collection.sorted:
        return query

    def typed(field: Field) -> Field:
        if steps(field.path) != ["id"] or field.type == "timestamp":
            return field
        return replace(field, type="id as text" if has_far_bound else "id")

    pages = key is not None and key.type != "timestamp" and not has_far_bound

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
