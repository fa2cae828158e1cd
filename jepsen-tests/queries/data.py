"""The collections under test: the sample records, and generated documents with the values that those lack."""

from collections.abc import Callable
from dataclasses import replace
from datetime import datetime, timedelta, timezone
from pathlib import Path
from random import Random

from exact import Json, Scalar, dumps, loads, number
from model import Collection, Comparison, Document, Field, Index, Key

SAMPLES = Path(__file__).resolve().parents[1] / "data/jsonplaceholder"
PARTITIONS = 6

# UTF-16 would sort the last two the other way round, and a locale would mix the cases and accents.
STRINGS: list[Scalar] = [
    *["", " ", "a", "A", "aa", "ab", "aB", "a b", "b", "Z", "_", "1", "10", "true", "null", "a\x01", "a\n", "'\"\\"],
    *["x)OR(y", "e\u0301", "é", "É", "ß", "日本語", "\uffee", "🦀"],
]
# Several are spellings of one value, and several differ by less than a 64-bit float can tell.
NUMBERS: list[Scalar] = [
    number(text)
    for text in (
        *["0", "-0.0", "1", "1.0", "10e-1", "-1", "2", "9", "10", "1E1", "100", "-10", "-1.5", "-1.25", "0.1", "0.3"],
        *["0.30000000000000004", "0.10000000000000000001", "9007199254740992", "9007199254740993"],
        *["18446744073709551616", "-9223372036854775809", "123456789012345678901234567890.1234567891"],
        *["1e300", "-1e300", "1e-300", "-1e-300"],
    )
]
# Text that looks like syntax, and letters whose cases differ in length, or of which there are three.
WORDS = [
    *["a", "A", "ab", "aba", "k", "K", "\u212a", "s", "S", "\u017f", "ss", "ß", "\u1e9e", "é", "É", "e", "e\u0301"],
    *["Σ", "ς", "\u03c3", "Ж", "ж", "\u023a", "\u2c65", "𐐀", "𐐨", "日", "🦀", "\U0010fffd", " ", "\n"],
    *["i", "I", "İ"],
    *["%", "_", "\\", "\\%", "100%", ".*", "[a]", '" OR a != "'],
]
ODD_NAMES = ["example.org", "", ".", "a[0]", "0", "[]", '"]["', "\\", "a, b desc", ") OR (", "é\n"]
INSTANTS = [
    *["1600-02-29", "1969-12-31T23:59:59.999999", "1970-01-01", "2024-02-29T23:30", "2026-02-28T23:59:59.5"],
    *["2026-03-01", "2026-03-01T00:00:00.000001", "2026-03-01T08:00", "2026-03-01T08:00:01", "2026-03-01T09:00"],
    *["2026-03-29T01:00", "2026-12-31T23:59:59", "2300-01-01T00:00:00.000001", "9999-12-30"],
]
NO_TIMES: list[Scalar] = [
    *["2026-02-29", "2026-13-01T00:00:00Z", "2026-03-01T25:00:00Z", "2026-03-01 or so", "2026-03-01T08:61Z"],
    *["now", "1772352000"],
    *[number("1772352000"), number("1772352000000")],
]


def spellings(instant: str) -> list[str]:
    utc = datetime.fromisoformat(f"{instant}Z" if "T" in instant else f"{instant}T00:00Z")
    local = [utc.astimezone(timezone(timedelta(hours=hours))).isoformat() for hours in (0, 1, 2, -8, 5.5, 14)]
    bare = local[0].removesuffix("+00:00")
    spaced = bare.replace("T", " ")
    return [
        *local,
        *[instant, bare, f"{bare}Z", f"{spaced}+00", f"{spaced} UTC", f"{utc:%Y-%m-%dT%H:%M:%S.%f}000Z"],
        *[local[2].replace("+02:00", "+0200"), f"{local[4]}[Asia/Kolkata]", local[3].replace(":00-08:00", "-08")],
        local[3].replace("T", " ").replace("-08:00", " -0800 -08"),
        local[4].replace("T", " ").replace("+05:30", " +0530 +0530"),
    ]


TIMES = [spelling for instant in INSTANTS for spelling in spellings(instant)]
VALUES: dict[str, list[Scalar]] = {
    "string": STRINGS,
    "number": NUMBERS,
    "boolean": [False, True],
    "timestamp": [*TIMES],
}
SCALARS = [*STRINGS, *NUMBERS, *[False, True, None] * 5]

TEXT, AMOUNT, FLAG = Field("text"), Field("amount", "number"), Field("flag", "boolean")
CITY, LEVEL = Field("place.city"), Field("place.geo.level", "number")
TAGS, SIZES = Field("tags", array=True), Field("place.sizes", "number", array=True)
NAME, LABELS = Field("name", ignore_case=True), Field("labels", array=True, ignore_case=True)
# No index has these, so they hold any type.
MIXED = ["mixed", "place.mixed", "odd name", "größe"]


def descending(field: Field) -> Field:
    return Field(field.path, field.type, field.array, True, field.ignore_case)


GENERATED_INDEXES = [
    (TEXT, AMOUNT),
    (descending(AMOUNT), CITY),
    (FLAG, descending(TEXT), LEVEL),
    (CITY, FLAG, descending(LEVEL), descending(TEXT)),
    (TAGS, descending(AMOUNT), TEXT),
    (LEVEL, descending(SIZES), CITY),
    (SIZES,),
    (descending(NAME), AMOUNT),
    (LABELS,),
    (FLAG, descending(Field("id"))),
    (Field("id"), TEXT),
]

AT, DATES = Field("at", "timestamp"), Field("dates", "timestamp", array=True)
TITLE, AUTHOR = Field("title"), Field("author", ignore_case=True)
STATE, PRICE = Field("state"), Field("price", "number")
SKUS, QUANTITY = Field(".lines[].sku", array=True), Field(".lines[0].qty", "number")
HITS = Field('.hits["example.org"]', "number")
LOGGED, NICK, RANK = Field("logged"), Field("nick"), Field("rank", "number")
# Only the partial indexes start with `state`, `price`, `nick` or `rank`, so no other can serve their queries.
EVENT_INDEXES = [
    Index((AT, TITLE)),
    Index((TITLE, descending(AT))),
    Index((descending(AUTHOR), QUANTITY)),
    Index((DATES,)),
    Index((SKUS, AT)),
    Index((HITS, descending(TITLE))),
    Index((LOGGED,)),
    Index((NICK,), where=(Comparison("nick", "!=", ("",)),)),
    Index((RANK,), where=(Comparison("state", "IN", ("new", "paid")), Comparison("price", ">=", (number("-1"),)))),
    Index((STATE, AT), where=(Comparison("deletedAt", "=", (None,)),)),
    Index((PRICE,), where=(Comparison("open", "=", (True,)), Comparison("note", "IS", ("STRING",)))),
]


def anything(random: Random, depth: int = 0) -> Json:
    match random.randrange(8 if depth < 2 else 1):
        case 1 | 2:
            return [anything(random, depth + 1) for _ in range(random.randrange(4))]
        case 3:
            return {name: anything(random, depth + 1) for name in random.sample(["x", "y", "0"], random.randrange(3))}
        case _:
            return random.choice(SCALARS)


def indexable(random: Random, field: Field) -> Json:
    values = [*VALUES[field.type], None]
    if field.array:
        return None if random.random() < 0.1 else list(random.choices(values, k=random.randrange(7)))
    return random.choice(values)


def document(random: Random) -> Document:
    fields = [TEXT, AMOUNT, FLAG, CITY, LEVEL, TAGS, SIZES, NAME, LABELS]
    members = [(field.path, indexable(random, field)) for field in fields]
    members += [(path, anything(random)) for path in MIXED]
    made: Document = {}
    for path, value in random.sample(members, random.choice([0, 3, 9, 11, 12, 13, 13])):
        *parents, name = path.split(".")
        parent: Json = made
        for step in parents:
            assert isinstance(parent, dict)
            parent = parent.setdefault(step, {})
        assert isinstance(parent, dict)
        parent[name] = value
    if random.random() < 0.1:
        # A path leads only through objects.
        made["place"] = random.choice([None, "a", {}, [made.get("place")]])
    return made


def event(random: Random) -> Document:
    """Has times, text for patterns, and members that only a path with a dot reaches."""

    def phrase() -> Json:
        return "".join(random.choices(WORDS, k=random.randrange(5)))

    def line() -> Json:
        parts: Json = [{"no": random.choice(NUMBERS[:8])} for _ in range(random.randrange(3))]
        return some({"sku": random.choice([*STRINGS[:6], None]), "qty": indexable(random, QUANTITY), "parts": parts})

    def some(members: Document) -> Document:
        return {name: value for name, value in members.items() if random.random() < 0.85}

    def mostly(value: Json) -> Json:
        return value if random.random() < 0.8 else anything(random)

    hits = {name: anything(random, 1) for name in random.sample(ODD_NAMES[1:], 4)}
    made: Document = {
        **{field.path: indexable(random, field) for field in (AT, DATES, PRICE, NICK, RANK)},
        **{name: random.choice(SCALARS) for name in ("like", "is", "timestamp")},
        "title": phrase(),
        "author": phrase(),
        "note": mostly(phrase()),
        "state": random.choice(["new", "paid", "sent", None]),
        "open": mostly(True),
        "seen": mostly(random.choice(TIMES if random.random() < 0.7 else NO_TIMES)),
        "logged": random.choice(TIMES),
        "deletedAt": random.choice([None, None, False, random.choice(TIMES)]),
        "lines": mostly([mostly(line()) for _ in range(random.randrange(4))]),
        "hits": mostly(hits | {"example.org": indexable(random, HITS)}),
        "place.city": random.choice(STRINGS),
    }
    return some(made)


# The generated collections: whether each is sorted, its size, its indexes and its documents.
GENERATED: dict[str, tuple[bool, int, list[Index], Callable[[Random], Document]]] = {
    "things": (False, 400, [Index(fields) for fields in GENERATED_INDEXES], document),
    "items": (True, 400, [Index(fields) for fields in GENERATED_INDEXES], document),
    "events": (False, 150, EVENT_INDEXES, event),
    "entries": (True, 150, EVENT_INDEXES, event),
}


def generated(random: Random, name: str) -> Collection:
    is_sorted, size, indexes, make = GENERATED[name]
    documents: dict[Key, Document] = {}
    for serial in range(size):
        # A filter sees a document's own `id`. That can be a number, which only in an unsorted collection is the key.
        own: Document = {"id": number(str(serial))} if make is event and serial % 5 == 0 else {}
        id_ = str(serial) if own or serial % 7 == 0 else f"d{serial}"
        key = (f"p{serial % PARTITIONS}", f"é{serial}") if is_sorted else (id_, "")
        documents[key] = make(random) | own

    indexes = [replace(index, partition=is_sorted and random.random() < 0.7) for index in indexes]
    # As many as a collection can have.
    for array, count in ((False, 3), (True, 1)):
        fitting = [i for i in indexes if not i.partition and any(field.array for field in i.fields) == array]
        for index in random.sample(fitting, min(count, len(fitting))):
            indexes[indexes.index(index)] = replace(index, is_global=True)
    return Collection(name, is_sorted, indexes, documents)


def sample(name: str, owner: str | None, *indexes: Index) -> Collection:
    """With an `owner`, that field is the id and the record's own id is the sort key."""
    records = map(loads, (SAMPLES / f"{name}.ndjson").read_text().splitlines())
    documents = {
        (dumps(record[owner]), dumps(record["id"])) if owner else (dumps(record["id"]), ""): record
        for record in records
    }
    return Collection(name, owner is not None, list(indexes), documents)


def samples() -> list[Collection]:
    user, own, title = Field("userId", "number"), Field("id", "number"), Field("title")
    done = Field("completed", "boolean")
    return [
        sample("users", None, Index((Field("address.geo.lat"), descending(Field("company.name"))))),
        sample("posts", "userId", Index((user, descending(own))), Index((Field("body"),), partition=True)),
        sample(
            "albums",
            "userId",
            Index((user, own), unique=True, is_global=True),
            Index((descending(title),), partition=True),
        ),
        sample("todos", "userId", Index((user, done, title)), Index((done, descending(title)), partition=True)),
        sample(
            "comments",
            None,
            Index((Field("email", ignore_case=True),), unique=True),
            Index((Field("postId", "number"), Field("name"))),
        ),
        sample("photos", None, Index((Field("albumId", "number"), title))),
    ]
