"""HTTP/1.1 messages, without I/O. httptools parses the responses.

Failures are httpx's exceptions with either transport, because programs see them as the `__cause__` of their errors.
"""

from __future__ import annotations

import select
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import httpx

try:
    import httptools
except ImportError:
    # It is required only on platforms for which it has wheels.
    HAS_PARSER = False
else:
    HAS_PARSER = True

IDLE_SECONDS = 5
"""Below the time for which routers and common proxies keep an idle connection."""
_HEAD_BYTES_MAX = 100 << 10


class Outgoing(NamedTuple):
    method: str
    target: str
    headers: dict[str, str]
    """The names are in lower case. They and the values have been checked."""
    body: bytes | None


Incoming = tuple[int, dict[str, str], bytes]
"""A status, headers with names in lower case, and a body."""


class Origin:
    """The parts of a router's URL."""

    def __init__(self, router: str) -> None:
        url = httpx.URL(router)
        self.secure = url.scheme == "https"
        self.host = url.raw_host.decode()
        self.port = url.port or (443 if self.secure else 80)
        self._authority = url.netloc.decode()
        self._prefix = url.raw_path.decode().rstrip("/")

    def encode(self, request: Outgoing) -> bytes:
        method, target, headers, body = request
        headers = {"host": self._authority, **headers}
        if body is not None:
            headers["content-length"] = str(len(body))
        lines = "\r\n".join(map(": ".join, headers.items()))
        return f"{method} {self._prefix}{target} HTTP/1.1\r\n{lines}\r\n\r\n".encode() + (body or b"")


class Reader:
    """Reads the responses on one connection. Call `expect` before each."""

    def __init__(self) -> None:
        self._fields: dict[bytes, bytes] = {}
        # A method in Python would run for each header.
        self.on_header = self._fields.__setitem__
        self._parser = httptools.HttpResponseParser(self)
        self.expect()

    def expect(self) -> None:
        self.keep_alive = False
        """Whether the connection can take another request."""
        self._status = self._head_bytes = 0
        self._headers: dict[str, str] = {}
        self._chunks: list[bytes] = []
        self._complete = False

    def feed(self, data: bytes) -> Incoming | None:
        """Returns the response once it is complete. Empty `data` is the end of the stream."""
        if not data:
            # Only a response that does not state its length ends with its connection.
            if not self._status or "content-length" in self._headers or "transfer-encoding" in self._headers:
                raise httpx.RemoteProtocolError("the server closed the connection without a complete response")
            self.keep_alive, self._complete = False, True
        else:
            try:
                self._parser.feed_data(data)
            except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
                self.keep_alive = False
                if not self._complete:
                    raise httpx.RemoteProtocolError(f"the response is not valid HTTP: {error}") from error
        if not self._complete:
            self._head_bytes += len(data)
            if not self._status and self._head_bytes > _HEAD_BYTES_MAX:
                raise httpx.RemoteProtocolError("the response's headers are too long")
            return None
        body = b"".join(self._chunks)
        self._chunks.clear()
        if "content-encoding" in self._headers:
            encoding = {b"content-encoding": self._headers["content-encoding"].encode("latin-1")}
            body = httpx.Response(self._status, headers=encoding, content=body).content
        return self._status, self._headers, body

    # The parser calls the rest.

    def on_message_begin(self) -> None:
        if self._complete:
            raise ValueError("a second response to one request")
        self._fields.clear()

    def on_headers_complete(self) -> None:
        if (status := self._parser.get_status_code()) >= 200:
            self._status, self.keep_alive = status, self._parser.should_keep_alive()
            # The parser allows no NUL in either.
            names = b"\0".join(self._fields).decode("latin-1").lower().split("\0")
            values = b"\0".join(self._fields.values()).decode("latin-1").split("\0")
            self._headers = dict(zip(names, map(str.strip, values), strict=False))

    def on_body(self, chunk: bytes) -> None:
        self._chunks.append(chunk)

    def on_message_complete(self) -> None:
        self._complete = self._status != 0


def input_check(descriptor: int) -> Callable[[], object]:
    """Returns a test for unread input. On an idle connection, that means that the server has closed it."""
    if not hasattr(select, "poll"):
        return lambda: select.select([descriptor], [], [], 0)[0]
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return partial(poll.poll, 0)


def as_httpx(error: Exception, failure: type[httpx.RequestError], timeout: type[httpx.RequestError]) -> Exception:
    wrapper = (timeout if isinstance(error, TimeoutError) else failure)(str(error))
    wrapper.__cause__ = error
    return wrapper


def to_httpx(router: str, request: Outgoing) -> httpx.Request:
    return httpx.Request(request.method, router + request.target, headers=request.headers, content=request.body)


def from_httpx(response: httpx.Response, body: bytes) -> Incoming:
    headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in response.headers.raw}
    return response.status_code, headers, body
