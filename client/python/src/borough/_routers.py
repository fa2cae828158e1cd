"""The routers that a client knows, and whose turn it is.

After a failure, calls avoid a router until it has answered a probe. Calls start the probes, so an idle client sends
nothing. Threads need no lock here, because a race costs at most one more probe or attempt.
"""

from __future__ import annotations

import itertools
import os
import random
import ssl
import time
from collections.abc import Sequence
from functools import lru_cache

import httpx

from ._errors import InvalidRequest

Ca = str | os.PathLike[str] | ssl.SSLContext

PROBE_SECONDS = 2.0
"""No longer than the pause that follows a probe."""
# The pause before a probe doubles with each failure.
_PAUSE_SECONDS_MIN = 1.0
_PAUSE_SECONDS_MAX = 10.0
_UNFOLLOW_SECONDS = 10.0


class Routers:
    def __init__(self, urls: str | Sequence[str], follow_leader: bool = False) -> None:
        self.urls = [_base(url) for url in (urls.split(",") if isinstance(urls, str) else urls)]
        if not self.urls:
            raise InvalidRequest("the client needs at least one router")
        self._turns = itertools.count(random.randrange(len(self.urls)))
        self._failures = dict.fromkeys(self.urls, 0)
        """Since each last answered a call. A probe resets nothing, because a router may answer only those."""
        self._probe_at: dict[str, float] = {}
        """Of those that calls avoid."""
        self._follows = follow_leader
        self._leader: str | None = None
        self._shard: str | None = None
        self._follow_from = 0.0

    def pick(self, failed: Sequence[str]) -> str:
        """The leader, or else round robin over those that are not avoided and have failed this call least often."""
        if len(self.urls) == 1:
            return self.urls[0]
        usable = [url for url in self.urls if url not in self._probe_at]
        if not usable:
            return min(self.urls, key=lambda url: (failed.count(url), self._failures[url]))
        # No other address than those that the program gave may get its token.
        if (leader := self._leader) in usable and time.monotonic() >= self._follow_from:
            return leader
        turn = next(self._turns) % len(usable)
        return min(usable[turn:] + usable[:turn], key=failed.count)

    def avoid(self, url: str) -> None:
        # Calls that fail together count once. A single router gets every call anyway.
        if url not in self._probe_at and len(self.urls) > 1:
            self._pause(url)

    def answered(self, url: str) -> None:
        self._failures[url] = 0
        self._probe_at.pop(url, None)

    def claim_probes(self) -> list[str]:
        """Those to probe now. A probe counts as failed until it succeeds, so a fork or a closed loop may lose it."""
        due = [url for url, at in self._probe_at.copy().items() if at <= time.monotonic()]
        for url in due:
            self._pause(url)
        return due

    def probed(self, url: str, status: int) -> None:
        # A gateway may hide the path.
        if status < 500:
            self._probe_at.pop(url, None)

    def _pause(self, url: str) -> None:
        pause = min(_PAUSE_SECONDS_MIN * 2 ** min(self._failures[url], 20), _PAUSE_SECONDS_MAX)
        self._probe_at[url] = time.monotonic() + pause
        self._failures[url] += 1

    def note_leader(self, url: str, shard: str | None) -> None:
        if not self._follows:
            return
        leader = _normalised(url)
        if self._leader not in (None, leader) and shard != self._shard:
            # The shards have different leaders, so no router is the best.
            self._follow_from = time.monotonic() + _UNFOLLOW_SECONDS
        self._leader, self._shard = leader, shard

    def note_failure(self, url: str) -> None:
        if url == self._leader:
            self._follow_from = time.monotonic() + _UNFOLLOW_SECONDS

    def tls(self, ca: Ca | None) -> ssl.SSLContext:
        if isinstance(ca, ssl.SSLContext):
            return ca
        if ca is not None:
            return ssl.create_default_context(cafile=ca)
        # Loading the public roots takes as long as many calls.
        secure = any(url.startswith("https:") for url in self.urls)
        return httpx.create_ssl_context() if secure else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


@lru_cache(maxsize=256)
def _normalised(url: str) -> str:
    try:
        return _base(url)
    except (InvalidRequest, ValueError):
        return ""


def _base(text: str) -> str:
    try:
        url = httpx.URL(text.strip())
    except httpx.InvalidURL as error:
        raise InvalidRequest(f"a router's URL is invalid: {error}") from error
    if url.userinfo:
        raise InvalidRequest("a router's URL must not have a user or a password; use `token` or `headers`")
    if url.scheme not in ("http", "https") or not url.host or "?" in text or "#" in text or (url.port or 0) > 65535:
        raise InvalidRequest(f"{text!r} is not a router's URL, such as http://127.0.0.1:8080")
    return str(url).rstrip("/")
