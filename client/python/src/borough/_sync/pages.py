# Generated from _async/pages.py by scripts/generate.py. Do not edit.
"""Listings and queries, which fetch their pages as they are read."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Generic, TypeVar

from .._call import Reply, Request
from .._codec import PLAIN, Codec, warn_of_mistakes
from .._errors import InvalidRequest
from .._json import Json, encoded, expect, join
from .._results import Document, Item, Page, read_document, typed
from .._wire import Duration, Key, query_string
from .sender import Sender

T = TypeVar("T")

_PAGE_SIZE_MAX = 1000
_SEEN_KEYS_MAX = 1_000_000
"""The keys that one iteration of a query remembers."""


@dataclass(frozen=True)
class Paging:
    sender: Sender
    path: str
    limit: int | None
    page_size: int | None
    headers: Mapping[str, str]
    timeout: Duration | None

    def __post_init__(self) -> None:
        if self.limit is not None and self.limit < 0:
            raise InvalidRequest("`limit` must not be below zero")

    def size(self, limit: int | None) -> int | None:
        if limit is None:
            return self.page_size
        return min(limit, _PAGE_SIZE_MAX if self.page_size is None else self.page_size)

    def fetch(self, suffix: str, body: bytes | None, read_item: Callable[[Json], T], total: bool) -> Page[T]:
        def read(reply: Reply) -> Page[T]:
            page = reply.json()
            items = [read_item(item) for item in expect(list, page["items"])]
            total_size = expect(int, page["totalSize"]) if total else None
            warn_of_mistakes(page)
            return Page(items, page.get("nextPageToken"), total_size, page.get("plan"))

        method, operation = ("POST", "query") if body else ("GET", "list")
        request = Request(f"{operation} {self.path[4:]}", method, self.path + suffix, read, body, self.headers)
        return self.sender.send(request, self.timeout)


class Pages(ABC, Generic[T]):
    """Results in pages. Iterate over it for all of them; each iteration starts from the beginning.

    An iteration yields no document twice, even if a write moves it to a later page.
    """

    _paging: Paging

    @abstractmethod
    def _fetch(self, token: str | None, size: int | None) -> Page[T]: ...

    def _movable_key(self, item: T) -> Key | None:
        """The item's key, if a write can move it to a later page."""
        return None

    def page(self, token: str | None = None) -> Page[T]:
        """The first page, or the one after the page whose `next_page_token` this is."""
        return self._fetch(token, self._paging.size(self._paging.limit))

    def pages(self, token: str | None = None) -> Iterator[Page[T]]:
        """Each page, up to `limit` results in all."""
        return self._pages(token, self._paging.limit)

    def _pages(self, token: str | None, left: int | None) -> Iterator[Page[T]]:
        seen: set[Key] = set()

        def is_new(item: T) -> bool:
            if (key := self._movable_key(item)) is None:
                return True
            is_known = key in seen
            seen.add(key)
            return not is_known

        while left != 0:
            if len(seen) > _SEEN_KEYS_MAX:
                raise InvalidRequest(
                    f"a query stops after {_SEEN_KEYS_MAX} documents, because it could repeat one; "
                    "use `scan` without `order_by`, or `page`"
                )
            page = self._fetch(token, self._paging.size(left))
            page = replace(page, items=list(filter(is_new, page.items)))
            token, left = page.next_page_token, None if left is None else left - len(page.items)
            yield page
            if token is None:
                return

    def __iter__(self) -> Iterator[T]:
        for page in self.pages():
            for item in page.items:
                yield item

    def all(self) -> list[T]:
        """All results, up to `limit`."""
        return [item for item in self]

    def first(self) -> T | None:
        """The first result, if there is one."""
        found = [item for page in self._pages(None, 0 if self._paging.limit == 0 else 1) for item in page.items]
        return found[0] if found else None


class Listing(Pages[Item[T]]):
    def __init__(self, paging: Paging, parameters: Mapping[str, str | None], codec: Codec[T]) -> None:
        self._paging, self._parameters, self._codec = paging, parameters, codec

    def _fetch(self, token: str | None, size: int | None) -> Page[Item[T]]:
        def read(item: Json) -> Item[Json]:
            return Item(expect(str, item["id"]), item.get("sort"), expect(dict, item["document"]))

        query = query_string(keys="true", pageToken=token, pageSize=size, **self._parameters)
        page = self._paging.fetch(query, None, read, False)
        items = [Item(item.id, item.sort, self._codec.decode(item.data, item.id)) for item in page.items]
        return Page(items, page.next_page_token)


class Query(Pages[Document[T]]):
    """The results of a query."""

    def __init__(self, paging: Paging, members: dict[str, bytes], codec: Codec[T]) -> None:
        self._paging, self._members, self._codec = paging, members, codec

    def select(self, *fields: str) -> Query[Json]:
        """The same query, but only these fields of each document. Without any, it returns keys and ETags."""
        return Query(self._paging, self._members | encoded(fields=fields), PLAIN)

    def page(
        self, token: str | None = None, *, total_size: bool = False, explain: bool = False
    ) -> Page[Document[T]]:
        """One page. `total_size` also counts the matches of all pages, and `explain` adds the `plan`."""
        return self._fetch(token, self._paging.size(self._paging.limit), totalSize=total_size, explain=explain)

    def count(self) -> int:
        """The number of matches, whatever `skip` and `limit` are. It can read about 100,000 rows."""
        members = {name: value for name, value in self._members.items() if name not in ("skip", "expand")}
        page = Query(self._paging, members, PLAIN).select()._fetch(None, 1, totalSize=True)
        return expect(int, page.total_size)

    def _movable_key(self, item: Document[T]) -> Key | None:
        # No write changes a key. A scan is in the order of the keys, and so is an unsorted collection ordered by `id`.
        if order := self._members.get("orderBy"):
            is_fixed = item.sort is None and order.startswith(b'"\\"id\\"')
        else:
            is_fixed = "scan" in self._members or "filter" not in self._members
        return None if is_fixed else item.key

    def _fetch(self, token: str | None, size: int | None, **options: Any) -> Page[Document[T]]:
        body = join(self._members | encoded(pageToken=token, pageSize=size, **options))
        page = self._paging.fetch(":query", body, read_document, options.get("totalSize", False))
        items = [typed(document, self._codec) for document in page.items]
        return Page(items, page.next_page_token, page.total_size, page.plan)
