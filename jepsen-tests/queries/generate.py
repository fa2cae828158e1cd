"""Random queries whose values come mostly from the documents, so that they match some."""

from collections.abc import Iterator
from dataclasses import replace
from decimal import Decimal
from random import Random
from typing import Literal

from data import SCALARS, VALUES
from exact import Json, Number, Scalar, number
from model import Collection, Comparison, Document, Field, Filter, Index, Junction, Not, Query

RANGES = ["<", "<=", ">", ">="]


def paths_of(value: Json, prefix: str = "") -> Iterator[str]:
    """Also yields paths that lead into arrays, which must find nothing."""
    if isinstance(value, dict):
        for name, member in value.items():
            yield prefix + name
            yield from paths_of(member, f"{prefix}{name}.")
    elif isinstance(value, list) and value and isinstance(value[0], dict):
        yield prefix + "0"


class Generator:
    def __init__(self, random: Random, collection: Collection) -> None:
        self.random = random
        self.collection = collection
        self.keys = list(collection.documents)
        fields = [field for index in collection.indexes for field in index.fields]
        # A field's index decides whether case matters, also in queries that do not use the index.
        self.folded = {field.path for field in fields if field.ignore_case}
        self.arrays = {field.path for field in fields if field.array}
        found = {path for key in self.keys for path in paths_of(collection.shown(key))}
        self.paths = sorted(found | {"absent", "absent.too"})
        self.common = sorted({field.path for field in fields})

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def document(self) -> Document:
        return self.collection.shown(self.random.choice(self.keys))

    def value(self, path: str, document: Document, others: list[Scalar]) -> Scalar:
        """The document's value or one of its elements, a value near that, or one of `others`."""
        value: Json = document
        for name in path.split("."):
            value = value.get(name) if isinstance(value, dict) else None
        if isinstance(value, list) and value:
            value = self.random.choice(value)
        if isinstance(value, list | dict) or self.chance(0.7 if value is None else 0.05):
            return self.random.choice(others)
        if isinstance(value, str) and self.chance(0.1):
            return self.random.choice([value.upper(), value[: self.random.randrange(4)]])
        if isinstance(value, Number) and self.chance(0.1):
            return number(str(value.value + Decimal("0.5")))
        return value

    def comparison(self, field: Field, operator: str, document: Document, others: list[Scalar]) -> Comparison:
        values = [self.value(field.path, document, others)]
        if operator == "IN":
            more = self.random.choice([0, 1, 2, 3, 5, 20])
            values += [self.value(field.path, self.document(), others) for _ in range(more)]
            if self.chance(0.8):
                values = [value for value in values if value is not None]
        while operator in (*RANGES, ":") and values[0] is None:
            values[0] = self.random.choice(others)
        return Comparison(field.path, operator, tuple(values), field.path in self.folded)

    def filter(self, depth: int) -> Filter:
        """Any filter, on fields of any type."""
        if depth == 0 or self.chance(0.25):
            path = self.random.choice(self.common if self.chance(0.5) else self.paths)
            operator = self.random.choice([*RANGES, "=", "=", "!=", "!=", "IN", "IN", ":", ":"])
            comparison = self.comparison(Field(path), operator, self.document(), SCALARS)
            # An indexed array can be compared only with null.
            if path in self.arrays and operator != ":" and any(value is not None for value in comparison.values):
                return self.comparison(Field(path), ":", self.document(), SCALARS)
            return comparison
        if self.chance(0.25):
            return Not(self.filter(depth - 1))
        return Junction("AND" if self.chance(0.5) else "OR", (self.filter(depth - 1), self.filter(depth - 1)))

    def indexed(self, index: Index, route: Literal["query", "get", "count"]) -> Query:
        """Fixes the index's first fields, may bound the next one, and orders by those after the fixed ones."""
        random, key = self.random, self.random.choice(self.keys)
        document = self.collection.shown(key)
        split = random.choice([0, 1, 1, 1, 2, 2, 3, 4])
        if self.chance(0.9):
            split = max([split, *(position + 1 for position, field in enumerate(index.fields) if field.array)])
        fixed, free = index.fields[:split], index.fields[split:]
        operators = [":" if field.array else "IN" if self.chance(0.4) else "=" for field in fixed]
        terms = [self.comparison(f, op, document, VALUES[f.type]) for f, op in zip(fixed, operators, strict=True)]
        for field in [field for field in free[:1] if not field.array] * random.choice([0, 0, 1, 1, 2]):
            terms.append(self.comparison(field, random.choice(RANGES), self.document(), VALUES[field.type]))

        listed = tuple(field for field, operator in zip(fixed, operators, strict=True) if operator == "IN")
        order = (listed if self.chance(0.2) else ()) + free[: random.choice([0, 1, 4, 4]) or int(not terms)]
        order = () if route == "count" else tuple(field for field in order if not field.array)
        if self.chance(0.5):
            order = tuple(replace(field, descending=not field.descending) for field in order)

        # An index leaves out documents that have none of its fields, or no element in its array.
        narrowed = any(None not in term.values for term in terms)
        refusable = not (narrowed or (not terms and order)) or any(field.array for field in free)
        operands: list[Filter] = list(terms)
        if route == "query" and self.chance(0.5):
            operands += [self.filter(2) for _ in range(random.randint(1, 2))]
            refusable = refusable or not narrowed
            if order and not narrowed and self.chance(0.7):
                operands.append(Comparison(order[0].path, "!=", (None,)))
        random.shuffle(operands)
        return Query(
            self.collection.name,
            route,
            Junction("AND", tuple(operands)) if operands else None,
            order,
            partition=key[0] if index.partition else None,
            refusable=refusable,
        )

    def alternatives(self, index: Index) -> Query:
        """Joins queries of one index by `OR` or `AND`, so that their ranges can overlap."""
        first, second = self.indexed(index, "query"), self.indexed(index, "query")
        if first.filter is None or second.filter is None:
            return first
        junction = Junction("OR" if self.chance(0.7) else "AND", (first.filter, second.filter))
        return replace(first, filter=junction, refusable=True)

    def unplanned(self, scan: bool) -> Query:
        partition = self.random.choice(self.keys)[0] if self.collection.sorted and self.chance(0.5) else None
        term = self.filter(3) if self.chance(0.97) else None
        query = Query(self.collection.name, "query", term, partition=partition, scan=scan)
        if scan:
            return query
        if partition is not None:
            return replace(query, order=(Field("sort", descending=self.chance(0.5)),) * self.chance(0.7))
        return replace(query, refusable=term is not None)

    def query(self) -> Query:
        random, index = self.random, self.random.choice(self.collection.indexes)
        match random.randrange(10):
            case 0:
                return self.indexed(index, "get")
            case 1:
                return self.indexed(index, "get" if index.partition else "count")
            case 2 | 3:
                query = self.unplanned(scan=True)
            case 4:
                query = self.unplanned(scan=False)
            case 5:
                query = self.alternatives(index)
            case _:
                query = self.indexed(index, "query")
        return replace(
            query,
            fields=tuple(random.choices(self.paths, k=random.choice([0, 0, 1, 2, 5]))),
            skip=random.choice([0, 0, 0, 0, 0, 1, 1, 2, 7, 40]),
            total=self.chance(0.4),
        )
