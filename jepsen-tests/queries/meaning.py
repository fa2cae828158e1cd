"""What a query means according to the manual, in SQL over `jsonb`. It knows nothing about indexes or plans."""

# PostgreSQL itself matches the patterns, reads the times and adds the numbers. The SQL spells out where
# Borough differs: a condition is never unknown, `ILIKE` folds case, types sort in another order, and a mean
# has 40 digits.

import re
from dataclasses import replace

from exact import Number, dumps
from model import Comparison, Field, Filter, Junction, Measure, Not, Operand, Query, Step, Time, steps

# PostgreSQL also reads words such as `now` as times, and does not read a zone's name in brackets or digits.
SCHEMA = r"""
    SET TIME ZONE 'UTC';
    CREATE COLLATION letters (provider = libc, locale = 'C.UTF-8');
    CREATE FUNCTION instant(spelling text) RETURNS timestamptz STABLE STRICT LANGUAGE plpgsql AS $$
    BEGIN
        IF spelling !~ '^\d{4}-\d\d-\d\d' THEN RETURN NULL; END IF;
        RETURN regexp_replace(spelling, '\[[A-Za-z/_]+\]$|(?<= [+-]\d{4}) [+-]\d+$', '')::timestamptz;
    EXCEPTION WHEN data_exception THEN RETURN NULL;
    END $$;
    CREATE FUNCTION folded(spelling text) RETURNS text IMMUTABLE STRICT
        RETURN normalize(replace(lower(upper(normalize(spelling, NFD) COLLATE letters)), U&'i\0307', 'i'), NFC);
    CREATE TABLE documents (collection text, id text, sort text, document jsonb);
    CREATE INDEX ON documents (collection)"""
INTEGER = "(0|-?[1-9][0-9]*)"
# What may stand between and around the digits of a number that is written as text.
DECORATION = r"[\s.,_'$€£¥%]"
# Borough's order of types, which is not that of `jsonb`.
TYPES = "ARRAY['null', 'boolean', 'number', 'string', 'array', 'object']"


def text(value: str) -> str:
    return "'" + value.replace("'", "''") + "'"


def jsonb(value: object) -> str:
    return f"{text(dumps(value))}::jsonb"


def member(path: list[Step]) -> str:
    """SQL's NULL if it is missing. `->` will not do, because it finds a scalar at position 0 of itself."""
    if ... in path:
        head = member(path[: path.index(...)])
        return f"CASE WHEN jsonb_typeof({head}) = 'array' THEN jsonb_path_query_array(document, {jsonpath(path)}) END"
    return f"jsonb_path_query_first(document, {jsonpath(path)})"


def jsonpath(path: list[Step]) -> str:
    """Skips the values that a step does not fit."""
    accessors = ["[*]" if s is ... else f".{dumps(s)}" if isinstance(s, str) else f"[{s}]" for s in path]
    return text("strict $" + "".join(f" ? (exists(@{accessor})){accessor}" for accessor in accessors))


def value_at(path: str) -> str:
    """A missing field counts as null."""
    return f"coalesce({member(steps(path))}, 'null')"


def typed(value: str, kind: str, ignore_case: bool = False) -> str:
    """Converts a `jsonb` value to an SQL value, which is NULL if it has another type."""
    if kind == "timestamp":
        return f"instant({typed(value, 'string')})"
    content = f"({value} #>> '{{}}')"
    string = f'folded({content}) COLLATE "C"' if ignore_case else f'{content} COLLATE "C"'
    converted = {"string": string, "number": f"{content}::numeric", "boolean": f"{content}::boolean"}[kind]
    return f"CASE WHEN jsonb_typeof({value}) = '{kind}' THEN {converted} END"


def compare(value: str, operator: str, literal: Operand, ignore_case: bool) -> str:
    """Logic has two values, and a comparison across types is false."""
    if literal is None:
        return f"jsonb_typeof({value}) = 'null'"
    if isinstance(literal, Time):
        return f"({typed(value, 'timestamp')} {operator} instant({text(literal.text)})) IS TRUE"
    kind = "number" if isinstance(literal, Number) else "boolean" if isinstance(literal, bool) else "string"
    if operator.endswith("LIKE") and isinstance(literal, str):
        # An escaped mark still belongs to the letter before it.
        literal = re.sub(r"(?s)\\(.)", lambda escape: escape[0] if escape[1].isascii() else escape[1], literal)
    sides = [typed(side, kind, ignore_case) for side in (value, jsonb(literal))]
    if operator == "ILIKE":
        # PostgreSQL compares lower case. After `upper`, that is case folding, also for the final sigma.
        sides = [f"upper(({side}) COLLATE letters)" for side in sides]
    return f"({sides[0]} {operator} {sides[1]}) IS TRUE"


def compare_key(path: str, operator: str, literal: Operand) -> str:
    """Text finds the key where the document stores a number, and a number finds an unsorted document's id."""
    name, stored = steps(path), f"jsonb_typeof({value_at(path)})"
    if name not in (["id"], ["sort"]) or not isinstance(literal, str | Number):
        return "false"
    as_number = f"CASE WHEN id ~ '^{INTEGER}$' THEN to_jsonb(id::numeric) END"
    if isinstance(literal, Number):
        return f"(sort = '' AND {compare(as_number, operator, literal, False)})" if name == ["id"] else "false"
    as_text = compare("to_jsonb(id)" if name == ["id"] else "to_jsonb(nullif(sort, ''))", operator, literal, False)
    return f"({stored} = 'number' AND {as_text})"


def id_number(id_: str) -> str:
    """NULL unless the id consists of digits."""
    return f"CASE WHEN {id_} ~ '^-?[0-9]+$' THEN ({id_})::numeric END"


def bound_id(term: Comparison) -> str:
    """Ids of digits come first, in the order of their numbers."""
    sides = ["id", text(str(term.values[0])) + "::text"]
    numbers = [id_number(side) for side in sides]
    ranks = [f'({n} IS NULL, coalesce({n}, 0), {side} COLLATE "C")' for n, side in zip(numbers, sides, strict=True)]
    applies = " OR ".join(f"{n} IS NOT NULL" for n in numbers)
    otherwise = condition(replace(term, pages_by_id=False))
    return f"CASE WHEN {applies} THEN {ranks[0]} {term.operator} {ranks[1]} ELSE {otherwise} END"


def condition(term: Filter) -> str:
    match term:
        case Comparison() if term.pages_by_id:
            return bound_id(term)
        case Comparison(path, "!=", values, ignore_case):
            return condition(Not(Comparison(path, "=", values, ignore_case)))
        case Comparison(path, "IN", values, ignore_case):
            return condition(Junction("OR", tuple(Comparison(path, "=", (value,), ignore_case) for value in values)))
        case Comparison(path, ":", values, ignore_case):
            array = f"CASE WHEN jsonb_typeof({value_at(path)}) = 'array' THEN {value_at(path)} END"
            equal = compare("element", "=", values[0], ignore_case)
            return f"EXISTS (SELECT FROM jsonb_array_elements({array}) element WHERE {equal})"
        case Comparison(path, "IS", ("TIMESTAMP",)):
            return f"{typed(value_at(path), 'timestamp')} IS NOT NULL"
        case Comparison(path, "IS", values):
            return f"jsonb_typeof({value_at(path)}) = lower('{values[0]}')"
        case Comparison(path, operator, values, ignore_case):
            stored = compare(value_at(path), operator, values[0], ignore_case)
            return f"({stored} OR {compare_key(path, operator, values[0])})"
        case Not(operand):
            return f"NOT ({condition(operand)})"
        case Junction(operator, operands):
            return f" {operator} ".join(f"({condition(operand)})" for operand in operands) or "false"


def key(field: Field) -> str:
    """A `jsonb` value that is the same for all spellings that the query takes as equal."""
    value = "to_jsonb(id)" if field.type == "id as text" else value_at(field.path)
    instant = f"to_jsonb(extract(epoch FROM {typed(value, 'timestamp')}) * 1000000), " * (field.type == "timestamp")
    folded = f"to_jsonb({typed(value, 'string', True)}), " * field.ignore_case
    content = f"({value} #>> '{{}}')"
    number = f"to_jsonb({id_number(content)}), " * (field.type == "id")
    return f"coalesce({instant}{folded}{number}{value})"


def sort_keys(value: str, descending: bool = False) -> str:
    """All arrays tie, and so do all objects."""
    scalars = [typed(value, kind) for kind in ("boolean", "number", "string")]
    parts = [f"array_position({TYPES}, jsonb_typeof({value}))", *scalars]
    return ", ".join(part + " DESC" * descending for part in parts)


def projection(paths: list[list[Step]], parent: list[Step]) -> str:
    """The members of `parent` that the paths name. NULL if it has none of them."""
    if [] in paths:
        return member(parent)
    members = ", ".join(
        f"({text(name)}, {projection([path[1:] for path in paths if path[0] == name], [*parent, name])})"
        for name in sorted({str(path[0]) for path in paths})
    )
    return f"(SELECT jsonb_object_agg(name, value) FROM (VALUES {members}) m (name, value) WHERE value IS NOT NULL)"


def matches(query: Query) -> str:
    conditions = [f"collection = {text(query.collection)}"]
    if query.partition is not None:
        conditions.append(f"id = {text(query.partition)}")
    for operator, bound in ((">=", query.start), ("<", query.end)):
        if bound is not None:
            conditions.append(f'sort COLLATE "C" {operator} {text(bound)}')
    if query.filter is not None:
        conditions.append(f"({condition(query.filter)})")
    return f"documents WHERE {' AND '.join(conditions)}"


def select(query: Query) -> str:
    """Selects one JSON object: the matches, and the ranks of those after `skip` in order.

    Ties may come in any order, so each match has its rank, and `ranks` says which rank belongs at each position.
    """
    keys = "".join(f", {key(field)} AS k{n}" for n, field in enumerate(query.order))
    order = ", ".join(sort_keys(f"k{n}", field.descending) for n, field in enumerate(query.order))
    paths = [steps(path) for path in query.fields]
    document = f"coalesce({projection(paths, [])}, '{{}}')" if paths else "document"
    return f"""
        WITH found AS MATERIALIZED (SELECT id, sort, document {keys} FROM {matches(query)}),
        matches AS (SELECT id, sort, {document} AS document, rank() OVER ({order and "ORDER BY"} {order}) FROM found)
        SELECT jsonb_build_object(
            'matches', ARRAY(SELECT to_jsonb(matches) FROM matches ORDER BY rank),
            'ranks', ARRAY(SELECT rank FROM matches ORDER BY rank OFFSET {query.skip}))"""


def elements(value: str, path: list[Step]) -> str:
    """An SQL array of what `path` leads to in the `jsonb` value, other than null."""
    return f"ARRAY(SELECT found FROM jsonb_path_query({value}, {jsonpath(path)}) found WHERE found <> 'null')"


def is_array(field: Field | None) -> bool:
    return field is not None and ... in steps(field.path)


def grouped_matches(query: Query) -> str:
    """Selects each match once for each of its groups, as a `document` with further members.

    `element` is its value at the grouped path with `[]`. `v0`, `v1` and so on list what measures with `[]` add there.
    """
    grouped = next((steps(field.path) for field in query.group if is_array(field)), [])
    arrays = {f"v{n}": steps(m.field.path) for n, m in enumerate(query.select) if m.field and is_array(m.field)}
    if not grouped and not arrays:
        return matches(query)

    def groups_of(scope: str, depth: int) -> str:
        found = elements(scope, grouped[depth:]) if grouped else "'{}'::jsonb[]"
        return f"coalesce(nullif({found}, '{{}}'), ARRAY['null'::jsonb])"

    groups, values = [f"SELECT unnest({groups_of('stored', 0)})"], ""
    for name, path in arrays.items():
        # A value belongs to the groups within the innermost element that both paths go through, or else to all.
        depths = [n for n, step in enumerate(path, 1) if step is ... and grouped[:n] == path[:n]]
        depth = max(depths, default=0)
        scopes = f"unnest({elements('stored', path[:depth])}) scope"
        groups.append(f"SELECT unnest({groups_of('scope', depth)}) FROM {scopes}")
        own = f"SELECT unnest({elements('scope', path[depth:])}) FROM {scopes}"
        own += f" WHERE e = ANY({groups_of('scope', depth)})" * (depth > 0)
        values += f", '{name}', to_jsonb(ARRAY({own}))"
    return f"""(
        SELECT stored || jsonb_build_object('element', e {values}) AS document
        FROM (SELECT document AS stored FROM {matches(query)}) matched,
            LATERAL (SELECT DISTINCT e FROM ({" UNION ".join(groups)}) listed (e)) own) repeated"""


def measured(selected: Measure, n: int) -> tuple[str, Field | None]:
    """The rows of the group `members` for the measure at position `n`, and where their `document` has its value."""
    if not is_array(selected.field):
        return "unnest(members) document", selected.field
    values = f"unnest(members) member, jsonb_array_elements(member -> 'v{n}') v"
    return f"(SELECT jsonb_build_object('value', v) AS document FROM {values}) measured", Field("value")


def measure(selected: Measure, n: int, column: str = "v") -> str:
    """Selects the right results for the group `members`. There are several if values tie, and none for null.

    With the `column` named `k`, a minimum or maximum is selected as its `key`.
    """
    rows, field = measured(selected, n)
    if field is None:
        return f"SELECT count(*) FROM {rows}"
    value = value_at(field.path)
    if selected.function in ("sum", "avg"):
        # More places than any generated number has, so that a mean has all the digits that Borough's has.
        return f"SELECT {selected.function}(round({typed(value, 'number')}, 400)) FROM {rows}"
    return f"""
        SELECT {column} FROM (SELECT {value} AS v, {key(field)} AS k FROM {rows} OFFSET 0) keyed WHERE v <> 'null'
        ORDER BY {sort_keys("k", selected.function == "max")} FETCH FIRST ROW WITH TIES"""


def skipped(selected: Measure, n: int) -> str:
    """Counts the values in the group `members` that a sum or a mean leaves out."""
    rows, field = measured(selected, n)
    if field is None or selected.function not in ("sum", "avg"):
        return "0"
    return f"(SELECT count(*) FROM {rows} WHERE jsonb_typeof({value_at(field.path)}) NOT IN ('number', 'null'))"


def numbers_as_text(query: Query) -> str:
    """Selects a JSON array with the keys of the matches for which a sum or a mean must be refused."""
    summed = [measure.field.path for measure in query.select if measure.field and measure.function in ("sum", "avg")]
    values = " || ".join(elements("document", steps(path)) for path in summed) or "'{}'::jsonb[]"
    bare = f"regexp_replace({typed('v', 'string')}, {text(DECORATION)}, '', 'g')"
    test = f"EXISTS (SELECT FROM unnest({values}) v WHERE {bare} ~ '^[+-]?[0-9]+([eE][+-]?[0-9]+)?$')"
    return f"SELECT to_jsonb(ARRAY(SELECT ARRAY[id, sort] FROM {matches(query)} AND {test}))"


def aggregate(query: Query) -> str:
    """Selects a JSON array of all groups in order. Each has its rank, and the right results for each of its values."""
    fields = [Field("element") if is_array(field) else field for field in query.group]
    names = [f"k{n}" for n in range(len(fields))]
    keys = "".join(f", {key(field)} AS {name}" for name, field in zip(names, fields, strict=True))
    columns = {field.path: name for name, field in zip(names, query.group, strict=True)}
    for n, selected in enumerate(query.select):
        columns[f"v{n}"] = f"coalesce(to_jsonb((ARRAY({measure(selected, n, 'k')}))[1]), 'null')"
    chosen = "".join(f", {columns[field.path]} AS o{n}" for n, field in enumerate(query.group_order))
    ranked = [(f"o{n}", field.descending) for n, field in enumerate(query.group_order)] + [(k, False) for k in names]
    # Arrays and objects form groups by value, in no particular order. So later fields decide nothing among them.
    scalars = [f"jsonb_typeof({name}) NOT IN ('array', 'object')" for name, _ in ranked]
    order = ", ".join(
        sort_keys(f"(CASE WHEN {' AND '.join(['true', *scalars[:n]])} THEN {name} END)", descending)
        for n, (name, descending) in enumerate(ranked)
    )
    spellings = [f"SELECT DISTINCT {value_at(field.path)} FROM unnest(members) document" for field in fields]
    measures = [measure(selected, n) for n, selected in enumerate(query.select)]
    group, values = (", ".join(f"ARRAY({s})" for s in selects) for selects in (spellings, measures))
    return f"""
        WITH grouped AS (
            SELECT {", ".join(["array_agg(document) AS members", *names])}
            FROM (SELECT document {keys} FROM {grouped_matches(query)}) found GROUP BY {", ".join(names) or "()"}),
        chosen AS MATERIALIZED (SELECT * {chosen} FROM grouped),
        groups AS (SELECT members, rank() OVER ({order and "ORDER BY"} {order}) FROM chosen)
        SELECT to_jsonb(ARRAY(
            SELECT jsonb_build_object(
                'rank', rank, 'group', jsonb_build_array({group}), 'values', jsonb_build_array({values}),
                'skipped', jsonb_build_array({", ".join(skipped(m, n) for n, m in enumerate(query.select))}))
            FROM groups ORDER BY rank))"""
