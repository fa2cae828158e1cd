"""The collections under test: the sample records, and generated documents with the values that those lack."""

from pathlib import Path
from random import Random

from exact import Json, Scalar, dumps, loads, number
from model import Collection, Document, Field, Index, Key

SAMPLES = Path(__file__).resolve().parents[1] / "data/jsonplaceholder"
GENERATED_DOCUMENTS = 400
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
VALUES: dict[str, list[Scalar]] = {"string": STRINGS, "number": NUMBERS, "boolean": [False, True]}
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


def generated(random: Random, name: str, is_sorted: bool) -> Collection:
    def key(serial: int) -> Key:
        return (f"p{serial % PARTITIONS}", f"é{serial}") if is_sorted else (f"d{serial}", "")

    indexes = [Index(fields, partition=is_sorted and random.random() < 0.7) for fields in GENERATED_INDEXES]
    # As many as a collection can have.
    for array, count in ((False, 3), (True, 1)):
        fitting = [i for i in indexes if not i.partition and any(field.array for field in i.fields) == array]
        for index in random.sample(fitting, min(count, len(fitting))):
            indexes[indexes.index(index)] = Index(index.fields, is_global=True)
    documents = {key(serial): document(random) for serial in range(GENERATED_DOCUMENTS)}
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
