"""PostgreSQL's result for a query, and what is wrong with another result."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from decimal import ROUND_HALF_UP, Context
from typing import Any

import meaning
from exact import Number, dumps, loads, number
from model import Document, Key, Query
from psql import Sql

MEAN = Context(prec=40, rounding=ROUND_HALF_UP)


@dataclass
class Result:
    items: list[tuple[Key, Document]] = field(default_factory=list)
    totals: list[int] = field(default_factory=list)
    groups: list[Any] = field(default_factory=list)


class Documents:
    """The result of a query or a count."""

    def __init__(self, query: Query, sql: Sql) -> None:
        selected = loads(sql(meaning.select(query)))
        self.query = query
        self.matches = {(row["id"], row["sort"]): row for row in selected["matches"]}
        self.rows: list[Any] = selected["matches"][query.skip :]
        self.ranks = selected["ranks"]

    def fault(self, result: Result) -> str | None:
        query, keys = self.query, [key for key, _ in result.items]
        if (query.total or query.route == "count") and set(result.totals) != {len(self.matches)}:
            return f"the total is {result.totals}, not {len(self.matches)}"
        if query.route == "count":
            return None
        if repeated := [key for key, times in Counter(keys).items() if times > 1]:
            return f"{repeated[0]} is repeated"
        for key, document in result.items:
            if key not in self.matches:
                return f"{key} does not match: {dumps(document)}"
            if document != self.matches[key]["document"]:
                return f"{key} is {dumps(document)}, not {dumps(self.matches[key]['document'])}"
        if len(keys) != len(self.ranks):
            absent = [row for key, row in self.matches.items() if key not in keys]
            return f"{len(keys)} documents, not {len(self.ranks)}; one that is absent: {dumps(absent[:1])}"
        for position, (key, rank) in enumerate(zip(keys, self.ranks, strict=True)):
            if self.matches[key]["rank"] != rank:
                return f"{key} has rank {self.matches[key]['rank']}, but position {position} needs rank {rank}"
        return None

    def corruptions(self, right: Result) -> Iterator[tuple[str, Result]]:
        """Wrong variants of a right result, all of which `fault` must notice."""
        if right.totals:
            yield "total", replace(right, totals=[right.totals[0] + 1])
        if right.items:
            (key, document), *rest = right.items
            yield "lost", replace(right, items=rest)
            yield "foreign", replace(right, items=[(("foreign", ""), document), *rest])
            yield "changed", replace(right, items=[(key, document | {"extra": None}), *rest])
            if rest:
                yield "repeated", replace(right, items=[(key, document), *right.items[:-1]])
            if self.ranks[0] != self.ranks[-1]:
                yield "reversed", replace(right, items=right.items[::-1])


class Groups:
    """The result of an aggregate."""

    def __init__(self, query: Query, sql: Sql) -> None:
        self.query = query
        self.rows: list[Any] = loads(sql(meaning.aggregate(query)))
        for row in self.rows:
            named = {}
            for n, (measure, right) in enumerate(zip(query.select, row["values"], strict=True)):
                if measure.function in ("sum", "avg") and isinstance(right[0], Number):
                    digits = MEAN if measure.function == "avg" else Context(prec=1000)
                    right[0] = number(str(right[0].value.normalize(digits)))
                named[f"v{n}"] = right or [None]
            row["values"] = named
            row["skipped"] = {f"v{n}": count for n, count in enumerate(row["skipped"]) if count != number("0")}
            row["group"] = {by.path: right for by, right in zip(query.group, row["group"], strict=True)}
        self.ranks = [row["rank"] for row in self.rows[: query.limit]]
        # As a refusal names them.
        self.mistyped = [
            "document " + "/".join(dumps(part) for part in key if part)
            for key in loads(sql(meaning.numbers_as_text(query)))
        ]

    def is_refused_by(self, detail: str) -> bool:
        return any(f"{document} has a number written as text" in detail for document in self.mistyped)

    def fault(self, result: Result) -> str | None:
        def fits(found: Document, right: dict[str, list[object]]) -> bool:
            return found.keys() == right.keys() and all(found[name] in right[name] for name in right)

        if self.mistyped:
            return f"{self.mistyped[0]} has a number written as text, which must be refused"
        if len(result.groups) != len(self.ranks):
            return f"{len(result.groups)} groups, not {len(self.ranks)}"
        left = list(self.rows)
        for position, (item, rank) in enumerate(zip(result.groups, self.ranks, strict=True)):
            row = next((row for row in left if fits(item["group"], row["group"])), None)
            if row is None or row["rank"] != rank:
                return f"position {position} has {dumps(item['group'])}, not {dumps(self.rows[position]['group'])}"
            if not fits(item["values"], row["values"]):
                return f"{dumps(item)} must have one each of {dumps(row['values'])}"
            if item.get("skipped", {}) != row["skipped"]:
                return f"{dumps(item)} must have skipped {dumps(row['skipped'])}"
            left.remove(row)
        return None

    def corruptions(self, right: Result) -> Iterator[tuple[str, Result]]:
        if right.groups:
            first, *rest = right.groups
            if "skipped" in first:
                yield "skipped", Result(groups=[first | {"skipped": {}}, *rest])
            yield "lost", Result(groups=rest)
            for part in ("group", "values"):
                for name in first[part]:
                    yield part, Result(groups=[first | {part: first[part] | {name: number("-7.77")}}, *rest])
            if rest:
                yield "repeated", Result(groups=[first, *right.groups[:-1]])
            if self.ranks[0] != self.ranks[-1]:
                yield "reversed", Result(groups=right.groups[::-1])


Expected = Documents | Groups


def expect(query: Query, sql: Sql) -> Expected:
    return Groups(query, sql) if query.route == "aggregate" else Documents(query, sql)
