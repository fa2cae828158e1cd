"""Follows a change feed by long polling."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Generic, Literal, TypeVar

from .._call import Reply, Request, backoff, log
from .._codec import Codec
from .._errors import BoroughError
from .._json import expect
from .._results import Change, change_fields
from .._wire import Duration, duration_text, query_string, seconds
from .runtime import sleep
from .sender import Sender

T = TypeVar("T")
Images = Literal["none", "after"]

_WAIT_SECONDS = 10


class AsyncWatch(Generic[T]):
    """An endless iterator over changes. It resumes after outages, at any router, and holds nothing open between reads.

    It raises errors that retrying cannot fix, such as `PositionExpired`.
    """

    def __init__(
        self, sender: Sender, path: str, parameters: Mapping[str, str | int | None], token: str | None, codec: Codec[T]
    ) -> None:
        self._sender, self._path, self._parameters, self._codec = sender, path, parameters, codec
        self._token = self._next_token = token
        self._pending: deque[Change[T]] = deque()
        self._closed = False

    @property
    def token(self) -> str | None:
        """Where to resume once the changes returned so far are processed. It advances at the end of each page."""
        return self._token if self._pending else self._next_token

    async def poll(self, wait: Duration = _WAIT_SECONDS) -> list[Change[T]]:
        """The next changes, or none after `wait`. Unlike iteration, it raises if an outage outlasts the deadline."""
        if not self._pending:
            await self._fetch(seconds(wait))
        changes, self._pending = list(self._pending), deque()
        return changes

    def close(self) -> None:
        """Ends the iteration. One that is waiting for a change ends within ten seconds."""
        self._closed = True

    def __aiter__(self) -> AsyncWatch[T]:
        return self

    async def __anext__(self) -> Change[T]:
        failures = 0
        while not self._closed:
            if self._pending:
                return self._pending.popleft()
            try:
                await self._fetch(_WAIT_SECONDS)
            except BoroughError as error:
                if not error.retryable:
                    raise
                failures += 1
                log.warning("%s; retrying", error)
                await sleep(error.retry_after or backoff(failures, first=0.25))
        raise StopAsyncIteration

    async def _start(self) -> AsyncWatch[T]:
        # A request without a token must not wait: its retry would start at a later "now".
        await self._fetch(0)
        return self

    async def _fetch(self, wait: float) -> None:
        def read(reply: Reply) -> tuple[deque[Change[T]], str]:
            page = reply.json()
            changes = deque(Change(**change_fields(event, self._codec)) for event in expect(list, page["items"]))
            return changes, expect(str, page["nextPageToken"])

        query = query_string(wait=duration_text(wait), pageToken=self._next_token, **self._parameters)
        target = f"{self._path}:watch{query}"
        request = Request(f"watch {self._path[4:]}", "GET", target, read, wait=wait, background=True)
        changes, token = await self._sender.send(request, None)
        self._pending, self._token, self._next_token = changes, self._next_token, token
