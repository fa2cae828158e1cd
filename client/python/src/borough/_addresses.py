"""Which of a name's addresses to try next, and for how long. A silent one must not use up the deadline."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

Address = tuple[str, int]

_REMEMBER_SECONDS = 300
"""Then an address gets its place back, or one that has recovered would get no traffic."""

_failed_at: dict[Address, float] = {}
"""Shared by all clients. It is replaced and never changed, so that threads need no lock."""


class Addresses:
    """Those of one connection. Connect to `take()`, or race `waiting`, then call `connected` or `failed`."""

    def __init__(self, found: Iterable[tuple[Any, ...]], deadline: float) -> None:
        """`found` is a result of `getaddrinfo`."""
        failures, addresses = _recent_failures(), dict.fromkeys(_address(*entry[4]) for entry in found)
        if not addresses:
            raise OSError("the name has no address")
        self.waiting = sorted(addresses, key=lambda address: failures.get(address, float("-inf")))
        self._deadline = deadline

    def take(self) -> tuple[Address, float]:
        """The next address and its seconds: half of what is left, or all for the last one."""
        if (left := self._deadline - time.monotonic()) <= 0:
            raise TimeoutError("timed out")
        return self.waiting.pop(0), left / 2 if self.waiting else left

    def connected(self, address: Address) -> None:
        global _failed_at
        _failed_at = {other: at for other, at in _recent_failures().items() if other != address}

    def failed(self, address: Address) -> None:
        global _failed_at
        _failed_at = _recent_failures() | {address: time.monotonic()}


def _recent_failures() -> dict[Address, float]:
    since = time.monotonic() - _REMEMBER_SECONDS
    return {address: at for address, at in _failed_at.items() if at > since}


def _address(host: str, port: int, flow: int = 0, scope: int = 0) -> Address:
    return f"{host}%{scope}" if scope and "%" not in host else host, port
