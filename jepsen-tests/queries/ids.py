"""Which queries order and bound ids of digits as numbers, according to the manual."""

from dataclasses import replace

from model import Collection, Comparison, Field, Filter, Junction, Not, Query, steps


def comparisons(term: Filter) -> list[Comparison]:
    match term:
        case Not(operand):
            return comparisons(operand)
        case Junction(_, operands):
            return [found for operand in operands for found in comparisons(operand)]
        case Comparison():
            return [term]


def paging_operators(query: Query) -> set[str]:
    """Those whose bounds on `id` continue the query's order."""
    tests, paths = comparisons(query.filter) if query.filter else [], [steps(field.path) for field in query.order]
    if ["id"] not in paths:
        return set()
    place, tested = paths.index(["id"]), [steps(test.path) for test in tests]
    if any(path not in tested for path in paths[:place]):
        return set()
    used = {test.operator for test in tests if steps(test.path) == ["id"] and all(type(v) is str for v in test.values)}
    is_range = ">=" in used and bool(used & {"<", "<="})
    if query.order[place].descending:
        return set() if is_range else {"<", "<="}
    return {">"} if is_range else {">", ">="}


def with_ids(query: Query, collection: Collection) -> Query:
    """Marks the fields and bounds that follow the order of ids. The request stays the same."""
    if collection.sorted:
        return query

    def typed(field: Field) -> Field:
        return replace(field, type="id") if steps(field.path) == ["id"] and field.type != "timestamp" else field

    paging = paging_operators(query)

    def marked(term: Filter) -> Filter:
        match term:
            case Not(operand):
                return Not(marked(operand))
            case Junction(operator, operands):
                return Junction(operator, tuple(map(marked, operands)))
            case Comparison(path, operator, values):
                if steps(path) != ["id"] or operator[0] not in "<>" or not isinstance(values[0], str):
                    return term
                return replace(term, pages_by_id=operator in paging and bool(values[0]))

    return replace(
        query,
        filter=query.filter and marked(query.filter),
        order=tuple(map(typed, query.order)),
        group=tuple(map(typed, query.group)),
        select=tuple(replace(measure, field=measure.field and typed(measure.field)) for measure in query.select),
    )
