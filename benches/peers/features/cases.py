"""What is measured. A call has the form that the drivers of `jepsen-tests/clients` take, without its collection.

The operations `import`, `export`, `index` and `expire` are for REST and the command line only.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from random import Random

from features import data
from features.data import DEPOTS, STATES, WORDS, Collection, Index, Json

READS = {"get", "batch_get", "list", "query", "count", "aggregate", "export", "watch"}
TEXT = ",".join(data.TEXT_FIELDS)
TOTALS = {"n": {"count": True}, "seq": {"sum": "seq"}, "edits": {"sum": "edits"}}
RAISE = {"field": "edits", "amount": 1}

BY_SEQ, BY_DEPOT, BY_STATE = Index(("seq",)), Index(("depot", "seq")), Index(("state",))
BY_LABEL, BY_WORDS = Index(("labels",), "array"), Index(data.TEXT_FIELDS, "words")
BY_TRACKING, BY_WEIGHT = Index(("tracking",), "unique"), Index(("carrier", "weight"))
FIVE = (BY_SEQ, BY_DEPOT, BY_STATE, BY_WEIGHT, BY_TRACKING)


@dataclass(frozen=True)
class Case:
    name: str
    collection: Collection
    # The call, or what makes the call with each number.
    call: Json | Callable[[Random, int], Json]
    times: int = 1
    # The callers that share the calls.
    lanes: int = 1
    # A job on which people wait, as opposed to a request.
    is_bulk: bool = False
    # A further read that must agree afterwards.
    check: Json | None = None

    def calls(self, share: float) -> list[Json]:
        """That share of the calls. Every system gets the same."""
        random, numbers = Random(self.name), range(max(self.lanes, int(self.times * share)))
        return [self.call(random, number) if callable(self.call) else self.call for number in numbers]


def op(name: str, **members: object) -> Json:
    return {"op": name, **members}


def query(*where: tuple[str, str, object], **members: object) -> Json:
    return op("query", where=where, **members)


def aggregate(*where: tuple[str, str, object], **members: object) -> Json:
    return op("aggregate", where=where) | {"select": TOTALS} | members


def put(document: Json) -> Json:
    return op("put", id=document["id"], document=document)


def batch(random: Random, number: int) -> Json:
    return op("batch_write", writes=[put(data.parcel(random, 100 * number + n)) for n in range(100)])


def some(random: Random, prefix: str, count: int) -> str:
    return f"{prefix}{random.randrange(count)}"


def documents() -> Iterator[Case]:
    depots, empty = Collection(data.depot, DEPOTS), Collection(data.parcel, 0)
    few = replace(depots, count=500)

    def transfer(random: Random, _: int) -> Json:
        pair = random.sample(range(few.count), 2)
        return op("transact", writes=[op("add", id=f"d{n}", **RAISE) for n in pair])

    def copy_counter(_: Random, number: int) -> Json:
        writes = [op("edit", id="d0", **RAISE), put({"id": f"new{number}", "seq": number})]
        return op("transaction", ids=["d0"], field="edits", writes=writes)

    yield Case("get", depots, lambda r, _: op("get", id=some(r, "d", DEPOTS)), 1000)
    yield Case(
        "batch-get", depots, lambda r, _: op("batch_get", ids=[f"d{n}" for n in r.sample(range(DEPOTS), 100)]), 40
    )
    yield Case("list", depots, op("list", page_size=1000), 3)
    yield Case("put", empty, lambda r, n: put(data.parcel(r, n)), 400)
    yield Case("put-five-indexes", replace(empty, indexes=FIVE), lambda r, n: put(data.parcel(r, n)), 300)
    yield Case("put-array-index", replace(empty, indexes=(BY_LABEL,)), lambda r, n: put(data.parcel(r, n)), 300)
    yield Case("put-word-index", replace(empty, indexes=(BY_WORDS,)), lambda r, n: put(data.review(r, n)), 200)
    yield Case("patch", few, lambda _, n: op("patch", id=f"d{n}", merge={"edits": n}), 400)
    yield Case("delete", few, lambda _, n: op("delete", id=f"d{n}"), 400)
    yield Case("hot-counter", few, op("add", id="d0", **RAISE), 800, lanes=16)
    yield Case("transaction", few, transfer, 300)
    yield Case("transaction-function", few, copy_counter, 160, lanes=8)
    for kilobytes, times in (20, 100), (900, 8):
        yield from large_documents(kilobytes, times)


def large_documents(kilobytes: int, times: int) -> Iterator[Case]:
    one = Collection(data.manifests(kilobytes), 1)
    yield Case(f"get-{kilobytes}kB", one, op("get", id="m0"), times)
    yield Case(f"put-{kilobytes}kB", one, lambda r, n: put(one.make(r, n)), times)
    yield Case(f"patch-{kilobytes}kB", one, lambda _, n: op("patch", id="m0", merge={"edits": n + 1}), times)
    yield Case(f"update-{kilobytes}kB", one, op("edit", id="m0", **RAISE), times)


def queries(scale: float) -> Iterator[Case]:
    count = int(100_000 * scale)
    depots = Collection(data.depot, DEPOTS)
    parcels = Collection(data.parcel, count, (BY_SEQ, BY_DEPOT, BY_STATE, BY_LABEL), depots=depots)
    large = Collection(data.manifests(20), int(400 * scale))
    newest: Json = {"order_by": "seq", "descending": True, "limit": 20}
    heaviest, everything = newest | {"order_by": "weight"}, ("seq", ">=", 0)
    top = newest | {"order_by": "load", "limit": 10}
    load = {"n": {"count": True}, "load": {"sum": "weight"}, "last": {"max": "seq"}}

    def among_depots(random: Random, _: int) -> Json:
        return query(("depot", "in", [f"d{n}" for n in random.sample(range(DEPOTS), 50)]), **newest)

    def expand(random: Random, _: int) -> Json:
        start = ("seq", ">=", random.randrange(count))
        return query(start, order_by="seq", limit=40, expand={"depot": ["name", "town"]})

    yield Case("query", parcels, lambda r, _: query(("depot", "=", some(r, "d", DEPOTS)), **newest), 300)
    yield Case("query-in", parcels, among_depots, 20)
    yield Case("query-array", parcels, lambda r, _: query(("labels", "contains", some(r, "l", data.LABELS))), 20)
    yield Case("query-expand", parcels, expand, 50)
    yield Case("query-pages", parcels, query(everything, order_by="seq", limit=5000, page_size=100))
    yield Case("count", parcels, op("count"), 10)
    yield Case("count-by-index", parcels, lambda r, _: op("count", where=[("state", "=", r.choice(STATES))]), 10)
    yield Case("sort-matches", parcels, query(("state", "=", "lost"), **heaviest))
    yield Case("aggregate-matches", parcels, aggregate(("state", "=", "lost"), group_by=["carrier"], select=load))
    yield Case("scan-20kB", large, query(("state", "=", "lost"), scan=True, fields=["id", "seq"]), 3)
    bulk = {
        "scan": query(("route.postcode", "<", "00120"), ("weight", ">=", 1_000_000), scan=True),
        "sort": query(scan=True, **heaviest),
        "aggregate-few-groups": aggregate(group_by=["carrier"], select=load),
        "aggregate-many-groups": aggregate(group_by=["depot"], select=load),
        "aggregate-top-of-all": aggregate(group_by=["tracking"], select={"load": {"sum": "weight"}}, **top),
        "aggregate-top-items": aggregate(group_by=[".items[].sku"], select={"load": {"sum": ".items[].qty"}}, **top),
        # A query can skip about 100,000 rows.
        "deep-page": query(everything, order_by="seq", skip=min(count // 3, 90_000), limit=20),
        "export": op("export"),
    }
    yield from (Case(name, parcels, call, is_bulk=True) for name, call in bulk.items())


def searches(scale: float) -> Iterator[Case]:
    reviews = Collection(data.review, int(20_000 * scale), (BY_WORDS,))
    best: Json = {"order_by": "MATCH", "descending": True, "limit": 20}

    def search(text: Callable[[Random], str], **members: object) -> Callable[[Random, int], Json]:
        return lambda random, _: query((TEXT, "words", text(random)), **members)

    yield Case("search-rare-word", reviews, search(lambda r: r.choice(WORDS[10_000:])), 100)
    yield Case("search-newest", reviews, search(lambda r: r.choice(WORDS[:200]), **best | {"order_by": "seq"}), 20)
    yield Case("search-prefix-ranked", reviews, search(lambda r: r.choice(WORDS[:500])[:3], **best), 20)
    two = search(lambda r: " ".join(r.sample(WORDS[:40], 2)), **best)
    check = aggregate((TEXT, "words", " ".join(WORDS[:2])))
    yield Case("search-two-words-ranked", reviews, two, 20, is_bulk=True, check=check)


def jobs(scale: float) -> Iterator[Case]:
    count = int(20_000 * scale)
    parcels, reviews = Collection(data.parcel, count), Collection(data.review, count // 2)
    in_waves, early = replace(parcels, indexes=(Index(("wave",)),)), [("wave", "<", 3)]
    trips = Collection(data.stop, max(count // 2, 2 * data.ITEMS_PER_TRIP), is_sorted=True)
    trip_count, events = trips.count // data.ITEMS_PER_TRIP, count // 10

    def build(name: str, collection: Collection, index: Index, test: tuple[str, str, object]) -> Case:
        return Case(name, collection, op("index", index=index), is_bulk=True, check=aggregate(test))

    yield Case("update-many", in_waves, op("update_many", where=early, **RAISE), is_bulk=True)
    yield Case("delete-many", in_waves, op("delete_many", where=early), is_bulk=True)
    yield build("build-index", replace(parcels, count=2 * count), BY_WEIGHT, ("carrier", "=", "c1"))
    yield build("build-unique-index", parcels, BY_TRACKING, ("tracking", "<", "1"))
    yield build("build-word-index", reviews, BY_WORDS, (TEXT, "words", WORDS[0]))
    empty, five = replace(parcels, count=0), replace(parcels, count=0, indexes=FIVE)
    yield Case("batch-write", empty, batch, count // 400)
    yield Case("batch-write-five-indexes", five, batch, count // 400, is_bulk=True)
    yield Case("import", empty, op("import", source=parcels))
    yield Case("import-five-indexes", five, op("import", source=parcels), is_bulk=True)
    yield Case("expiry", replace(parcels, indexes=(BY_SEQ,)), op("expire"), is_bulk=True)
    yield Case("list-partition", trips, lambda r, _: op("list", id=some(r, "t", trip_count), page_size=1000), 20)
    yield Case("delete-partition", trips, lambda _, n: op("delete_all", id=f"t{n}"), trip_count // 2)
    feed, queue = replace(parcels, count=events, indexes=(BY_SEQ,)), op("work", count=events, lease_ms=60_000)
    yield Case("watch", replace(feed, has_changes=True), op("watch", count=events) | {"from": "oldest"})
    yield Case("queue", replace(feed, is_queue=True), queue)


def cases(scale: float) -> list[Case]:
    return [*documents(), *queries(scale), *searches(scale), *jobs(scale)]
