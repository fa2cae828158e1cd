"""Session tokens. Responses arrive in any order, so each token is merged in.

proto/src/data/session.rs has the format.
"""

from __future__ import annotations

import base64
import threading

from ._errors import InvalidRequest

_CLUSTER = 2**32 - 1
_SHARDS_MAX = 256
_CHARS_MAX = 8192
# Only a linearizable read satisfies it.
_EVERYTHING = "Ag"


class Session:
    def __init__(self, token: str | None) -> None:
        if token is not None and token != _EVERYTHING and _decode(token) is None:
            raise InvalidRequest("this is not a session token")
        self.token = token
        self._lock = threading.Lock()

    def absorb(self, token: str) -> None:
        with self._lock:
            if token != self.token:
                self.token = _merge(self.token or token, token)


def _merge(own_token: str, new_token: str) -> str:
    own, new = _decode(own_token), _decode(new_token)
    if own is None or new is None:
        return _EVERYTHING
    if _CLUSTER in own and new.get(_CLUSTER, own[_CLUSTER]) != own[_CLUSTER]:
        return new_token
    seen = {shard: max(own.get(shard, 0), new.get(shard, 0)) for shard in own | new}
    if len(seen) > _SHARDS_MAX:
        seen.pop(_CLUSTER, None)
    return _EVERYTHING if len(seen) > _SHARDS_MAX else _encode(seen)


def _encode(seen: dict[int, int]) -> str:
    data = bytearray([1])
    for pair in sorted(seen.items()):
        for number in pair:
            while number > 127:
                data.append(number & 127 | 128)
                number >>= 7
            data.append(number)
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _decode(token: str) -> dict[int, int] | None:
    numbers, number, shift = [], 0, 0
    try:
        for byte in base64.urlsafe_b64decode(token[:_CHARS_MAX] + "==")[1:]:
            number, shift = number | (byte & 127) << shift, shift + 7
            if byte < 128:
                numbers.append(number)
                number = shift = 0
        seen = dict(zip(numbers[::2], numbers[1::2], strict=True))
    except ValueError:
        return None
    in_range = all(shard <= _CLUSTER and index < 2**64 for shard, index in seen.items())
    return seen if in_range and _encode(seen) == token else None
