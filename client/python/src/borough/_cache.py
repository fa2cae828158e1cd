"""The documents that `get` has read with `max_stale`. "Client cache" in docs/internals/protocols.md has the rules."""

from __future__ import annotations

import math
import os
import threading
import time
import weakref
from collections import OrderedDict
from collections.abc import Iterable
from datetime import datetime
from email.utils import mktime_tz, parsedate_tz
from typing import NamedTuple

from ._json import Json
from ._results import Document

Name = tuple[str, str, str | None]
"""A collection, an id and a sort key."""
Scope = Name | str
"""What a write may have changed: one document, or all with this id."""

_WRITES_MAX = 10_000
_ENTRY_BYTES = 512
# Routers take this many seconds, or more, for any age.
_LAG_SECONDS_MAX = 4_294_968


class Entry(NamedTuple):
    body: bytes
    """Each hit parses it anew, so that no caller can change it."""
    etag: str
    expires: datetime | None
    size: int
    sent: float
    sent_wall: float
    lag: int
    """How stale the replica may have been, in seconds."""
    lifetime: float
    """The seconds from `sent` in which the document cannot expire."""


class Miss:
    """A read that must ask the cluster."""

    def __init__(self, old: Entry | None, sent: float, lag: int) -> None:
        self.old, self.sent, self.sent_wall, self.lag = old, sent, time.time(), lag
        self.headers = {"cache-control": f"max-stale={lag}" if lag else "no-cache"}
        if old:
            self.headers["if-none-match"] = old.etag


class Found(NamedTuple):
    """The response to a miss."""

    document: Document[Json]
    body: bytes
    date: str


class Cache:
    def __init__(self, bytes_max: int, entries_max: int) -> None:
        self._bytes_max, self._entries_max = bytes_max, entries_max
        self._reset(-math.inf)
        _caches.add(self)

    def _reset(self, now: float) -> None:
        self._lock = threading.Lock()
        self._entries: OrderedDict[tuple[str | None, Name], Entry] = OrderedDict()
        self._bytes = 0
        self._writes: OrderedDict[int, float] = OrderedDict()
        """When the latest writes ended, by the hash of their scope."""
        self._forgotten = now
        """No other write ended after this."""

    def look_up(self, token: str | None, name: Name, bound: float) -> Entry | Miss:
        key = (token, name)
        with self._lock:
            now, writes, forgotten = time.monotonic(), self._writes, self._forgotten
            written = max(writes.get(hash(name), forgotten), writes.get(hash(name[1]), forgotten), forgotten)
            if entry := self._entries.get(key):
                # The monotonic clock may stop while the machine sleeps.
                age = max(now - entry.sent, time.time() - entry.sent_wall)
                if age + entry.lag < bound and age < entry.lifetime and entry.sent - entry.lag > written:
                    self._entries.move_to_end(key)
                    return entry
        return Miss(entry, now, int(min(bound / 2, now - written, _LAG_SECONDS_MAX)))

    def store(self, token: str | None, name: Name, miss: Miss, found: Found | None) -> None:
        key, entry = (token, name), found and _entry(token, miss, found)
        with self._lock:
            try:
                if old := self._entries.pop(key, None):
                    self._bytes -= old.size
                if entry and entry.size <= self._bytes_max:
                    self._entries[key] = entry
                    self._bytes += entry.size
                while self._bytes > self._bytes_max or len(self._entries) > self._entries_max:
                    self._bytes -= self._entries.popitem(last=False)[1].size
            except BaseException:
                # A signal's exception may have left the sum wrong.
                self._bytes = 0
                self._entries.clear()
                raise

    def wrote(self, scopes: Iterable[Scope] | None) -> None:
        """Call it when a write has ended, however it did. `None` stands for any document."""
        with self._lock:
            now = time.monotonic()
            if scopes is None:
                self._forgotten = now
            for scope in map(hash, scopes or ()):
                self._writes[scope] = now
                self._writes.move_to_end(scope)
            while len(self._writes) > _WRITES_MAX:
                self._forgotten = max(self._forgotten, self._writes.popitem(last=False)[1])


def _entry(token: str | None, miss: Miss, found: Found) -> Entry:
    read, lifetime = found.document, math.inf
    if read.expires:
        # This machine's clock may be behind the cluster's. `Date` is rounded down to seconds.
        date = parsedate_tz(found.date)
        now = max(miss.sent_wall, mktime_tz(date) + 1) if date and 1970 <= date[0] <= 9999 else miss.sent_wall
        lifetime = read.expires.timestamp() - now
    size = _ENTRY_BYTES + len(found.body) + len(read.id) + len(read.sort or "") + len(token or "")
    return Entry(found.body, read.etag, read.expires, size, miss.sent, miss.sent_wall, miss.lag, lifetime)


_caches: weakref.WeakSet[Cache] = weakref.WeakSet()


def _after_fork() -> None:
    # Another thread may have held the lock, halfway through a change.
    for cache in _caches:
        cache._reset(time.monotonic() if cache._writes else cache._forgotten)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
