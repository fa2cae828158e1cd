"""A cache backend for Django: `"BACKEND": "borough.django.BoroughCache"`.

An entry is a document with one field, `value`. Integers are numbers, so that the cluster can add to them. Other values
are pickles in base64.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import pickle
import zlib
from collections.abc import Iterable, Mapping
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from . import AlreadyExists, BatchError, BoroughError, Client, DocumentNotFound, InvalidRequest, Json, TooLarge
from ._wire import DOCUMENT_BYTES_MAX

__all__ = ["BoroughCache"]

# A TTL is the only way to lift an expiry, or the collection's default, in one write. This is the longest allowed.
_FOREVER_SECONDS = 100 * 365 * 86400
_COUNTER_MAX = 10**38
_COMPRESS_BYTES_MIN = 16 << 10
# Leaves room for the id that reads add, and that earlier releases write back.
_TEXT_BYTES_MAX = DOCUMENT_BYTES_MAX - 2048

# Django makes a backend for each thread and each asynchronous request. They share connections through this.
_clients: list[tuple[object, Client]] = []


def _client(location: str | list[str], options: dict[str, Any]) -> Client:
    for settings, client in _clients:
        if settings == (location, options):
            return client
    client = Client(location or None, **options)
    _clients.append(((location, options), client))
    return client


def _encode(value: Any) -> Json:
    if type(value) is int and abs(value) < _COUNTER_MAX:
        return {"value": value}
    data = pickle.dumps(value, protocol=5)
    text = base64.b64encode(zlib.compress(data, 1) if len(data) >= _COMPRESS_BYTES_MIN else data).decode()
    if len(text) > _TEXT_BYTES_MAX:
        raise TooLarge(f"the cache value takes {len(text)} bytes; the limit is {_TEXT_BYTES_MAX}", type="too-large")
    return {"value": text}


def _decode(document: Json) -> Any:
    if not isinstance(value := document["value"], str):
        return value
    data = base64.b64decode(value)
    return pickle.loads(data if data.startswith(pickle.PROTO) else zlib.decompress(data))


class BoroughCache(BaseCache):
    """`LOCATION` names the routers. `OPTIONS` has `collection` (default `cache`) and any arguments of `Client`."""

    def __init__(self, location: str | list[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = dict(params.get("OPTIONS", {}))
        name = options.pop("collection", "cache")
        # Django's own options, for backends that cull.
        options = {name: value for name, value in options.items() if name not in ("MAX_ENTRIES", "CULL_FREQUENCY")}
        self._client = _client(location, options)
        self._entries = self._client.collection(name)

    def _id(self, key: Any, version: int | None) -> str:
        full = self.make_and_validate_key(key, version)
        data = full.encode(errors="surrogatepass")
        # No id that is kept as it is starts like a hash.
        if 0 < len(data) <= 256 and full.isprintable() and not full.startswith((".", "#")):
            return full
        return "#" + hashlib.sha256(data).hexdigest()

    def _ttl(self, timeout: Any) -> float:
        """Zero means that the entry expires at once."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return _FOREVER_SECONDS if seconds is None else min(max(seconds, 0), _FOREVER_SECONDS)

    def _discard(self, ids: Iterable[str]) -> None:
        """Deletes entries that a write failed to replace. Even a full disk or quota leaves room for that."""
        with contextlib.suppress(BoroughError):
            self._client.batch_write(self._entries.ops.delete(id) for id in ids)

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        entry = self._entries.get(self._id(key, version))
        return default if entry is None else _decode(entry.data)

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self._client.batch_get([self._entries.ref(self._id(key, version), fields=[])]) != [None]

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        """If it fails, as with `TooLarge`, it deletes the old value before it raises."""
        id = self._id(key, version)
        if not (ttl := self._ttl(timeout)):
            self._entries.delete(id)
            return
        try:
            self._entries.put(id, _encode(value), ttl=ttl, returning=False)
        except Exception:
            self._discard([id])
            raise

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if not (ttl := self._ttl(timeout)):
            return not self.has_key(key, version)
        try:
            self._entries.put(self._id(key, version), _encode(value), ttl=ttl, if_absent=True, returning=False)
        except AlreadyExists:
            return False
        return True

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if not (ttl := self._ttl(timeout)):
            return self.delete(key, version)
        try:
            self._entries.patch(self._id(key, version), {}, ttl=ttl, returning=False)
        except DocumentNotFound:
            return False
        return True

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._entries.delete(self._id(key, version))

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        """It is atomic and keeps the expiry time, also for values that are not integers."""
        id = self._id(key, version)
        try:
            if type(delta) is int and abs(delta) < _COUNTER_MAX:
                try:
                    return _decode(self._entries.add(id, {"value": delta}).data)
                except InvalidRequest as error:
                    if error.type != "not-a-number":
                        raise
            return _decode(self._entries.update(id, lambda entry: _encode(_decode(entry) + delta)).data)
        except DocumentNotFound:
            raise ValueError(f"Key '{key}' not found.") from None

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        keys = list(keys)
        entries = self._entries.batch_get(self._id(key, version) for key in keys)
        return {key: _decode(entry.data) for key, entry in zip(keys, entries, strict=True) if entry}

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Returns the keys whose values are too large. A key whose write fails in any way loses its old value."""
        ttl, ops, writes, failed = self._ttl(timeout), self._entries.ops, [], []
        ids = [self._id(key, version) for key in data]
        try:
            for id, (key, value) in zip(ids, data.items(), strict=True):
                try:
                    writes.append(ops.put(id, _encode(value), ttl=ttl) if ttl else ops.delete(id))
                except TooLarge:
                    writes.append(ops.delete(id))
                    failed.append(key)
            self._client.batch_write(writes)
        except BatchError as error:
            self._discard(id for id, result in zip(ids, error.results, strict=True) if isinstance(result, BoroughError))
            raise
        except Exception:
            self._discard(ids)
            raise
        return failed

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._client.batch_write(self._entries.ops.delete(self._id(key, version)) for key in keys)

    def clear(self) -> None:
        """Empties the whole collection, whatever the key prefixes."""
        for page in self._entries.query(page_size=1000).select().pages():
            self._client.batch_write(self._entries.ops.delete(entry.key) for entry in page.items)

    # Django derives the next five from `aget` and `aset`, which would be slower, and for `aincr` not atomic.

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        return await sync_to_async(self.has_key)(key, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)
