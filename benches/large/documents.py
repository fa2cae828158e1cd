"""What the cluster should hold. A document follows from its number and version, so none has to be remembered."""

import base64
import random
from collections.abc import Iterator
from dataclasses import dataclass, field

GROUP_DOCUMENTS = 100
BYTES_MIN = 200
BYTES_MAX = 50_000
# Each document has a slice of this. Engines compress a block at a time, and the slices in a block hardly ever overlap.
TEXT = base64.urlsafe_b64encode(random.Random(1).randbytes(24 << 20))


def key(number: int) -> str:
    """The id that `borough bench` uses too."""
    return f"load-{number}"


def text(seed: int, length: int) -> bytes:
    start = seed * 2_654_435_761 % (len(TEXT) - BYTES_MAX)
    return TEXT[start : start + length]


@dataclass
class Collection:
    name: str
    document_bytes: int
    count: int
    """It holds the documents with numbers below this."""
    overwritten: list[int] = field(default_factory=list)
    """For each version after the first, how many documents were written with it."""
    random_percent: int = 100
    """How much of each document does not compress."""

    def document(self, number: int, more: bytes = b"") -> bytes:
        version = len(self.overwritten)
        while version and number >= self.overwritten[version - 1]:
            version -= 1
        group = number // GROUP_DOCUMENTS
        head = b'{"id":"load-%d","group":%d,"version":%d,%b"text":"' % (number, group, version, more)
        seed = number + (version * 256 + ord(self.name[0])) * 1_000_000_007
        length = self.document_bytes - len(head) - 2
        return b'%b%b"}' % (head, text(seed, length * self.random_percent // 100).ljust(length, b"-"))

    def lines(self, count: int, more: bytes = b"") -> Iterator[bytes]:
        """The first `count` documents as NDJSON, each with the members in `more`."""
        for first in range(0, count, 100):
            yield b"\n".join([self.document(number, more) for number in range(first, min(first + 100, count))]) + b"\n"

    def size(self) -> int:
        """The bytes of all ids and documents, as `:size` counts them."""
        further_digits = sum(max(0, self.count - 10**power) for power in range(1, 20))
        return self.count * (self.document_bytes + len(key(0))) + further_digits
