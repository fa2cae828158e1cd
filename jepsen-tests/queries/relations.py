"""Random collections with references, and the same as PostgreSQL tables with foreign keys.

A plain field is a column, and an array is a link table. PostgreSQL decides what is refused, deleted and unset.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Any, NamedTuple

import meaning
from psql import Sql
from trial import Json, Key, Write

SORT_KEYS = ["1", "20", "x"]
IDS = 3
REFERENCES_MAX = 8
ON_DELETE = {"restrict": "NO ACTION", "cascade": "CASCADE", "unset": "SET NULL ({})"}
DEFERRED = "DEFERRABLE INITIALLY DEFERRED"

# Runs the steps as one unit. It goes on after a missing row, because another shard may report its own refusal first.
ATTEMPT = """
CREATE FUNCTION attempt(steps jsonb, list_broken text) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE step jsonb; is_there boolean; is_absent boolean := false; broken jsonb; is_violated boolean := false;
BEGIN
  BEGIN
    FOR step IN SELECT jsonb_array_elements(steps) LOOP
      EXECUTE step ->> 'guard' INTO is_there;
      IF is_there THEN EXECUTE step ->> 'sql';
      ELSIF (step -> 'required')::boolean THEN is_absent := true;
      END IF;
    END LOOP;
    EXECUTE list_broken INTO broken;
    SET CONSTRAINTS ALL IMMEDIATE;
    IF is_absent THEN RAISE no_data_found; END IF;
  EXCEPTION
    WHEN foreign_key_violation THEN is_violated := true;
    WHEN no_data_found THEN NULL;
  END;
  RETURN jsonb_build_array(is_absent, is_violated, broken);
END $$"""


@dataclass(frozen=True)
class Table:
    name: str
    is_sorted: bool

    def keys(self, id_: str) -> list[Key]:
        return [Key(self.name, id_, sort) for sort in (SORT_KEYS if self.is_sorted else [""])]


@dataclass(frozen=True)
class Reference:
    name: str
    source: Table
    field: str
    target: Table
    # Without one, it is only declared.
    action: str | None
    is_array: bool

    @property
    def is_stored(self) -> bool:
        return self.field not in ("id", "sort")

    @property
    def relation(self) -> str:
        return f"{self.source.name}_{self.name}"

    @property
    def definition(self) -> Json:
        return {"field": self.field, "to": self.target.name} | ({"onDelete": self.action} if self.action else {})

    def statements(self) -> list[str]:
        """They end with a view of its edges: what each row names, joined with the target."""
        source, target, links = self.source.name, self.target.name, f"{self.relation}_links"
        holder, column, position = (links, "key", "position") if self.is_array else (source, self.field, "0")
        join = f"(t.id, t.sort) = (s.id, s.{column})" if self.target.is_sorted else f"t.id = s.{column}"
        made = []
        if self.is_array:
            made.append(f"""CREATE TABLE {links} (id text, sort text, position int, key text,
                FOREIGN KEY (id, sort) REFERENCES {source} ON DELETE CASCADE)""")
        elif self.is_stored:
            made.append(f"ALTER TABLE {source} ADD {column} text")
        if self.is_array:
            # A document stays while it names another target, and its link then breaks the foreign key.
            is_other = "l.key <> s.sort" if source == target else "true"
            made.append(f"""CREATE FUNCTION {links}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                DELETE FROM {source} s
                WHERE (s.id, s.sort) IN (SELECT id, sort FROM {links} WHERE (id, key) = (OLD.id, OLD.sort))
                AND NOT EXISTS (SELECT FROM {links} l JOIN {target} t ON (t.id, t.sort) = (l.id, l.key)
                    WHERE (l.id, l.sort) = (s.id, s.sort) AND {is_other});
                RETURN NULL; END $$""")
        view = f"""CREATE VIEW {self.relation} AS
            SELECT s.id, s.sort, {position} AS position, s.{column} AS key, t.id AS target_id, t.sort AS target_sort
            FROM {holder} s LEFT JOIN {target} t ON {join}"""
        return [*made, *self.enforcement(), view]

    def enforcement(self, replaces: "Reference | None" = None) -> list[str]:
        if not self.action:
            return []
        target, links = self.target.name, f"{self.relation}_links"
        holder, column = (links, "key") if self.is_array else (self.source.name, self.field)
        own, theirs = (f"id, {column}", "id, sort") if self.target.is_sorted else (column, "id")
        made = [f"ALTER TABLE {holder} DROP CONSTRAINT {self.name}"] if replaces else []
        # Unsetting an element deletes its link. No foreign key can delete the link's owner, so a trigger does.
        action = {"cascade": "restrict", "unset": "cascade"}.get(self.action) if self.is_array else None
        made.append(f"""ALTER TABLE {holder} ADD CONSTRAINT {self.name} FOREIGN KEY ({own}) REFERENCES {target} ({theirs})
            ON DELETE {ON_DELETE[action or self.action].format(column)} {DEFERRED}""")
        if self.is_array and replaces and replaces.action == "cascade":
            made.append(f"DROP TRIGGER {links} ON {target}")
        if self.is_array and self.action == "cascade":
            made.append(f"CREATE TRIGGER {links} AFTER DELETE ON {target} FOR EACH ROW EXECUTE FUNCTION {links}()")
        return made


def generate(random: Random, prefix: str) -> tuple[list[Table], list[Reference]]:
    """Few tables with many references, so that cycles, chains and diamonds are common."""
    unsorted = [Table(f"{prefix}u{n}", False) for n in range(random.randint(1, 2))]
    with_sort = [Table(f"{prefix}s{n}", True) for n in range(random.randint(2, 4))]
    tables = unsorted + with_sort
    references: list[Reference] = []
    # Where many references restrict, hardly any cascade is applied.
    restricts = ["restrict"] * random.randrange(3)
    for number, kind in enumerate(["owner"] * 2 + ["item"] * 6 + [random.choice(["item", "sort"])] + ["declared"] * 2):
        source, field, target = random.choice(with_sort * 2 + unsorted), f"f{number}", random.choice(with_sort)
        action: str | None = random.choice(["cascade"] * 4 + ["unset"] * 3 + restricts)
        if kind in ("owner", "sort"):
            action = random.choice(["cascade"] * 6 + restricts)
        if kind == "owner":
            field, target = "id", random.choice(unsorted)
        elif kind == "sort":
            source, field = random.choice(with_sort), "sort"
        elif kind == "declared":
            action, target = None, random.choice(tables)
        is_array = kind in ("item", "declared") and random.random() < 0.4
        siblings = [other for other in references if other.source == source]
        is_repeated = any((other.field, other.target) == (field, target) for other in siblings)
        # A key that names its own document says nothing.
        if len(siblings) < REFERENCES_MAX and not is_repeated and not (field in ("id", "sort") and source == target):
            references.append(Reference(f"ref{number:02}", source, field, target, action, is_array))
    return tables, references


class Edge(NamedTuple):
    reference: Reference
    source: Key
    target: Key


@dataclass
class State:
    # As a get shows them.
    documents: dict[Key, Json]
    # For each document and reference's name: the target or None, or a list of those.
    joined: dict[Key, dict[str, Key | list[Key | None] | None]]
    # Of the enforced references.
    edges: list[Edge]


@dataclass
class Verdict:
    # A document that a write needs is missing.
    is_absent: bool
    # The references that the unit would leave dangling.
    broken: list[str]


def literal(value: Any) -> str:
    return "NULL" if value is None else meaning.text(str(value))


def jsonb(value: Any) -> str:
    return f"{literal(json.dumps(value))}::jsonb"


class Schema:
    """Creates its tables. No other schema has its names or ids, so several can share the servers."""

    def __init__(self, sql: Sql, random: Random, number: int) -> None:
        self.sql, self.name = sql, f"c{number}"
        self.ids = [str(100 * (number + 1) + n) for n in range(IDS)]
        self.tables, self.references = generate(random, self.name)
        made = [
            f"CREATE TABLE {table.name} (id text {'' if table.is_sorted else 'UNIQUE'}, sort text, body jsonb, "
            "PRIMARY KEY (id, sort))"
            for table in self.tables
        ]
        made += [statement for reference in self.references for statement in reference.statements()]
        broken = " UNION ".join(
            f"SELECT '{it.name}' AS name FROM {it.relation} WHERE key IS NOT NULL AND target_id IS NULL"
            for it in self.references
            if it.action
        )
        relations = [table.name for table in self.tables] + [reference.relation for reference in self.references]
        rows = ", ".join(f"'{name}', (SELECT coalesce(jsonb_agg(r), '[]') FROM {name} r)" for name in relations)
        # As functions, they are planned only once.
        for name, value in (
            ("broken", f"(SELECT coalesce(jsonb_agg(name), '[]') FROM ({broken}) names)"),
            ("rows", f"jsonb_build_object({rows})"),
        ):
            body = f"$$ BEGIN RETURN {value}; END $$"
            made.append(f"CREATE FUNCTION {self.name}_{name}() RETURNS jsonb LANGUAGE plpgsql AS {body}")
        sql("; ".join([*made, "SELECT 1"]))

    def change(self, name: str, action: str | None) -> None:
        """Gives an enforced reference another action."""
        position, old = next((position, it) for position, it in enumerate(self.references) if it.name == name)
        new = self.references[position] = replace(old, action=action)
        self.sql("; ".join([*new.enforcement(old), "SELECT 1"]))

    def references_of(self, collection: str) -> list[Reference]:
        return [reference for reference in self.references if reference.source.name == collection]

    def keys(self, id_: str) -> list[Key]:
        return [key for table in self.tables for key in table.keys(id_)]

    def step(self, write: Write) -> Json:
        key, body = write.key, write.body or {}
        table, own = key.collection, f"{literal(key.id)}, {literal(key.sort)}"
        where = f"WHERE (id, sort) = ({own})"
        written = [
            it for it in self.references_of(table) if it.is_stored and (write.action == "put" or it.field in body)
        ]
        columns = {it.field: literal(body.get(it.field)) for it in written if not it.is_array}
        if write.action == "delete":
            # Deleting a version that the transaction has read always cascades, even if an earlier cascade has taken it.
            back = f"INSERT INTO {table} (id, sort, body) VALUES ({own}, '{{}}') ON CONFLICT DO NOTHING"
            made = [back] * write.needs_document + [f"DELETE FROM {table} {where}"]
        elif write.action == "put":
            columns["body"] = jsonb(body)
            row = f"(id, sort, {', '.join(columns)}) VALUES ({own}, {', '.join(columns.values())})"
            replaced = ", ".join(f"{name} = excluded.{name}" for name in columns)
            made = [f"INSERT INTO {table} {row} ON CONFLICT (id, sort) DO UPDATE SET {replaced}"]
        else:
            removed = "".join(f" - '{name}'" for name, value in body.items() if value is None)
            columns["body"] = f"(body || {jsonb(body)}){removed}"
            made = [f"UPDATE {table} SET {', '.join(f'{name} = {value}' for name, value in columns.items())} {where}"]
        for reference in (it for it in written if it.is_array):
            made.append(f"DELETE FROM {reference.relation}_links {where}")
            for position, value in enumerate(body.get(reference.field) or []):
                made.append(f"INSERT INTO {reference.relation}_links VALUES ({own}, {position}, {literal(value)})")
        creates = write.action == ("delete" if write.needs_document else "put")
        guard = "SELECT true" if creates else f"SELECT EXISTS (SELECT FROM {table} {where})"
        return {"guard": guard, "required": not write.if_exists, "sql": "; ".join(made)}

    def attempt(self, writes: Sequence[Write]) -> Verdict:
        steps = jsonb(list(map(self.step, writes)))
        is_absent, is_violated, broken = json.loads(self.sql(f"SELECT attempt({steps}, 'SELECT {self.name}_broken()')"))
        assert is_violated == bool(broken), f"the foreign keys and the joins disagree on {writes}: {broken}"
        return Verdict(is_absent, broken)

    def state(self, supposing: Sequence[Write] = ()) -> State:
        """As it is, or as it would be after an attempt of these writes."""
        query = f"SELECT {self.name}_rows()"
        if supposing:
            steps = jsonb(list(map(self.step, supposing)))
            query = f"BEGIN; DO $$ BEGIN PERFORM attempt({steps}, 'SELECT 1'); END $$; {query}; ROLLBACK"
        rows, state = json.loads(self.sql(query)), State({}, {}, [])
        for table in self.tables:
            for row in rows[table.name]:
                key = Key(table.name, row["id"], row["sort"])
                state.documents[key], state.joined[key] = key.members | row["body"], {}
        for reference in self.references:
            edges = sorted(rows[reference.relation], key=lambda edge: edge["position"])
            for key in (key for key in state.documents if key.collection == reference.source.name):
                add_edges(state, reference, key, [edge for edge in edges if (edge["id"], edge["sort"]) == key[1:]])
        return state


def add_edges(state: State, reference: Reference, key: Key, edges: list[Json]) -> None:
    """A row's body is as it was written. The columns and links say what has been unset since."""
    document, field = state.documents[key], reference.field
    targets = [
        None if edge["target_id"] is None else Key(reference.target.name, edge["target_id"], edge["target_sort"])
        for edge in edges
    ]
    if isinstance(document.get(field), list):
        document[field] = [document[field][edge["position"]] for edge in edges]
        state.joined[key][reference.name] = targets
    else:
        if document.get(field) is not None and edges[0]["key"] is None:
            del document[field]
        state.joined[key][reference.name] = targets[0] if targets else None
    state.edges += [Edge(reference, key, target) for target in targets if target and reference.action]
