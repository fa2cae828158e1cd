"""What a word search means, by brute force. It follows the rules at the top of proto/src/query/language/words.rs.

It uses Python's Unicode tables instead of Borough's, so a test must avoid characters that are newer than Unicode 14.
"""

import unicodedata
from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple, TypeAlias

Ranges: TypeAlias = Sequence[tuple[int, int]]

DECOMPOSED = [(0x80, 0x3FF), (0x1E00, 0x218F), (0xFF00, 0xFFEF)]
SELECTORS = [(0xFE00, 0xFE0F), (0xE0100, 0xE01EF)]
PAIRED = [
    *[(0xE00, 0xE7F), (0x1100, 0x11FF), (0x3000, 0x9FFF), (0xA960, 0xA97F)],
    *[(0xAC00, 0xD7FF), (0xF900, 0xFAFF), (0x1AFF0, 0x1B16F), (0x20000, 0x3FFFF)],
]
PLAIN = str.maketrans({"ø": "o", "ł": "l", "æ": "ae", "œ": "oe", "đ": "d", "ı": "i"})
FIELDS_MAX = 4


def is_in(character: str, ranges: Ranges) -> bool:
    return any(first <= ord(character) <= last for first, last in ranges)


def category(character: str) -> str:
    return unicodedata.category(character)[0]


@cache
def folded(character: str) -> str:
    if character in "\u00ad\u200d\u2060":
        return ""
    if category(character) in "LMN" and is_in(character, DECOMPOSED):
        character = unicodedata.normalize("NFKD", character)
    return "".join(part.casefold().translate(PLAIN) if category(part) in "LN" else part for part in character)


@cache
def is_paired(character: str) -> bool:
    return is_in(character, PAIRED)


@cache
def split(text: str) -> tuple[str, ...]:
    # `base` is the last letter or digit of the word that has begun.
    words, base = [""], ""
    for character in "".join(map(folded, text)):
        kind = category(character)
        if kind not in "LMN":
            words.append("")
            base = ""
        elif kind == "M" and (base < "\u0400" or is_in(character, SELECTORS)):
            continue
        elif base and len(composed := unicodedata.normalize("NFC", words[-1][-1] + character)) == 1:
            words[-1] = words[-1][:-1] + composed
        elif kind == "M":
            words[-1] += character
        else:
            if base and is_paired(base) != is_paired(character):
                words.append("")
            words[-1] += character
            base = character
    return tuple(filter(None, words))


def texts(value: Any) -> list[str]:
    return [text for text in (value if isinstance(value, list) else [value]) if isinstance(text, str)]


class Hit(NamedTuple):
    """Where a word of the search counts. The least one is the best."""

    is_prefix: bool
    field: int


def hits(search: str, values: Sequence[Any]) -> list[Hit]:
    """One for each distinct word of the search, or none at all if the fields' values do not match."""
    wanted, found = split(search), []
    fields = [[word for text in texts(value) for word in split(text)] for value in values]
    for word in dict.fromkeys(wanted):
        is_run, may_be_prefix = is_paired(word[0]), word not in wanted[:-1]
        places = [
            Hit(not is_run and other != word, number)
            for number, field in enumerate(fields)
            for other in field
            if other == word or (word in other if is_run else may_be_prefix and other.startswith(word))
        ]
        if not places:
            return []
        found.append(min(places))
    return found


class Score(NamedTuple):
    whole_words: int
    field_points: int


def score(found: list[Hit]) -> Score:
    return Score(sum(not hit.is_prefix for hit in found), sum(FIELDS_MAX - hit.field for hit in found))
