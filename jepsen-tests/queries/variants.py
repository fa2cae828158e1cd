"""A query as it is sent to a collection that has no index to serve it, or only one."""

from dataclasses import replace

from model import Collection, Field, Index, Query, comparisons
from times import canonical

# No query tests it, so an index that starts with it serves none.
UNUSED = Field("unused")


def declarations(collection: Collection) -> list[Index]:
    """Indexes that have only the documented effects of the collection's own: on case and times."""
    fields = dict.fromkeys(replace(field, descending=False) for index in collection.indexes for field in index.fields)
    return [Index((UNUSED, field)) for field in fields if field.ignore_case or field.type == "timestamp"]


def without_index(query: Query) -> Query:
    """A URL always needs an index, so its query goes into a body."""
    return replace(
        query,
        route="aggregate" if query.route == "aggregate" else "query",
        total=query.total or query.route == "count",
        scan=query.partition is None and "one partition" not in query.aims,
        refusable=False,
    )


def with_index(query: Query, index: Index) -> Query | None:
    """None unless the query mentions the index's first field. Only a partition must be served."""
    paths = [term.path for term in comparisons(query.filter)] + [field.path for field in query.order[:1]]
    is_in_partition = query.partition is not None or "one partition" in query.aims
    if index.fields[0].path not in map(canonical, paths) or (index.partition and not is_in_partition):
        return None
    if query.partition is not None and not index.partition:
        return None
    return replace(query, scan=False, refusable=not is_in_partition or query.route in ("get", "count"))
