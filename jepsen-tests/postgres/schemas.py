"""Generates schemas with rows, from PostgreSQL's types and from arrays, domains and composite types of them."""

import random
from dataclasses import dataclass, replace

SETUP = """CREATE SCHEMA "My; Schema"; CREATE SCHEMA extensions; SET search_path = public, extensions;
    CREATE EXTENSION citext; CREATE EXTENSION hstore SCHEMA extensions; CREATE EXTENSION ltree; CREATE EXTENSION cube;
    CREATE TYPE mood AS ENUM ('sad', 'so "so"'); CREATE TYPE floatrange AS RANGE (subtype = float8)"""
NAMES = ["id", "sort", "a.b", 'x"; --', "select", "Zoë", "t", "d", "r", "k", "value", "$$", "%s", "back\\slash"]
TEXT = ["a", "B/c%2F", '"Zoë"\\\n🦀', "NULL", "{a,b}", " (x) ", "007"]
ROWS = 9

# These can be keys.
ORDERED = {
    "smallint": ["-32768", "0", "7"],
    "integer": ["-2147483648", "-1", "2147483647"],
    "bigint": ["-9223372036854775808", "9007199254740993", "9223372036854775807"],
    "numeric": ["12345678901234567890.1234567890", "-0.10", "1e40"],
    "numeric(6,2)": ["1.5", "-9999.99"],
    "money": ["1.5", "-1000000"],
    "boolean": ["true", "false"],
    "text": TEXT,
    "varchar(20)": TEXT,
    "char(12)": TEXT,
    "citext": TEXT,
    "name": TEXT,
    '"char"': ["a", "1"],
    "bytea": ["\\x00ff", "\\x"],
    "date": ["2026-01-31", "infinity", "0044-03-15 BC"],
    "time": ["24:00", "01:02:03.456789"],
    "timetz": ["01:02+03", "23:59:59-12:30"],
    "timestamp": ["2026-01-01 12:00:00.5", "-infinity", "0044-03-15 BC"],
    "timestamptz": ["2026-01-01 12:00+02", "infinity", "12026-01-01 00:00:00.000001Z"],
    "interval": ["1 year -2 s", "-1 mon 2 days 3.5 s", "0"],
    "uuid": ["a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", "00000000-0000-0000-0000-000000000000"],
    "inet": ["::1", "10.0.0.1/8"],
    "cidr": ["10/8", "2001:db8::/32"],
    "macaddr": ["08002b010203", "ffffffffffff"],
    "macaddr8": ["08002b0102030405", "ffffffffffffffff"],
    "bit(3)": ["101", "000"],
    "varbit": ["1", "0010"],
    "oid": ["0", "4294967295"],
    "pg_lsn": ["0/0", "16/B374D848"],
    "mood": ["sad", 'so "so"'],
    "ltree": ["a.b", "c"],
    "int4range": ["[1,5]", "empty", "(,)"],
    "tstzrange": ["[2026-01-01 12:00+02,)", "empty"],
    "floatrange": ["[0.1,1e300)", "empty"],
    "datemultirange": ["{[2026-01-01,2026-02-01),[2027-01-01,)}", "{}"],
    "tsvector": ["a fat:2A cat", "'it''s'"],
    "tsquery": ["a & !(b | c:*)", "a <-> b"],
    "jsonb": ['{"a": null, "b": [1.10]}', '"text"', "[[1], 2]", "1e30", "true"],
    "hstore": ["a=>NULL", '"\\"\\\\"=>"=>", b=>""'],
}
OTHERS = {
    "real": ["NaN", "-Infinity", "0.1", "-0", "1e-45"],
    "float8": ["Infinity", "0.30000000000000004", "-0", "1.7976931348623157e308"],
    "numeric": ["NaN", "Infinity"],
    "text": [""],
    "hstore": [""],
    "json": ['{"b":\n 1.0,  "a": 1e2, "b": 2}', '"te\\u0078t"', "[]", "null"],
    "jsonb": ["null"],
    "jsonpath": ["$.a[*] ? (@ > 1)"],
    "xml": ["<a b='c'>é</a>", "text"],
    "point": ["(1,0.1)"],
    "line": ["{1,2,3}"],
    "lseg": ["[(0,0),(1,1)]"],
    "box": ["(1,1),(0,0)"],
    "path": ["[(0,0),(1,1)]"],
    "polygon": ["((0,0),(1,1),(1,0))"],
    "circle": ["<(0,0),1>"],
    "cube": ["(1,2),(3,4)"],
    "tid": ["(1,2)"],
    "xid8": ["18446744073709551615"],
    "pg_snapshot": ["10:20:10,14"],
    "regclass": ["pg_class", "information_schema.tables"],
    "regtype": ["integer", "mood"],
    "regconfig": ["english"],
}


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def identifier(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


@dataclass(frozen=True)
class Type:
    sql: str
    values: list[str]
    """As SQL expressions."""
    is_ambiguous: bool = False
    """Whether two of its values may have the same JSON."""
    is_array: bool = False


def base(sql: str, texts: list[str]) -> Type:
    return Type(sql, [f"{literal(text)}::{sql}" for text in texts], is_ambiguous=sql in ("json", "jsonb"))


KEYS = [base(*item) for item in ORDERED.items()]
BASES = [base(sql, ORDERED.get(sql, []) + OTHERS.get(sql, [])) for sql in ORDERED | OTHERS]


class Schema:
    """`statements` create and fill the `tables`. Each has the columns `serial` and `seen`."""

    def __init__(self, seed: int, tables: int | None) -> None:
        """Without a number of `tables`, there is one for each type of key, and one for a domain of it."""
        self.random = random.Random(seed)
        self.statements = [SETUP, "CREATE SEQUENCE numbers", "SELECT setval('numbers', 41)"]
        self.tables: dict[str, dict[str, Type]] = {}
        every_type = [*BASES, *map(self.array, BASES), *map(self.composite, BASES)]
        self.add_table("public.every_type", [base("int", [str(row) for row in range(ROWS)])], every_type)
        if tables is None:
            for number, key in enumerate([*KEYS, *map(self.domain, KEYS)]):
                self.add_table(f"public.t{number}", [key], [])
        for number in range(tables or 0):
            name = self.random.choice([f"public.t{number}", f'"My; Schema"."it\'s $$ {number}"'])
            keys = self.random.choices(KEYS, k=self.random.choice([1, 1, 2, 3]))
            keys = [self.domain(kind) if self.random.random() < 0.2 else kind for kind in keys]
            self.add_table(name, keys, [self.nested(3) for _ in range(self.random.randint(0, 8))])

    def value(self, kind: Type) -> str:
        return self.random.choice([*kind.values, f"NULL::{kind.sql}"])

    def array(self, kind: Type) -> Type:
        if kind.is_array:
            kind = replace(self.domain(kind), is_ambiguous=True)
        flat = f"ARRAY[{', '.join(kind.values)}, NULL]::{kind.sql}[]"
        return Type(f"{kind.sql}[]", [flat, f"ARRAY[{flat}, {flat}]", f"'{{}}'::{kind.sql}[]"], kind.is_ambiguous, True)

    def domain(self, kind: Type) -> Type:
        name = f"type{len(self.statements)}"
        self.statements.append(f"CREATE DOMAIN {name} AS {kind.sql}")
        return replace(kind, sql=name, values=[f"({value})::{name}" for value in kind.values])

    def composite(self, *kinds: Type) -> Type:
        name, members = f"type{len(self.statements)}", self.random.sample(NAMES, len(kinds))
        definitions = [f"{identifier(member)} {kind.sql}" for member, kind in zip(members, kinds, strict=True)]
        self.statements.append(f"CREATE TYPE {name} AS ({', '.join(definitions)})")
        values = [f"ROW({', '.join(map(self.value, kinds))})::{name}" for _ in range(3)]
        return Type(name, values, any(kind.is_ambiguous for kind in kinds))

    def nested(self, depth: int) -> Type:
        match self.random.randrange(4) if depth else 0:
            case 1:
                return self.array(self.nested(depth - 1))
            case 2:
                return self.domain(self.nested(depth - 1))
            case 3:
                return self.composite(self.nested(depth - 1), self.nested(depth - 1))
        return self.random.choice(BASES)

    def add_table(self, table: str, keys: list[Type], kinds: list[Type]) -> None:
        choice, names = self.random.choice, self.random.sample(NAMES, len(NAMES))
        names += [f"c{number}" for number in range(len(kinds))]
        self.tables[table] = columns = dict(zip(names, keys + kinds, strict=False))
        definitions = [f"{identifier(name)} {kind.sql}" for name, kind in columns.items()]
        key = [identifier(name) for name in names[: len(keys)]]
        definitions += [
            f"serial {choice(['serial', 'bigint GENERATED ALWAYS AS IDENTITY (START -5 INCREMENT -3 MAXVALUE 0)'])}",
            "twice bigint GENERATED ALWAYS AS (serial * 2) STORED",
            "seen timestamptz",
            f"PRIMARY KEY ({', '.join(key)})",
        ]
        create = f"CREATE TABLE {table} ({', '.join(definitions)})"
        if self.random.random() < 0.3:
            part = f"part{len(self.statements)}"
            create += f""" PARTITION BY LIST ({key[0]}); CREATE TABLE {part}_rest PARTITION OF {table} DEFAULT;
                CREATE TABLE {part} PARTITION OF {table} FOR VALUES IN ({keys[0].values[0]})"""
        self.statements += [create, f"CREATE INDEX ON {table} ({choice(key)} DESC, serial)"]
        for row in range(ROWS):
            # Columns go through all their values, and then NULL.
            values = [kind.values[row % len(kind.values)] for kind in keys]
            values += [[*kind.values, "NULL"][row % (len(kind.values) + 1)] for kind in kinds]
            self.statements.append(f"INSERT INTO {table} VALUES ({', '.join(values)}) ON CONFLICT DO NOTHING")
