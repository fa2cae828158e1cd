"""The routers that a client knows, and whose turn it is."""

from __future__ import annotations

import itertools
import os
import random
import ssl
import time
from collections.abc import Sequence

import httpx

from ._errors import InvalidRequest

Ca = str | os.PathLike[str] | ssl.SSLContext

_SHUN_SECONDS = 1.0


class Routers:
    def __init__(self, urls: str | Sequence[str]) -> None:
        self.urls = [_base(url) for url in (urls.split(",") if isinstance(urls, str) else urls)]
        if not self.urls:
            raise InvalidRequest("the client needs at least one router")
        self._turns = itertools.count(random.randrange(len(self.urls)))
        self._shunned_until = dict.fromkeys(self.urls, 0.0)

    def pick(self, failed: Sequence[str]) -> str:
        """Round robin over those that respond, and that have failed this call least often."""
        if len(self.urls) == 1:
            return self.urls[0]
        turn, now = next(self._turns) % len(self.urls), time.monotonic()
        in_turn = self.urls[turn:] + self.urls[:turn]
        return min(in_turn, key=lambda url: (self._shunned_until[url] > now, failed.count(url)))

    def shun(self, url: str) -> None:
        self._shunned_until[url] = time.monotonic() + _SHUN_SECONDS

    def tls(self, ca: Ca | None) -> ssl.SSLContext:
        if isinstance(ca, ssl.SSLContext):
            return ca
        if ca is not None:
            return ssl.create_default_context(cafile=ca)
        # Loading the public roots takes as long as many calls.
        secure = any(url.startswith("https:") for url in self.urls)
        return httpx.create_ssl_context() if secure else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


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
