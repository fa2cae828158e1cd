"""Which queries order and bound ids of digits as numbers, according to the manual."""

from dataclasses import replace

from model import Collection, Comparison, Field, Filter, Junction, Not, Query, steps


def with_ids(query: Query, collection: Collection) -> Query:
    """Marks the fields and bounds that follow the order of ids. The request stays the same."""
    if collection.sorted:
        return query

    def typed(field: Field) -> Field:
        return replace(field, type="id") if steps(field.path) == ["id"] and field.type != "timestamp" else field

    paging = next(("<" if f.descending else ">" for f in query.order[:1] if steps(f.path) == ["id"]), None)

    def marked(term: Filter) -> Filter:
        match term:
            case Not(operand):
                return Not(marked(operand))
            case Junction(operator, operands):
                return Junction(operator, tuple(map(marked, operands)))
            case Comparison(path, operator, values):
                if steps(path) != ["id"] or operator[0] not in "<>" or not isinstance(values[0], str):
                    return term
                return replace(term, id_bound="paging" if operator == paging and values[0] else "numeric")

    return replace(
        query,
        filter=query.filter and marked(query.filter),
        order=tuple(map(typed, query.order)),
        group=tuple(map(typed, query.group)),
        select=tuple(replace(measure, field=measure.field and typed(measure.field)) for measure in query.select),
    )
