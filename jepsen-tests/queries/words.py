"""What a word search means, by brute force.

It follows the rules at the top of proto/query/src/language/words.rs and words/normal.rs.
It uses Python's Unicode tables instead of Borough's, so a test must avoid characters that are newer than Unicode 14.
"""

import unicodedata
from collections.abc import Sequence
from functools import cache
from itertools import groupby
from typing import Any, NamedTuple, TypeAlias

Ranges: TypeAlias = Sequence[tuple[int, int]]

DECOMPOSED = [(0x80, 0x3FF), (0x1E00, 0x218F), (0xFF00, 0xFFEF)]
SELECTORS = [(0xFE00, 0xFE0F), (0xE0100, 0xE01EF)]
PAIRED = [
    *[(0xE00, 0xE7F), (0x1100, 0x11FF), (0x3000, 0x9FFF), (0xA960, 0xA97F)],
    *[(0xAC00, 0xD7FF), (0xF900, 0xFAFF), (0x1AFF0, 0x1B16F), (0x20000, 0x3FFFF)],
]
ALSO_PAIRED = [(0xE80, 0xEFF), (0x1000, 0x109F), (0x1780, 0x17FF), (0xA9E0, 0xA9FF), (0xAA60, 0xAA7F)]
PRESENTATION_FORMS = [(0xFB1D, 0xFDFF), (0xFE70, 0xFEFF)]
WITHOUT_MARKS = [(0, 0x3FF), (0x590, 0x6FF), (0x750, 0x77F), (0x870, 0x8FF)]
VISIBLE_FORMATS = [(0x600, 0x605), (0x6DD, 0x8E2), (0x110BD, 0x13438)]
ALEFS = dict.fromkeys("\u0671\u0672\u0673\u0675", "\u0627") | {"\u0649": "\u064a"}
PLAIN = str.maketrans({"ø": "o", "ł": "l", "æ": "ae", "œ": "oe", "đ": "d", "ı": "i"} | ALEFS)
LETTER_APOSTROPHE, TATWEEL = "\u02bc", "\u0640"
# Which joiners a reading skips.
NONE, SOFT, ALL = range(3)
FIELDS_MAX = 4


def is_in(character: str, ranges: Ranges) -> bool:
    return any(first <= ord(character) <= last for first, last in ranges)


def category(character: str) -> str:
    return unicodedata.category(character)[0]


@cache
def is_joiner(character: str) -> bool:
    is_invisible = unicodedata.category(character) == "Cf" and not is_in(character, VISIBLE_FORMATS)
    return is_invisible or character in "'\u05f3\u05f4\u2018\u2019\uff07"


@cache
def folded(character: str) -> str:
    parts = unicodedata.normalize("NFKD", character)
    is_replaced = is_in(character, DECOMPOSED) or (is_in(character, PRESENTATION_FORMS) and " " not in parts)
    if category(character) not in "LMN" or not is_replaced:
        parts = unicodedata.normalize("NFD", character)
    return "".join(part.casefold().translate(PLAIN) if category(part) in "LN" else part for part in parts)


@cache
def script(character: str) -> int:
    """0 unless it is paired."""
    return is_in(character, PAIRED) + 2 * is_in(character, ALSO_PAIRED)


def composed(word: str) -> str:
    """Unlike NFC, it composes only neighbours."""
    result = [""]
    for character in unicodedata.normalize("NFD", word):
        both = unicodedata.normalize("NFC", result[-1] + character)
        result[-1:] = [both] if len(both) == 1 else [result[-1], character]
    return "".join(result)


@cache
def split(text: str, skipped: int = SOFT) -> tuple[str, ...]:
    # `base` is the last letter or digit of the word that has begun.
    words, base = [""], ""
    for character in "".join(map(folded, text)):
        kind = category(character)
        is_dropped = character in (LETTER_APOSTROPHE, TATWEEL) and base and not script(base)
        if is_joiner(character) and skipped >= (SOFT if character in "\u00ad\u200d\u2060" else ALL):
            continue
        if kind not in "LMN" or (is_dropped and character == LETTER_APOSTROPHE and skipped == NONE):
            words.append("")
            base = ""
        elif kind != "M":
            if base and script(base) != script(character):
                words.append("")
            words[-1] += "" if is_dropped else character
            base = character
        elif base and not (is_in(base, WITHOUT_MARKS) or is_in(character, SELECTORS)):
            words[-1] += "" if base + character == "\u0435\u0308" else character
    return tuple(word if word.isascii() else composed(word) for word in words if word)


@cache
def stored(text: str) -> frozenset[str]:
    """The words of a field's text."""
    return frozenset(word for skipped in (NONE, SOFT, ALL) for word in split(text, skipped))


@cache
def searched(text: str) -> tuple[tuple[str, str | None], ...]:
    """The words of a search's text, each with the joined word that it is a part of."""
    found: list[tuple[str, str | None]] = []
    for _, characters in groupby(text, lambda it: category(it) in "LMN" or is_joiner(it)):
        piece = "".join(characters)
        parts, whole = split(piece), split(piece, ALL)
        joins = len(parts) > 1 and len(whole) == 1 and not script(whole[0][0])
        found += [(part, whole[0] if joins else None) for part in parts]
    return tuple(found)


def texts(value: Any) -> list[str]:
    return [str(it) for it in (value if isinstance(value, list) else [value]) if type(it) in (str, int)]


class Hit(NamedTuple):
    """Where a word of the search counts. The least one is the best."""

    is_prefix: bool
    field: int


def hits(search: str, values: Sequence[Any]) -> list[Hit]:
    """One for each distinct word of the search, or none at all if the fields' values do not match."""
    wanted, found = split(search), []
    fields = [[word for text in texts(value) for word in stored(text)] for value in values]
    for word, joined in dict.fromkeys(searched(search)):
        is_run, may_be_prefix = bool(script(word[0])), word not in wanted[:-1]
        places = [
            Hit(not is_run and other != word, number)
            for number, field in enumerate(fields)
            for other in field
            if other in (word, joined) or (word in other if is_run else may_be_prefix and other.startswith(word))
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
