"""Compares word searches, and groups by array elements, with a brute-force model, while the documents change.

The same documents are in four collections, which are searched in a scan and through each kind of word index.
"""

import json
import tempfile
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import words
from check import BATCH_SIZE, Borough
from cluster import dev
from trial import (
    Coverage,
    Json,
    Key,
    Write,
    WriteMany,
    batch,
    check_replicas,
    expect,
    items,
    new_key,
    pages,
    parser_of,
)

FIELDS = ["subject", "body", "names", "meta.note"]
IDS = ["a", "b", "c"]
SLOTS = 90
INDEX = "text"
# Each kind of text, with words that differ in little.
VOCABULARY = {
    "case": "log Log LOGIN logs blog Logging lo a A I 42 4242 x86 v2",
    "accents": "café CAFE cafe\u0301 caféine Straße STRASSE Ærø aero Łódź lodz İstanbul ıslak Việt viet ﬁne ＬＯＧ",
    "Greek": "ΟΔΟΣ οδός οδοσήμανση Άλφα αλφα ἄλφα ΐσα",
    "Cyrillic": "Москва МОСКВА моск мой мои ёлка елка Київ",
    "CJK": "東京 京都 東京都 東 京 都 大阪東京 とうきょう トウキョウ ﾄｳｷｮｳ ラーメン 서울 서울특별시 울 log東京42 𠮷野家",
    "Thai": "ภาษาไทย ไทย ภาษา ไ กรุงเทพ น้ำ",
    "other scripts": "हिन्दी हिंदी שלום שָׁלוֹם مرحبا محمد مُحَمَّد أحمد احمد",
    "equivalent": "\u09b8\u09ae\u09df \u09b8\u09ae\u09af\u09bc \uf900 \u8c48 ก\u0e48\u0e38 ก\u0e38\u0e48",
    "like Thai": "ພາສາລາວ ລາວ ភាសាខ្មែរ ខ្មែរ ភាសា\u200bខ្មែរ မြန်မာစာ စာ",
    "joiners": "dont don log's log\u2019s b\u00adlog l'b\u00adlog log\u200cin п\u02bcять пять",
    "punctuation": 'e-mail don\'t a.b@example.com C++ 100% snake_case "log" back\\slash (x86) AND NOT 3.14 😀log',
    "long word": " ".join(stem + end for stem in ("w" * 31, "w" * 70, "ж" * 40, "w" * 1200) for end in ("", "a", "ab")),
}
KINDS = {word: kind for kind, text in VOCABULARY.items() for word in text.split(" ")}
SEPARATORS = [" "] * 8 + [", ", "\n", "-", "。", "\u00a0", "\u0000", ""]
TAGS = ["red", "Red", "green", "", "東京", 1, 2, True, None]
COVERED = [
    *VOCABULARY,
    *["prefix", "several words", "several fields", "no words", "no match", "long text", "longest text"],
    *["scan", "collection index", "partition index", "unsorted index", "AND", "OR", "NOT", "two searches"],
    *["order", "whole word first", "earlier field first", "equal match", "paged", "total", "changed between pages"],
    *["if true", "if false", "element groups", "group of no elements", "groups of a search", "few partitions"],
    *["updateMany", "deleteMany"],
]


@dataclass(frozen=True)
class Copy:
    """A collection that has all the documents."""

    name: str
    is_sorted: bool
    # Of its word index.
    scope: str | None
    covers: str

    def key(self, slot: int) -> Key:
        id_ = IDS[slot % len(IDS)]
        return Key(self.name, id_, f"k{slot}") if self.is_sorted else Key(self.name, f"{id_}{slot}")


COPIES = [
    Copy("scanned", True, None, "scan"),
    Copy("whole", True, "collection", "collection index"),
    Copy("parts", True, "partition", "partition index"),
    Copy("unsorted", False, "collection", "unsorted index"),
]


def values(document: Json, fields: list[str]) -> list[Any]:
    return [document.get("meta", {}).get("note") if name == "meta.note" else document.get(name) for name in fields]


@dataclass(frozen=True)
class Search:
    fields: list[str]
    text: str

    def __str__(self) -> str:
        return f"WORDS({', '.join(self.fields)}) MATCH {json.dumps(self.text, ensure_ascii=len(self.text) % 2 == 0)}"

    def hits(self, document: Json) -> list[words.Hit]:
        return words.hits(self.text, values(document, self.fields))

    def holds(self, document: Json) -> bool:
        return bool(self.hits(document))


@dataclass(frozen=True)
class Query:
    search: Search
    # How the search is combined with other conditions.
    form: str
    filter: str
    holds: Callable[[Json], bool]
    order: str
    partition: str | None
    has_total: bool

    @property
    def needs_every_word(self) -> bool:
        return self.form not in ("OR", "NOT")

    def is_indexed_in(self, copy: Copy) -> bool:
        names_partitions = self.partition is not None or self.form == "few partitions"
        return self.needs_every_word and (copy.scope == "collection" or (copy.scope == "partition" and names_partitions))

    def copies(self) -> list[Copy]:
        return [copy for copy in COPIES if copy.is_sorted or not (self.partition or self.form == "few partitions")]


class Run:
    def __init__(self, borough: Borough, random: Random) -> None:
        self.borough, self.random, self.coverage = borough, random, Coverage(COVERED)
        self.documents: dict[int, Json] = {}

    def phrase(self, count: int) -> str:
        kinds = self.random.choices(list(VOCABULARY), [6, 4, 2, 2, 4, 2, 2, 1, 1, 3, 2, 1], k=count)
        chosen = [self.random.choice(VOCABULARY[kind].split(" ")) for kind in kinds]
        return "".join(word + self.random.choice(SEPARATORS) for word in chosen).removesuffix(" ")

    def field(self) -> Any:
        random = self.random
        # The longer kind has more words than an index gives rows to.
        if random.random() < 0.01:
            return " ".join(f"n{n}" for n in range(random.choice([1010, 1010, 5100]))) + " " + self.phrase(5)
        odd = [None, 42, -4242, 4.2, True, {"log": "log"}, [42, ["log"], "blog"], ""]
        return random.choice(
            [self.phrase(random.randint(1, 6))] * 5 + [[self.phrase(2), self.phrase(1)], random.choice(odd)]
        )

    def document(self, slot: int) -> Json:
        random = self.random
        document = {name: self.field() for name in FIELDS[:3] if random.random() < 0.8}
        if random.random() < 0.5:
            document["meta"] = {"note": self.field()}
        if random.random() < 0.9:
            document["tags"] = random.choice([random.choices(TAGS, k=random.randrange(5))] * 9 + [None])
        # No two have the same `n`, so an order by it has no ties.
        return document | {"slot": slot, "n": random.randrange(1000) * 1000 + slot, "open": random.random() < 0.6}

    def write(self, changes: dict[int, Json | None], is_patch: bool = False) -> None:
        """None deletes the document."""

        def send(copy: Copy) -> None:
            writes = [
                Write("delete" if body is None else "patch" if is_patch else "put", copy.key(slot), body)
                for slot, body in changes.items()
            ]
            for start in range(0, len(writes), BATCH_SIZE):
                response = self.borough.send(*batch(writes[start : start + BATCH_SIZE]), key=new_key())
                expect(response.status, 200, response.text)
                expect([it for it in response.json()["items"] if it["status"] >= 300], [], f"writes to {copy.name}")

        with ThreadPoolExecutor() as pool:
            list(pool.map(send, COPIES))
        for slot, body in changes.items():
            old = self.documents.pop(slot, {})
            if body is not None:
                merged = {name: it for name, it in (old | body).items() if it is not None or name not in body}
                self.documents[slot] = merged if is_patch else body

    def change(self, count: int) -> set[int]:
        """Returns the slots that it wrote."""
        random = self.random
        if random.random() < 0.4:
            slots = random.sample(sorted(self.documents), count)
            patches: list[Json] = [{"subject": None}, {"open": False}, *({"body": self.phrase(3)} for _ in range(2))]
            self.write({slot: random.choice(patches) for slot in slots}, is_patch=True)
        else:
            slots = random.sample(range(SLOTS), count)
            self.write(
                {it: None if it in self.documents and random.random() < 0.2 else self.document(it) for it in slots}
            )
        return set(slots)

    def create(self) -> None:
        """The rows of an index come from its build, and later from writes."""
        for copy in COPIES:
            self.borough.require("PUT", f"/admin/v1/collections/{copy.name}", {"sortKey": copy.is_sorted})
        self.write({slot: self.document(slot) for slot in range(SLOTS // 2)})
        fields = [{"field": name, "type": "words"} for name in FIELDS]
        indexes = {f"/admin/v1/collections/{it.name}/indexes/{INDEX}": it.scope for it in COPIES if it.scope}
        for path, scope in indexes.items():
            self.borough.require("PUT", path, {"fields": fields, "scope": scope})
        self.write({slot: self.document(slot) for slot in range(SLOTS // 3, SLOTS)})
        for path in indexes:
            self.borough.wait(path, "ready")

    def search(self) -> Search:
        """Most take their words from one document, as a user would remember them."""
        random = self.random
        fields, choice = random.sample(FIELDS, random.choice([1, 2, 2, 3, 4, 4])), random.random()
        texts = [
            text for it in values(random.choice(list(self.documents.values())), fields) for text in words.texts(it)
        ]
        known = [word for text in texts for word in text.split()[-8:]]
        if choice < 0.05:
            return Search(fields, random.choice(["", " ", "?!", "😀", '"']))
        if choice < 0.1:
            return Search(fields, f"n{random.randrange(990)}")
        if choice < 0.55 or not known:
            text = self.phrase(1)
        else:
            text = " ".join(random.choices(known, k=random.randint(1, 3)))
        cut = text[: random.randint(1, len(text))]
        return Search(fields, random.choice([text, text, text.upper(), text.lower(), cut, cut, text[1:]]))

    def query(self) -> Query:
        random, one, two = self.random, self.search(), self.search()
        forms: dict[str, tuple[str, Callable[[Json], bool]]] = {
            "alone": (f"{one}", one.holds),
            "AND": (
                f"open = true AND {one} AND n > 200000",
                lambda it: it["open"] and it["n"] > 200000 and one.holds(it),
            ),
            "OR": (f"{one} OR n < 100000", lambda it: one.holds(it) or it["n"] < 100000),
            "NOT": (f"NOT {one}", lambda it: not one.holds(it)),
            "two searches": (f"{one} AND NOT {two}", lambda it: one.holds(it) and not two.holds(it)),
            "few partitions": (f'id IN ("a", "c") AND {one}', lambda it: it["slot"] % len(IDS) != 1 and one.holds(it)),
        }
        form = random.choices(list(forms), [8, 3, 1, 1, 1, 3])[0]
        by_match = ["MATCH desc", "MATCH desc", "MATCH desc, n"] * (form in ("alone", "AND", "few partitions"))
        order = random.choice(["", "", "n", "n desc", *by_match])
        return Query(one, form, *forms[form], order, random.choice([None, None, *IDS[:2]]), random.random() < 0.4)

    def matching(self, holds: Callable[[Json], bool], partition: str | None) -> dict[int, Json]:
        inside = {slot: it for slot, it in self.documents.items() if partition in (None, IDS[slot % len(IDS)])}
        return {slot: document for slot, document in inside.items() if holds(document)}

    def ask(self, copy: Copy, query: Query, changes_between: bool = False) -> None:
        right = self.matching(query.holds, query.partition)
        is_indexed = query.is_indexed_in(copy)
        path = f"/v1/{copy.name}/{query.partition}:query" if query.partition else f"/v1/{copy.name}:query"
        members = {"filter": query.filter, "orderBy": query.order, "totalSize": query.has_total, "scan": not is_indexed}
        body: Json = {name: value for name, value in members.items() if value} | {
            "explain": True,
            "fields": ["slot", "n"],
        }
        body["pageSize"] = len(right) // self.random.choice([1, 2, 3]) + 1
        found: list[Json] = []
        changed: set[int] = set()
        what = f"POST {path} {json.dumps(body, ensure_ascii=False)}"
        for number, page in enumerate(pages(self.borough, path, body)):
            found += [item["document"] for item in page["items"]]
            if number == 0:
                expect(page.get("totalSize"), len(right) if query.has_total else None, f"the total of {what}")
                used = [page["plan"].get("index"), *page["plan"].get("indexes", [])]
                self.coverage.add(*[copy.covers] * (bool(right) and (INDEX in used) == bool(copy.scope)))
                if changes_between and page.get("nextPageToken"):
                    changed = self.change(10)
                    self.coverage.add("changed between pages")
            self.coverage.add(*["paged"] * (number == 1))
        # A document that changes between the pages may be missed or repeated, but no other may.
        slots = [document["slot"] for document in found if document["slot"] not in changed]
        if sorted(slots) != sorted(right.keys() - changed):
            wrong = {slot: self.documents.get(slot) for slot in (right.keys() - changed) ^ set(slots)}
            expect(sorted(slots), sorted(right.keys() - changed), f"{what} is wrong about {str(wrong)[:3000]}")
        self.check_order(query, [right[slot] for slot in slots], what)

    def check_order(self, query: Query, found: list[Json], what: str) -> None:
        if not query.order:
            return
        scores = [words.score(query.search.hits(document)) for document in found]
        parts = {
            "MATCH desc": [(-score.whole_words, -score.field_points) for score in scores],
            "n": [(document["n"],) for document in found],
            "n desc": [(-document["n"],) for document in found],
        }
        ranks = list(zip(*(parts[name] for name in query.order.split(", ")), strict=True))
        expect(ranks, sorted(ranks), f"the order of {what}")
        for one, other in pairwise(scores):
            if not query.order.startswith("MATCH"):
                self.coverage.add("order")
            elif one.whole_words != other.whole_words:
                self.coverage.add("whole word first")
            else:
                self.coverage.add("equal match" if one == other else "earlier field first")

    def compare(self, query: Query) -> None:
        for copy in query.copies():
            self.ask(copy, query)
        search, found = query.search, self.matching(query.holds, query.partition).values()
        if not words.split(search.text):
            self.coverage.add("no words")
        elif not found:
            self.coverage.add("no match")
        elif not query.needs_every_word:
            self.coverage.add(query.form)
        else:
            hits = list(map(search.hits, found))
            has = {
                "prefix": any(it[-1].is_prefix for it in hits),
                "several words": len(hits[0]) > 1,
                "several fields": any(len({hit.field for hit in it}) > 1 for it in hits),
                "long text": any("n1009" in str(values(document, search.fields)) for document in found),
                "total": query.has_total,
            }
            kinds = {KINDS[word] for word in search.text.split() if word in KINDS}
            self.coverage.add(query.form, *kinds, *(name for name, present in has.items() if present))

    def compare_condition(self, query: Query) -> None:
        slot = self.random.choice(sorted(self.matching(query.holds, None)) * 20 + sorted(self.documents))
        op = self.random.choice(query.copies()).key(slot).named | {"patch": {}, "if": query.filter}
        response, holds = self.borough.send("POST", "/v1:transact", {"ops": [op]}), query.holds(self.documents[slot])
        expect(response.status, 200 if holds else 412, f"{op} on {self.documents[slot]}: {response.text}")
        self.coverage.add("if true" if holds else "if false")

    def compare_groups(self, query: Query) -> None:
        random, copy = self.random, self.random.choice(query.copies())
        partition, is_filtered = query.partition if copy.is_sorted else None, random.random() < 0.6
        paths = random.choice([[".tags[]"], ["open", ".tags[]"], [".tags[]", "open"]])
        counts: Counter[str] = Counter()
        sums: Counter[str] = Counter()
        for document in self.matching(query.holds if is_filtered else lambda _: True, partition).values():
            # As in an array index, null is no element.
            tags = [tag for tag in document.get("tags") or [] if tag is not None] or [None]
            # As text, because Python's 1 equals True.
            for group in {json.dumps([document["open"] if it == "open" else tag for it in paths]) for tag in tags}:
                counts[group] += 1
                sums[group] += document["n"]
        body: Json = {"groupBy": paths, "select": {"count": {"count": True}, "sum": {"sum": "n"}}, "scan": True}
        body |= {"filter": query.filter} if is_filtered else {}
        path = f"/v1/{copy.name}/{partition}:aggregate" if partition else f"/v1/{copy.name}:aggregate"
        found = [
            (json.dumps([item["group"][it] for it in paths]), item["values"]["count"], item["values"]["sum"])
            for item in items(self.borough, path, body)
        ]
        expect(sorted(found), sorted((group, counts[group], sums[group]) for group in counts), f"POST {path} {body}")
        if counts:
            self.coverage.add("groups of a search" if is_filtered else "element groups")
            self.coverage.add(*["group of no elements"] * any("null" in group for group in counts))

    def write_many(self, query: Query) -> None:
        """An update adds to `n` and gives the matches more words, so it shows if one is found again."""
        matches, subject = self.matching(query.holds, None), f"{query.search.text} {self.phrase(2)}"
        deletes = len(matches) < 10 and self.random.random() < 0.4
        change = {} if deletes else {"update": {"add": {"n": 1000}, "set": {"subject": subject}}}
        for copy in COPIES:
            body = {"filter": query.filter, "scan": not query.is_indexed_in(copy), "strict": False} | change
            write = WriteMany(self.borough, f"/v1/{copy.name}", body)
            expect((write.finish(), write.problem), (len(matches), None), write)
        for slot, document in matches.items():
            if deletes:
                del self.documents[slot]
            else:
                self.documents[slot] = document | {"n": document["n"] + 1000, "subject": subject}
        for copy in COPIES:
            found = items(self.borough, f"/v1/{copy.name}:query", {"scan": True, "fields": ["slot", "n"]})
            numbers = {item["document"]["slot"]: item["document"]["n"] for item in found}
            expect(numbers, {slot: it["n"] for slot, it in self.documents.items()}, f"{copy.name} after {write}")
        self.compare(query)
        self.coverage.add(*["deleteMany" if deletes else "updateMany"] * bool(matches))

    def compare_alone(self, search: Search) -> None:
        self.compare(Query(search, "alone", str(search), search.holds, "n", None, False))

    def step(self) -> None:
        query, choice = self.query(), self.random.random()
        self.compare(query)
        if choice < 0.2:
            self.compare_condition(query)
        elif choice < 0.4:
            self.compare_groups(query)
        elif choice < 0.6:
            self.ask(self.random.choice(query.copies()), query, changes_between=True)
        elif choice < 0.7:
            self.change(10)
        elif query.partition is None and query.form != "few partitions":
            self.write_many(query)

    def vocabulary(self) -> None:
        """Searches one word of each kind that some document has, so that no seed leaves a kind out."""
        for text in "lo", "log", "caf":
            search = Search(self.random.sample(FIELDS, len(FIELDS)), text)
            self.compare(Query(search, "alone", str(search), search.holds, "MATCH desc, n", None, True))
        for text in VOCABULARY.values():
            searches = [Search(FIELDS, word) for word in text.split(" ")]
            self.compare_alone(self.random.choice([it for it in searches if self.matching(it.holds, None)] or searches))

    def long_text(self, size: int) -> None:
        """A text of distinct words is found by any of them, until it is replaced."""
        count = size // len("z000000 ")
        self.write({0: self.document(0) | {"body": " ".join(f"z{n:06}" for n in range(count)) + " n1009 東京"}})
        for text in f"z{count - 1:06} z000000", f"東京 z{count // 2:06}"[:-1]:
            expect(0 in self.matching(Search(["body"], text).holds, None), True, "the model")
            self.compare_alone(Search(["body"], text))
        self.write({0: {"body": "z000001"}}, is_patch=True)
        for text in "z000000", "z000001":
            self.compare_alone(Search(["body"], text))
        self.coverage.add("longest text")


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--searches", type=int, default=100, help="default: %(default)s")
    parser.add_argument("--text-bytes", type=int, default=100_000, help="of the longest text; default: %(default)s")
    options = parser.parse_args()
    print(f"--seed {options.seed} --searches {options.searches} --engine {options.engine}", flush=True)
    with (
        tempfile.TemporaryDirectory() as temporary,
        dev(options.borough, Path(temporary, "data"), options.engine, ["--nodes", "1", "--shards", "2"]) as url,
    ):
        run = Run(Borough(url), Random(options.seed))
        run.create()
        run.vocabulary()
        operation = run.borough.require("POST", "/admin/v1/shards/0:split?force=true")
        for number in range(options.searches):
            if number == options.searches // 2:
                run.borough.wait(f"/admin/v1/operations/{operation['id']}", "done")
            run.step()
        run.long_text(options.text_bytes)
        check_replicas(options.borough, run.borough, "--indexes")
    run.coverage.finish()


if __name__ == "__main__":
    main()
