"""Checks and encodes the parts of requests: names, keys, versions and durations."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta, timezone
from typing import Any, Literal
from urllib.parse import quote, urlencode

from ._errors import InvalidRequest

Key = str | tuple[str, str]
"""An id, or an id and a sort key."""
Duration = float | timedelta
"""A number counts seconds."""
Ttl = Duration | Literal["none"]
"""`"none"` removes the expiry time, whatever the collection's default is."""
Expand = Mapping[str, bool | Sequence[str]]
"""For the name of each reference to load: `True` for whole documents, or the field paths to return."""

OMITTED: Any = object()
"""The default of an argument that refuses `None`, which is often a tenant or an ETag that is missing."""

ELEMENTS_MAX = 1000
"""In one list of an edit."""
BATCH_ITEMS_MAX = 100
BATCH_BYTES_MAX = 8 << 20
DOCUMENT_BYTES_MAX = 1 << 20
EVENTS_MAX = 1000

_COLLECTION = re.compile(r"[a-z][a-z0-9_-]{0,63}")
_ETAG = re.compile(r'"[!#-~]+"')
_HEADER = re.compile(r"[!-~]([ -~]*[!-~])?")
_HEADER_NAME = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_TIME = re.compile(r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d+))?Z")


def collection_name(name: str) -> str:
    if not isinstance(name, str) or not _COLLECTION.fullmatch(name) or name == "partitions":
        raise InvalidRequest(
            f"{name!r} is not a valid collection name; use a-z, 0-9, _ and -, starting with a letter, "
            'at most 64 characters, and not the reserved name "partitions"'
        )
    return name


def _key_part(text: str, field: str, bytes_max: int) -> str:
    try:
        if isinstance(text, str) and 0 < len(text.encode()) <= bytes_max:
            return text
    except UnicodeEncodeError:
        pass
    message = f"{field} must be a string of 1 to {bytes_max} bytes of UTF-8, not {text!r:.80}"
    raise InvalidRequest(message, type="bad-id", field=field)


def split(key: Key) -> tuple[str, str | None]:
    if isinstance(key, tuple) and len(key) == 2:
        return _key_part(key[0], "id", 256), _key_part(key[1], "sort", 1024)
    return _key_part(key, "id", 256), None


def segment(text: str) -> str:
    if text in (".", ".."):
        # URL parsers and proxies resolve these, even if they are percent-encoded.
        raise InvalidRequest(f"{text!r} cannot be a key in a URL; use batch_get or batch_write", type="bad-id")
    return text if text.isascii() and text.isalnum() else quote(text, safe="")


def partition_path(collection: str, id: str) -> str:
    return f"/v1/{collection}/{segment(_key_part(id, 'id', 256))}"


def document_path(collection: str, id: str, sort: str | None) -> str:
    path = f"/v1/{collection}/{segment(id)}"
    return path if sort is None else f"{path}/{segment(sort)}"


def query_string(**parameters: str | int | None) -> str:
    present = {name: value for name, value in parameters.items() if value is not None}
    try:
        return "?" + urlencode(present, quote_via=quote) if present else ""
    except UnicodeEncodeError as error:
        raise InvalidRequest(f"a parameter is not valid Unicode: {error}") from error


def names(fields: Iterable[str] | None) -> list[str] | None:
    if isinstance(fields, str):
        raise InvalidRequest("`fields` takes a list of field paths, not one string")
    return None if fields is None else list(fields)


def expansions(expand: Expand | None) -> Expand | None:
    """A copy without the references that are `False`, or `None` if that leaves none."""
    if expand is None:
        return None
    if not isinstance(expand, Mapping) or any(
        isinstance(fields, str) or not isinstance(fields, (bool, Sequence)) for fields in expand.values()
    ):
        raise InvalidRequest('`expand` takes a mapping such as {"ticket": True, "author": ["name"]}')
    return {name: fields is True or list(fields) for name, fields in expand.items() if fields is not False} or None


def header_name(name: str) -> str:
    if not _HEADER_NAME.fullmatch(name):
        raise InvalidRequest(f"{name!r:.80} is not the name of a header")
    return name.lower()


def header_value(name: str, value: str) -> str:
    if not isinstance(value, str) or not _HEADER.fullmatch(value):
        # The value may be a secret.
        raise InvalidRequest(f"{name} must be printable ASCII, and not empty")
    return value


def partition(id: str) -> str | None:
    if id is None:
        raise InvalidRequest("`partition` is None; to reach every id, omit it", field="partition")
    return None if id is OMITTED else id


def precondition(if_match: str | None, if_absent: bool) -> str | None:
    # A document that was not found has no ETag, and `if_absent` is then the guard.
    if if_match is OMITTED or (if_match is None and if_absent):
        return None
    if if_match is None:
        raise InvalidRequest("`if_match` is None; to write without a condition, omit it", field="if_match")
    if not (isinstance(if_match, str) and (if_match == "*" or _ETAG.fullmatch(if_match))):
        raise InvalidRequest(f'`if_match` takes an ETag with its quotes, or "*", not {if_match!r:.80}')
    return if_match


def read_etag(text: str) -> str:
    # A proxy that compresses responses weakens the tag, which still names the version.
    etag = text.removeprefix("W/")
    if not _ETAG.fullmatch(etag):
        raise ValueError(f"{text!r} is not an ETag")
    return etag


def seconds(duration: Duration) -> float:
    value = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not isinstance(value, (int, float)) or not 0 <= value < 1e12:
        raise InvalidRequest(f"{duration!r} is not a duration; use seconds or a timedelta, not below zero")
    return value


def duration_text(duration: Duration | None) -> str | None:
    """Rounds to milliseconds, but never down to zero."""
    if duration is None:
        return None
    value = seconds(duration)
    whole, fraction = divmod(round(value * 1000) or math.ceil(value), 1000)
    return f"{whole}.{fraction:03}s" if fraction else f"{whole}s"


def ttl_text(ttl: Ttl | None) -> str | None:
    return "none" if ttl == "none" else duration_text(ttl)


def freshness(max_stale: Duration | None) -> dict[str, str]:
    return {} if max_stale is None else {"cache-control": f"max-stale={int(seconds(max_stale))}"}


def read_time(text: str | None) -> datetime | None:
    if text is None:
        return None
    # Python 3.10 parses neither `Z` nor every number of decimals.
    if not (match := _TIME.fullmatch(text)):
        raise ValueError(f"{text!r} is not a time")
    microsecond = int((match[2] or "").ljust(6, "0")[:6])
    return datetime.fromisoformat(match[1]).replace(microsecond=microsecond, tzinfo=timezone.utc)
