"""The documents of a parcel service. Each has a unique number `seq`, and a counter `edits` that the writes raise."""

import functools
import itertools
import json
import string
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

Json = dict[str, Any]

DEPOTS, CARRIERS, LABELS, ITEMS_PER_TRIP = 4000, 25, 1500, 500
STATES = ("booked", "sorted", "loaded", "delivered", "returned", "lost")
# The fields that hold numbers. The others hold text.
NUMBERS = {"seq", "edits", "weight", "wave", ".items[].qty"}
# The start of a path to the elements of an array.
ITEMS = ".items[]."
TEXT_FIELDS = ("title", "text")

LETTERS = Random(0)
# None is the start of another, so a search finds the same with and without prefixes. They follow Zipf's law.
WORDS = sorted({"".join(LETTERS.choices(string.ascii_lowercase, k=LETTERS.randint(4, 8))) + "0" for _ in range(30_000)})
LETTERS.shuffle(WORDS)
FREQUENCIES = list(itertools.accumulate(1 / (rank + 5) for rank in range(len(WORDS))))


@dataclass(frozen=True)
class Index:
    fields: tuple[str, ...]
    # One of `plain`, `unique`, `array` and `words`.
    kind: str = "plain"

    @property
    def name(self) -> str:
        return "_".join(self.fields)


@dataclass(frozen=True)
class Collection:
    make: Callable[[Random, int], Json]
    count: int
    indexes: tuple[Index, ...] = ()
    is_sorted: bool = False
    # The field `depot` names a document of this collection.
    depots: "Collection | None" = None
    has_changes: bool = False
    is_queue: bool = False

    def file(self, folder: Path) -> Path:
        """The documents as NDJSON."""
        path = folder / f"{self.make.__name__}-{self.count}.ndjson"
        if not path.exists():
            random, encode = Random(1), json.JSONEncoder(separators=(",", ":")).encode
            with path.open("w") as file:
                file.writelines(f"{encode(self.make(random, seq))}\n" for seq in range(self.count))
        return path


def prose(random: Random, words: int) -> str:
    return " ".join(random.choices(WORDS, cum_weights=FREQUENCIES, k=words))


def item(random: Random) -> Json:
    bits = random.getrandbits(32)
    return {"sku": f"p{bits % 50_021}", "qty": 1 + bits % 7, "fragile": bits % 11 == 0}


def depot(random: Random, seq: int) -> Json:
    return {"id": f"d{seq}", "seq": seq, "name": prose(random, 2), "town": random.choice(WORDS), "edits": 0}


def parcel(random: Random, seq: int) -> Json:
    """About 400 bytes. Weights are unique, so they order without ties, and sum exactly as floats."""
    bits = random.getrandbits(96)
    return {
        "id": f"p{seq}",
        "seq": seq,
        "tracking": f"{bits >> 48:012X}{seq}",
        "depot": f"d{bits % DEPOTS}",
        "state": STATES[(bits >> 16) % len(STATES)],
        "route": {"origin": WORDS[bits % 499], "postcode": f"{bits % 99_991:05}"},
        "items": [item(random) for _ in range(1 + (bits >> 24) % 3)],
        "remark": prose(random, 7),
        "labels": [f"l{(bits >> shift) % LABELS}" for shift in (32, 48, 64)],
        "carrier": f"c{(bits >> 40) % CARRIERS}",
        "weight": seq * 2_654_435_761 % 16_777_259 / 4,
        "wave": seq % 4,
        "edits": 0,
    }


def stop(random: Random, seq: int) -> Json:
    """An item of a sorted collection."""
    key = {"id": f"t{seq // ITEMS_PER_TRIP}", "sort": f"{seq:09}"}
    return key | {"seq": seq, "remark": prose(random, 12), "edits": 0}


def review(random: Random, seq: int) -> Json:
    title, text = prose(random, random.randint(3, 7)), prose(random, random.randint(15, 60))
    return {"id": f"r{seq}", "seq": seq, "title": title.capitalize(), "text": text, "edits": 0}


@functools.cache
def manifests(kilobytes: int) -> Callable[[Random, int], Json]:
    def manifest(random: Random, seq: int) -> Json:
        items = [item(random) | {"remark": prose(random, 8)} for _ in range(kilobytes * 1000 // 120)]
        return {"id": f"m{seq}", "seq": seq, "items": items, "state": STATES[seq % len(STATES)], "edits": 0}

    manifest.__name__ += str(kilobytes)
    return manifest
