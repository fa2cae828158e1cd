"""The attempts of one request, without I/O: what to send, what a response means, and whether to try again.

Every attempt of a write has the same key and the same bytes. Once one attempt may have been applied, only a response
that the cluster stores with the key can settle the outcome.
"""

from __future__ import annotations

import hashlib
import logging
import os
import random
import re
import ssl
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

import httpx

from . import _errors as errors
from ._cache import Cache, Scope
from ._errors import BoroughError
from ._http import Incoming, Outgoing
from ._routers import Routers
from ._session import Session
from ._wire import Duration, header_value, seconds

R = TypeVar("R")

log = logging.getLogger("borough")

# Promises that a key belongs to one request, which spares the cluster a check for reuse.
_RANDOM_PREFIX = "borough-random-"
# A key that this library has made. The parts of other keys must stay as earlier releases derived them.
_TIMED_KEY = re.compile(_RANDOM_PREFIX + "[0-9a-f]{12}-[0-9a-f]{20}")
_ATTEMPT_SECONDS_MIN = 0.1
_ROUTER_SECONDS_MAX = 60
_URL_CHARS_MAX = 65536
# Per router. A wrong address or certificate does not heal, so it should not cost the whole deadline.
_WRONG_SERVER_ATTEMPTS = 3
# A gateway sends these instead of forwarding the request.
_GATEWAY_REFUSALS = (401, 403, 413, 414, 429, 431)


@dataclass
class Reply:
    status: int
    headers: dict[str, str]
    body: bytes
    parse: Callable[[str], Any]

    def json(self) -> Any:
        return self.parse(self.body.decode())


@dataclass
class Request(Generic[R]):
    operation: str
    method: str
    target: str
    read: Callable[[Reply], R]
    """Reads a router's success. It raises one of `MALFORMED` if that is damaged, and runs none of the user's code."""
    body: bytes | None = None
    headers: Mapping[str, str] = field(default_factory=dict)
    write: bool = False
    if_absent: Callable[[int | None], bool] = lambda op: False
    """Whether a failed precondition, of this operation in a transaction, means that the document exists."""
    wait: float = 0
    """How long the router may hold the request."""
    background: bool = False
    """Long polls and leases do not wait for a free connection, and keep no other call from one."""
    once: bool = False
    """It gets one attempt."""
    changes: Sequence[Scope] = ()
    """The documents that it may change, for the client's cache."""


@dataclass
class IdempotencyKey:
    text: str
    in_doubt: bool
    """An earlier call with this key may have been applied."""

    def part(self, number: int) -> IdempotencyKey:
        """The key of one request in a series. It is the same when the caller repeats the series."""
        if number and _TIMED_KEY.fullmatch(self.text):
            return IdempotencyKey(f"{self.text}-{number}", self.in_doubt)
        prefix = _RANDOM_PREFIX if self.text.startswith(_RANDOM_PREFIX) else ""
        text = f"{prefix}{hashlib.sha256(self.text.encode()).hexdigest()}-{number}" if number else self.text
        return IdempotencyKey(text, self.in_doubt)


@dataclass
class Settings:
    """What the calls of a client and of its sessions share."""

    routers: Routers
    timeout: float
    headers: Mapping[str, str]
    parse: Callable[[str], Any]
    cache: Cache | None = None
    keys_in_doubt: deque[str] = field(default_factory=lambda: deque(maxlen=1000))

    def deadline(self, timeout: Duration | None) -> float:
        return time.monotonic() + (self.timeout if timeout is None else seconds(timeout))

    @contextmanager
    def keyed(self, text: str | None) -> Iterator[IdempotencyKey]:
        """Gives a call its key, and remembers the key if the call fails or is cancelled after a possible change."""
        if text is None:
            # The time comes first, which keeps a shard's new keys together in its engine.
            key = IdempotencyKey(f"{_RANDOM_PREFIX}{time.time_ns() // 1_000_000:012x}-{os.urandom(10).hex()}", False)
        else:
            key = IdempotencyKey(header_value("an idempotency key", text), text in self.keys_in_doubt)
        try:
            yield key
        except BaseException as error:
            if isinstance(error, BoroughError):
                error.idempotency_key = key.text
            if not key.in_doubt and getattr(error, "outcome", None) != "not-applied":
                self.keys_in_doubt.append(key.text)
            raise


class Broken(Exception):
    """An attempt got no complete response."""

    def __init__(self, cause: Exception | None, *, sent: bool) -> None:
        super().__init__(f"{type(cause).__name__}: {cause}" if cause else "timed out")
        self.cause, self.sent = cause, sent
        self.timed_out = cause is None or isinstance(cause, httpx.TimeoutException)
        self.tls_refused = _is_tls_refusal(cause)


class NoConnectionFree(Broken):
    """The attempt waited for `max_connections` until its time was up, which says nothing about its router."""

    def __init__(self) -> None:
        super().__init__(None, sent=False)


def _is_tls_refusal(error: BaseException | None) -> bool:
    """Whether the certificate or the protocol is wrong. The other subclasses of SSLError mean a broken connection."""
    if error is None:
        return False
    # httpcore drops `__cause__`, but keeps the original error as an argument.
    wrapped = next((argument for argument in error.args if isinstance(argument, BaseException)), error.__cause__)
    return type(error) in (ssl.SSLError, ssl.SSLCertVerificationError) or _is_tls_refusal(wrapped)


def backoff(failures: int, first: float = 0.02, most: float = 1.0) -> float:
    return min(first * 2.0 ** min(failures - 1, 20), most) * random.uniform(0.5, 1)


def in_time(pause: float, deadline: float) -> bool:
    """An attempt with no time to finish would only turn a known outcome into an unknown one."""
    return time.monotonic() + pause + _ATTEMPT_SECONDS_MIN < deadline


class Call(Generic[R]):
    """For each attempt, call `begin`, then `received` or `broken`, and after an error `pause`."""

    def __init__(
        self,
        settings: Settings,
        session: Session | None,
        request: Request[R],
        deadline: float,
        key: IdempotencyKey | None = None,
    ) -> None:
        self.request, self.deadline = request, deadline
        self.in_doubt = key is not None and key.in_doubt
        self.router = ""
        self.token: str | None = None
        """That of the latest attempt."""
        self.attempt_deadline = deadline
        self._settings, self._session = settings, session
        self._key = key.text if key else None
        self._failed: list[str] = []
        self._wrong_servers = 0
        self._token_renewed = False

    def begin(self, token: str | None) -> Outgoing:
        request, routers, now = self.request, self._settings.routers, time.monotonic()
        left = self.deadline - now
        if left <= 0:
            raise errors.DeadlineExceeded(f"{request.operation}: the deadline has passed")
        if len(routers.urls) > 1:
            # Keep time for another router.
            left = min(left, max((left + request.wait) / 2, _ATTEMPT_SECONDS_MIN))
        self.router, self.attempt_deadline = routers.pick(self._failed), now + left
        # The router gets a little less, so that its own, more telling error arrives in time.
        told = min(left - min(left / 20, 0.05), _ROUTER_SECONDS_MAX)
        headers = {**self._settings.headers, "borough-timeout-ms": str(max(int(told * 1000), 1)), **request.headers}
        if request.body is not None:
            headers["content-type"] = "application/json"
        if token is not None:
            headers["authorization"] = "Bearer " + header_value("the token", token)
        if self._key:
            headers["idempotency-key"] = self._key
        if self._session and self._session.token:
            headers["borough-session"] = self._session.token
        if len(self.router) + len(request.target) > _URL_CHARS_MAX:
            raise errors.InvalidRequest(f"{request.operation}: the URL is too long")
        self.token = token
        return Outgoing(request.method, request.target, headers, request.body)

    def broken(self, cause: Broken) -> BoroughError:
        if not isinstance(cause, NoConnectionFree):
            self._settings.routers.avoid(self.router)
        self._wrong_servers += not cause.sent and cause.tls_refused
        kind = errors.DeadlineExceeded if cause.timed_out else errors.ConnectionFailed
        message = f"{self.request.operation}: no response from {self.router} ({cause})"
        return kind(message, outcome="unknown" if cause.sent else "not-applied")

    def received(self, response: Incoming) -> R:
        status, headers, body = response
        reply = Reply(status, headers, body, self._settings.parse)
        from_router = "borough-node" in headers or "borough-shard" in headers
        if self._session and "borough-session" in headers:
            self._session.absorb(headers["borough-session"])
        if "borough-leader" in headers:
            self._settings.routers.note_leader(headers["borough-leader"], headers.get("borough-shard"))
        try:
            if from_router and (200 <= status < 300 or (status == 304 and "if-none-match" in self.request.headers)):
                result = self.request.read(reply)
                self._settings.routers.answered(self.router)
                return result
            error = self._problem(reply)
            self._settings.routers.answered(self.router)
        except errors.MALFORMED as cause:
            self._settings.routers.avoid(self.router)
            # Errors get logged, and the `repr` of a Unicode error has the whole body.
            why = f"{type(cause).__name__}: {cause}"
            message = f"{self.request.operation}: the response from {self.router} is damaged ({why})"
            error = errors.ConnectionFailed(message, outcome="unknown") if from_router else self._foreign(reply)
        error.request_id = headers.get("x-request-id")
        if headers.get("retry-after", "").isdecimal():
            error.retry_after = float(headers["retry-after"])
        raise error

    def _problem(self, reply: Reply) -> BoroughError:
        problem = reply.json()
        if problem["status"] != reply.status:
            raise ValueError("the problem has another status than its response")
        error = errors.from_problem(
            self.request.operation, problem, if_absent=self.request.if_absent(problem.get("op"))
        )
        error.etag = reply.headers.get("etag")
        return error

    def _foreign(self, reply: Reply) -> BoroughError:
        status = reply.status
        # It may be a router's response with documents, whose headers a proxy has dropped.
        body = "a JSON body" if status < 300 and reply.body.startswith(b"{") else f"body {reply.body[:200]!r}"
        message = (
            f"{self.request.operation}: the response from {self.router} is not a Borough router's: "
            f"status {status}, {body}"
        )
        if status in _GATEWAY_REFUSALS:
            return errors.class_of(status)(message, status=status)
        self._wrong_servers += status < 500
        return errors.NotBorough(message, status=status, outcome="unknown")

    def pause(self, error: BoroughError, *, renews_token: bool) -> float:
        """Returns the seconds until the next attempt, or raises the call's error."""
        self.in_doubt |= self.request.write and error.outcome == "unknown"
        self._failed.append(self.router)
        if error.retryable:
            self._settings.routers.note_failure(self.router)
        routers = len(self._settings.routers.urls)
        # The same bug would give the same response.
        again = error.retryable and not self.request.once and not (self.request.write and error.type == "internal")
        if error.status == 401 and renews_token and not self._token_renewed:
            again = self._token_renewed = True
        elsewhere = error.type is None and len(self._failed) < routers
        pause = max(0 if elsewhere else backoff(len(self._failed)), error.retry_after or 0)
        if again and in_time(pause, self.deadline) and self._wrong_servers < _WRONG_SERVER_ATTEMPTS * routers:
            # A proxy's response can repeat the URL with its filter.
            cause = f"{self.request.operation}: status {error.status}" if error.status and not error.type else error
            log.debug("retrying in %.3f s after: %s", pause, cause)
            return pause
        if self.in_doubt and error.type not in errors.REMEMBERED:
            raise errors.unknown(error, self._key)
        error.outcome = "not-applied"
        raise error
