"""Which fields of a query compare as times, according to the manual."""

from dataclasses import replace

from data import TIMES
from model import Collection, Comparison, Field, Filter, Junction, Not, Query, Time, comparisons, path_text, steps

SPELLINGS = {spelling.upper() for spelling in TIMES}


def canonical(path: str) -> str:
    return path_text(steps(path))


def required(term: Filter | None) -> list[Comparison]:
    """What `AND` joins."""
    if isinstance(term, Junction) and (term.operator == "AND" or len(term.operands) == 1):
        return [found for operand in term.operands for found in required(operand)]
    return [term] if isinstance(term, Comparison) else []


def with_times(query: Query, collection: Collection) -> Query:
    """Marks the strings and fields that are times because the filter or an index says so. The request stays the same."""
    said = [t for t in comparisons(query.filter) if any(isinstance(v, Time) and not v.is_implied for v in t.values)]
    said += [term for term in required(query.filter) if (term.operator, term.values) == ("IS", ("TIMESTAMP",))]
    times = {canonical(term.path) for term in said}
    times |= {field.path for index in collection.indexes for field in index.fields if field.type == "timestamp"}
    texts = {field.path for index in collection.indexes for field in index.fields if field.type == "string"}

    def marked(term: Filter) -> Filter:
        match term:
            case Not(operand):
                return Not(marked(operand))
            case Junction(operator, operands):
                return Junction(operator, tuple(map(marked, operands)))
            case Comparison(path, operator, values):
                if canonical(path) not in times or operator.endswith("LIKE"):
                    return term
                read = [Time(v, True) if isinstance(v, str) and v.upper() in SPELLINGS else v for v in values]
                return replace(term, values=tuple(read))

    def typed(field: Field) -> Field:
        return replace(field, type="timestamp") if canonical(field.path) in times else field

    return replace(
        query,
        # An index of strings serves no comparison of times.
        refusable=query.refusable or (bool(times & texts) and not query.scan and query.partition is None),
        filter=query.filter and marked(query.filter),
        order=tuple(map(typed, query.order)),
        group=tuple(map(typed, query.group)),
        select=tuple(replace(measure, field=measure.field and typed(measure.field)) for measure in query.select),
    )
