"""Random queries whose values come mostly from the documents, so that they match some."""

import re
from collections.abc import Iterator
from dataclasses import replace
from decimal import Decimal
from random import Random

from data import QUANTITY, SCALARS, SKUS, TAGS, TIMES, VALUES, WORDS
from exact import Json, Number, Scalar, number
from model import (
    Collection,
    Comparison,
    Document,
    Field,
    Filter,
    Index,
    Junction,
    Measure,
    Not,
    Query,
    Route,
    Step,
    Time,
    dotted,
    path_text,
    steps,
)

RANGES = ["<", "<=", ">", ">="]
TYPES = ["NUMBER", "STRING", "BOOLEAN", "ARRAY", "OBJECT", "TIMESTAMP"]


def paths_of(value: Json, parent: list[Step]) -> Iterator[str]:
    """Also yields paths with a step of the wrong kind, which must find nothing."""
    children: list[tuple[Step, Json]] = []
    if isinstance(value, dict):
        children = list(value.items())
    elif isinstance(value, list) and value:
        children = [(0, value[0]), (1, value[-1]), (..., value[0]), ("0", None)]
    elif isinstance(value, str) and len(parent) == 1:
        children = [(0, None)]
    for step, child in children:
        yield path_text([*parent, step])
        yield from paths_of(child, [*parent, step])


def escaped(text: str) -> str:
    return re.sub(r"[%_\\]", r"\\\g<0>", text)


class Generator:
    def __init__(self, random: Random, collection: Collection) -> None:
        self.random = random
        self.collection = collection
        self.keys = list(collection.documents)
        fields = [field for index in collection.indexes for field in index.fields]
        # A field's index decides whether case matters, also in queries that do not use the index.
        self.folded = {field.path for field in fields if field.ignore_case}
        self.arrays = {field.path for field in fields if field.array}
        self.times = {field.path for field in fields if field.type == "timestamp"}
        found = {path for key in self.keys[:400] for path in paths_of(collection.shown(key), [])}
        self.paths = sorted(found | {"absent", "absent.too"})
        self.members = [path for path in self.paths if all(isinstance(step, str) for step in steps(path))]
        special = {steps(path)[0] for path in self.folded | self.times}
        self.element_paths = [path for path in self.paths if ... in steps(path) and steps(path)[0] not in special]
        self.indexed_paths = sorted({field.path for field in fields})

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def document(self) -> Document:
        return self.collection.shown(self.random.choice(self.keys))

    def path(self, document: Document) -> str:
        """Mostly one at which the document has a value."""
        own = [path_text([name]) for name in document]
        return self.random.choice(self.random.choice([self.indexed_paths, own, self.paths]))

    def respelled(self, path: str) -> str:
        return dotted(steps(path), self.chance(0.5)) if self.chance(0.1) else path

    def field(self) -> Field:
        """Any field with a single value."""
        path = self.path(self.document())
        if path in self.arrays or ... in steps(path):
            return self.field()
        return Field(path, "timestamp" if path in self.times else "string", ignore_case=path in self.folded)

    def fields(self, count: int) -> tuple[Field, ...]:
        distinct = dict.fromkeys(self.field() for _ in range(count))
        return tuple(replace(field, path=self.respelled(field.path)) for field in distinct)

    def value(self, path: str, document: Document, others: list[Scalar]) -> Scalar:
        """The document's value or one of its elements, a value near that, or one of `others`."""
        value: Json = document
        for step in steps(path):
            if isinstance(step, str):
                value = value.get(step) if isinstance(value, dict) else None
            else:
                value = self.random.choice(value) if isinstance(value, list) and value else None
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
        if field.type == "timestamp":
            texts = [v if v is None or v in TIMES else self.random.choice(TIMES) for v in values]
            times = [v and Time(str(v), field.path in self.times and self.chance(0.5)) for v in texts]
            return Comparison(field.path, operator, tuple(times))
        return Comparison(field.path, operator, tuple(values), field.path in self.folded)

    def pattern(self, path: str, operator: str, document: Document, prefix: bool) -> Comparison:
        """Made from a value, with wildcards in place of some characters. With `prefix`, it starts with none."""
        random, value = self.random, self.value(path, document, list(WORDS))
        parts: list[str] = []
        for character in (value if isinstance(value, str) and value else random.choice(WORDS))[:40]:
            other = character.swapcase() if self.chance(0.5 if operator == "ILIKE" else 0.05) else character
            # Any character may be escaped, and a wildcard in the text may be left as one.
            literals = [escaped(other)] * 8 + [f"\\{character}"]
            wild = ["_", "_", "%", "%_", f"%{escaped(other)}", character.replace("\\", "%")]
            parts.append(random.choice(literals if prefix and not parts else literals + wild))
        start = 0 if prefix or self.chance(0.5) else random.randrange(len(parts))
        end = random.randint(start + 1, len(parts))
        before = "%" * (start > 0 or (not prefix and self.chance(0.3)))
        text = before + "".join(parts[start:end]) + "%" * (end < len(parts) or self.chance(0.5))
        return Comparison(path, operator, (text,), path in self.folded)

    def test(self) -> Comparison:
        """Any comparison, on a field of any type."""
        random, document = self.random, self.document()
        path = self.path(document)
        operator = random.choice([*RANGES, "=", "=", "!=", "!=", "IN", "IN", ":", ":", "IS", "IS"])
        value = self.value(path, document, [None])
        each = ... in steps(path)
        if operator == "IS":
            return Comparison(path, "IS", ("TIMESTAMP" if value in TIMES else random.choice(TYPES),))
        if isinstance(value, str) and not each and self.chance(0.4):
            return self.pattern(path, random.choice(["LIKE", "ILIKE"]), document, prefix=False)
        field = Field(path, "timestamp" if self.chance(0.8 if value in TIMES else 0.02) else "string")
        comparison = self.comparison(field, operator, document, SCALARS)
        # A path with `[]` can be compared only with null.
        if each and operator != ":" and comparison.values != (None,):
            return self.comparison(field, ":", document, SCALARS)
        return replace(comparison, operator="=") if each and operator == "IN" else comparison

    def filter(self, depth: int) -> Filter:
        if depth == 0 or self.chance(0.25):
            comparison = self.test()
            return replace(comparison, path=self.respelled(comparison.path))
        if self.chance(0.25):
            return Not(self.filter(depth - 1))
        return Junction("AND" if self.chance(0.5) else "OR", (self.filter(depth - 1), self.filter(depth - 1)))

    def stronger(self, term: Comparison) -> Comparison:
        """One that implies this term of an index's condition."""
        match term.operator:
            case "IN":
                return replace(term, operator="=", values=(self.random.choice(term.values),))
            case ">=":
                return replace(term, operator=">", values=(number(self.random.choice(["-1", "0", "2"])),))
            case "!=" | "IS":
                return replace(term, operator=self.random.choice([">", ">="]), values=(" ",))
            case _:
                return replace(term, operator="IN")

    def indexed(self, index: Index, route: Route) -> Query:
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
        aims = ["time index"] * any(isinstance(value, Time) for term in terms for value in term.values)
        aims += ["dotted index"] * any(term.path.startswith(".") for term in terms)
        patterns: list[Comparison] = []
        if route == "query" and free and free[0].type == "string" and not free[0].array and self.chance(0.7):
            # `ILIKE` need not narrow an index, because its prefix may have other spellings.
            operator = random.choice(["LIKE", "LIKE", "ILIKE"])
            (terms if operator == "LIKE" else patterns).append(self.pattern(free[0].path, operator, document, True))
            aims.append("prefix")

        listed = tuple(field for field, operator in zip(fixed, operators, strict=True) if operator == "IN")
        order = (listed if self.chance(0.2) else ()) + free[: random.choice([0, 1, 4, 4]) or int(not terms)]
        order = () if route == "count" else tuple(field for field in order if not field.array)
        if self.chance(0.5):
            order = tuple(replace(field, descending=not field.descending) for field in order)

        # A test for null narrows nothing, and an index leaves out documents without an element in its array.
        narrowed = any(None not in term.values for term in terms)
        refusable = not (narrowed or (not terms and order)) or any(field.array for field in free)
        operands: list[Filter] = [*terms, *patterns, *index.where]
        if index.where and self.chance(0.3):
            # The index must not serve a filter that lacks one of its terms.
            term = operands.pop(-random.randint(1, len(index.where)))
            weaker: list[Filter] = [Not(term), Junction("OR", (term, self.test()))]
            operands += random.sample(weaker, random.randrange(2) * (route == "query"))
            refusable, aims = True, []
        elif index.where and self.chance(0.6):
            operands[-len(index.where) :] = map(self.stronger, index.where)
            aims.append("implied condition")
        elif index.where:
            aims.append("partial index")
        if operands:
            refusable = refusable or not narrowed or (route != "query" and bool(aims))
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
            aims=() if refusable else tuple(aims),
        )

    def alternatives(self, index: Index) -> Query:
        """Joins queries of one index by `OR` or `AND`, so that their ranges can overlap."""
        first, second = self.indexed(index, "query"), self.indexed(index, "query")
        if first.filter is None or second.filter is None:
            return first
        junction = Junction("OR" if self.chance(0.7) else "AND", (first.filter, second.filter))
        return replace(first, filter=junction, refusable=True, aims=())

    def narrowed(self, indexes: list[Index]) -> Query:
        """A filter that one of the indexes must serve."""
        while True:
            query = self.indexed(self.random.choice(indexes), "query")
            if query.filter is not None and not query.refusable:
                return replace(query, order=())

    def union(self) -> Query:
        """An `OR` whose branches each have an index."""
        indexes = [index for index in self.collection.indexes if not index.partition and not index.where]
        if len(indexes) < 2:
            return self.unplanned(scan=True)
        chosen = self.random.sample(indexes, min(self.random.randint(2, 3), len(indexes)))
        branches = tuple(branch for index in chosen if (branch := self.narrowed([index]).filter))
        return Query(self.collection.name, "query", Junction("OR", branches), aims=("OR across indexes",))

    def by_id(self) -> Query:
        """A condition on `id` needs no index. A key that is a number comes both as text and as a number."""
        if self.collection.sorted:
            return self.narrowed(self.collection.indexes)
        ids: list[Scalar] = ["absent", ""]
        for id_, _ in self.random.sample(self.keys, 10):
            ids += [id_, number(id_), number(f"{id_}.0"), number(f"{id_}e0")] if id_.isdigit() else [id_]
        values = tuple(self.random.choices(ids, k=self.random.choice([1, 1, 3, 30])))
        operands: list[Filter] = [Comparison("id", "=" if len(values) == 1 else "IN", values)]
        operands += [self.filter(1)] * self.chance(0.4)
        return Query(self.collection.name, "query", Junction("AND", tuple(operands)), aims=("by id",))

    def reported_ids(self) -> Query:
        """Uses keys as reads report them, whether their documents store them as text, as numbers or not at all."""
        random, place = self.random, int(self.collection.sorted and self.chance(0.5))
        keys = tuple(key[place] for key in random.choices(self.keys, k=random.choice([1, 1, 5, 30])))
        operator = "IN" if len(keys) > 1 else random.choice(["=", "!=", *RANGES])
        term: Filter = Comparison(("id", "sort")[place], operator, keys)
        term = Not(term) if self.chance(0.5) else term
        return Query(self.collection.name, "query", term, scan=True, aims=("reported id",))

    def paged_by_id(self) -> Query:
        """Continues after an id, perhaps up to another."""
        field = Field("id", descending=self.chance(0.5))
        operator = ("<" if field.descending else ">") + "=" * self.chance(0.3)
        term: Filter = Comparison("id", operator, (self.random.choice(self.keys)[0],))
        if self.chance(0.3):
            far = Comparison("id", ">=" if field.descending else "<", (self.random.choice(self.keys)[0],))
            term = Junction("AND", (term, far))
        return Query(self.collection.name, "query", term, (field,), scan=True, aims=("paged by id",))

    def in_partition(self) -> Query:
        """Needs no index, whether the path or the filter names the partition."""
        random, partition = self.random, self.random.choice(self.keys)[0]
        firsts = [index.fields[0] for index in self.collection.indexes if not index.fields[0].array]
        order = (replace(random.choice(firsts), descending=self.chance(0.5)),) * self.chance(0.8)
        operands: list[Filter] = [self.filter(1)] * self.chance(0.6)
        if self.chance(0.3):
            term = Junction("AND", (Comparison("id", "=", (partition,)), *operands))
            route: Route = "query" if order else random.choice(["query", "get"])
            return Query(self.collection.name, route, term, order, aims=("one partition",))
        query = Query(self.collection.name, "query", operands[0] if operands else None, order, partition)
        if self.chance(0.6):
            return replace(query, aims=("ordered partition",) * bool(order))
        start, end = sorted(random.choice(self.keys)[1] for _ in range(2))
        return replace(query, start=random.choice([start, None]), end=end, aims=("key range",))

    def misspelled(self) -> Query:
        """Reaches into an array as JavaScript, JSONPath or MongoDB would."""
        random, query = self.random, Query(self.collection.name, "query", None, scan=True, aims=("misspelled path",))
        if self.chance(0.4):
            term = Comparison(SKUS.path, ":", ("a",))
            written = random.choice(["lines[].sku", "lines[*].sku", "lines.sku"])
            return replace(query, filter=Not(term) if self.chance(0.5) else term, misspelling=(SKUS.path, written))
        written = random.choice(["lines[0].qty", "lines.0.qty", "$.lines[0].qty"])
        query = replace(query, misspelling=(QUANTITY.path, written))
        return random.choice(
            [
                replace(query, filter=Not(Comparison(QUANTITY.path, ">", (number("1"),)))),
                replace(query, order=(QUANTITY,)),
                replace(query, route="aggregate", select=(Measure("sum", QUANTITY),)),
            ]
        )

    def unordered(self) -> Query:
        """One of each way to find documents."""
        match self.random.randrange(7):
            case 0 | 1:
                return self.narrowed(self.collection.indexes)
            case 2:
                return self.union()
            case 3:
                return self.by_id()
            case _:
                query = self.unplanned(scan=True)
                return replace(query, filter=None) if self.chance(0.2) else query

    def ordered(self) -> Query:
        query, fields = self.unordered(), self.fields(self.random.choice([1, 1, 2, 3]))
        # All arrays tie, whether or not they have an index.
        fields = (TAGS,) * (TAGS.path in self.arrays and self.chance(0.1)) + fields
        order = tuple(replace(field, descending=self.chance(0.5)) for field in fields)
        return replace(query, order=order, aims=(*query.aims, "sorted scan" if query.scan else "sorted range"))

    def aggregate(self) -> Query:
        random, query = self.random, self.unordered()
        group = self.fields(random.choice([0, 0, 1, 1, 1, 2, 3]))
        functions = random.choices(["count", "sum", "avg", "min", "max"], k=random.randint(0 if group else 1, 4))
        select = []
        for function in functions:
            # Of several fields, prefer one that has numbers to add.
            fields = self.fields(4 if function in ("sum", "avg") else 1)
            field = max(fields, key=lambda f: isinstance(self.value(f.path, self.document(), [None]), Number))
            select.append(Measure(function, None if function == "count" else field))
        query = replace(query, route="aggregate", group=group, select=tuple(select))
        query = self.over_arrays(query) if self.element_paths and self.chance(0.4) else query
        return self.first_groups(query) if query.group and self.chance(0.5) else query

    def over_arrays(self, query: Query) -> Query:
        """Groups by a path with `[]`, measures such paths, or both. They mostly go through the same array."""
        random = self.random
        array = steps(random.choice([SKUS.path] * (SKUS.path in self.arrays) + [random.choice(self.element_paths)]))[0]
        related = [path for path in self.element_paths if steps(path)[0] == array]
        lines = [SKUS.path, ".lines[].qty", ".lines[].parts[].no"] if array == "lines" else related

        def field() -> Field:
            return Field(random.choice(random.choice([lines, lines, related, self.element_paths])))

        grouped = [field()] * self.chance(0.7)
        functions = random.choices(["sum", "sum", "avg", "min", "max"], k=random.randint(0 if grouped else 1, 3))
        fields = [field() for _ in functions]
        is_shared = any(steps(one.path)[0] == steps(other.path)[0] for one in grouped for other in fields)
        aims = ["group by elements"] * bool(grouped) + ["measure elements"] * bool(fields)
        return replace(
            query,
            group=tuple(random.sample([*grouped, *query.group[:1]], k=len(grouped) + len(query.group[:1]))),
            select=(*query.select[:2], *map(Measure, functions, fields)),
            aims=(*query.aims, *aims, *["measure the grouped element"] * is_shared),
        )

    def first_groups(self, query: Query) -> Query:
        """Not by a mean, because two can tie in Borough's 40 digits and differ in PostgreSQL's."""
        names = [f"v{n}" for n, measure in enumerate(query.select) if measure.function != "avg"]
        chosen = self.random.choices(names * 2 + [field.path for field in query.group], k=self.random.randrange(3))
        order = tuple(Field(name, descending=self.chance(0.6)) for name in chosen)
        limit = self.random.choice([None, 1, 2, 3, 10])
        aims = ["ordered groups"] * bool(order) + ["limited groups"] * bool(limit)
        return replace(query, group_order=order, limit=limit, aims=(*query.aims, *aims))

    def timed(self) -> Query:
        """Only the filter says that the field is a time. `seen` has no index, and `logged` one of strings."""
        random = self.random
        field = Field(random.choice(["seen", "logged"]))
        time = Comparison(field.path, random.choice(RANGES), (Time(random.choice(TIMES)),))
        operands = [random.choice([time, Comparison(field.path, "IS", ("TIMESTAMP",))])]
        operands += [Comparison(field.path, random.choice(RANGES), (random.choice(TIMES),))] * self.chance(0.7)
        query = Query(self.collection.name, "query", Junction("AND", tuple(operands)), scan=True)
        if self.chance(0.5):
            return replace(query, order=(replace(field, descending=self.chance(0.5)),), aims=("sorted by time",))
        select = (Measure("min", field), Measure("max", field))
        return replace(query, route="aggregate", select=select, aims=("first and last time",))

    def dotted_i(self) -> Query:
        pattern = self.random.choice(["%i%", "%İ%", "i%", "İ%"])
        term = Comparison("author", "ILIKE", (pattern,), ignore_case=True)
        return Query(self.collection.name, "query", term, scan=True, aims=("dotted I",))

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
        if self.times and self.chance(0.08):
            return self.timed() if self.chance(0.7) else self.dotted_i()
        if self.chance(0.04):
            return self.reported_ids()
        if self.chance(0.15 if self.collection.sorted else 0.04):
            return self.in_partition() if self.collection.sorted else self.paged_by_id()
        if SKUS.path in self.arrays and self.chance(0.05):
            return self.misspelled()
        match random.randrange(16):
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
            case 6:
                query = self.union() if self.chance(0.6) else self.by_id()
            case 7 | 8:
                query = self.ordered()
            case 9 | 10 | 11:
                return self.aggregate()
            case _:
                query = self.indexed(index, "query")
        return replace(
            query,
            fields=tuple(random.choices(self.members, k=random.choice([0, 0, 1, 2, 5]))),
            skip=random.choice([0, 0, 0, 0, 0, 1, 1, 2, 7, 40]),
            total=self.chance(0.4),
        )
