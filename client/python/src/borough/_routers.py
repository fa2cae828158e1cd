"""The routers that a client knows, and whose turn it is."""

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

_SHUN_SECONDS = 1.0
_UNFOLLOW_SECONDS = 10.0


class Routers:
    def __init__(self, urls: str | Sequence[str], follow_leader: bool = False) -> None:
        self.urls = [_base(url) for url in (urls.split(",") if isinstance(urls, str) else urls)]
        if not self.urls:
            raise InvalidRequest("the client needs at least one router")
        self._turns = itertools.count(random.randrange(len(self.urls)))
        self._shunned_until = dict.fromkeys(self.urls, 0.0)
        self._follows = follow_leader
        self._leader: str | None = None
        self._shard: str | None = None
        self._follow_from = 0.0

    def pick(self, failed: Sequence[str]) -> str:
        """The leader, or else round robin over those that respond, and that have failed this call least often."""
        if len(self.urls) == 1:
            return self.urls[0]
        leader, now = self._leader, time.monotonic()
        # No other address than those that the program gave may get its token.
        if leader in self._shunned_until and now >= self._follow_from:
            return leader
        turn = next(self._turns) % len(self.urls)
        in_turn = self.urls[turn:] + self.urls[:turn]
        return min(in_turn, key=lambda url: (self._shunned_until[url] > now, failed.count(url)))

    def shun(self, url: str) -> None:
        self._shunned_until[url] = time.monotonic() + _SHUN_SECONDS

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
