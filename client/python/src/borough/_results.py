"""What calls return."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from typing import Any, Generic, TypeVar, cast

from ._codec import Codec
from ._errors import MALFORMED, BodyDropped, InvalidRequest
from ._json import Json, expect
from ._wire import Key, read_etag, read_time

T = TypeVar("T")
M = TypeVar("M")


@dataclass(frozen=True)
class _Keyed:
    id: str
    sort: str | None

    @property
    def key(self) -> Key:
        """The key, in the form that calls take."""
        return self.id if self.sort is None else (self.id, self.sort)


@dataclass(frozen=True)
class Item(_Keyed, Generic[T]):
    """A document in a listing, which has no versions."""

    data: T


@dataclass(frozen=True)
class Document(Item[T]):
    """A document and its version."""

    etag: str
    expires: datetime | None = None
    """Only a `get` without `expand` reports it."""
    refresh: bool = False
    """With `refresh_ahead`: this reader was chosen to write a new version."""
    expanded: Json = field(default_factory=dict, repr=False, compare=False)
    """For each reference in `expand`: its target, `None` without one, or a list of those for an array."""

    def target(self, reference: str, model: type[M]) -> M | None:
        """The document that an expanded reference names, as an instance of `model`."""
        if isinstance(found := self._found(reference), list):
            raise InvalidRequest(f"reference {reference!r} of {self.id!r} holds an array; call `targets`")
        return self.targets(reference, model)[0] if found is not None else None

    def targets(self, reference: str, model: type[M]) -> list[M | None]:
        """The documents that an expanded array names, in its order. A field that is null or missing has none."""
        found, codec = self._found(reference), Codec(model)
        documents = [] if found is None else found if isinstance(found, list) else [found]
        return [None if one is None else codec.decode(one, str(one.get("id", reference))) for one in documents]

    def _found(self, reference: str) -> Any:
        if reference not in self.expanded:
            raise InvalidRequest(f"reference {reference!r} was not loaded; name it in `expand`")
        return self.expanded[reference]


class Unparsed:
    """A document that is parsed when it is first needed. It compares, copies and pickles as its dictionary."""

    def __init__(self, text: str, parse: Callable[[str], Any]) -> None:
        self._text, self._parse = text, parse

    @cached_property
    def value(self) -> Json:
        try:
            return expect(dict, self._parse(self._text))
        except MALFORMED as cause:
            raise BodyDropped("the write succeeded, but the document in its response is damaged") from cause

    def __eq__(self, other: object) -> bool:
        return self.value == other

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (self.value,)


@dataclass(frozen=True)
class Written(_Keyed, Generic[T]):
    """The result of a write that succeeded."""

    etag: str
    """The new version. It is empty, which `if_match` refuses, if there is no document now."""
    created: bool
    skipped: bool
    """The document was missing, so a delete or an operation with `if_exists` did nothing."""
    expires: datetime | None
    """Batches and transactions do not report it."""
    _document: Json | Unparsed | None = field(repr=False)
    _codec: Codec[T] = field(repr=False, compare=False)

    @cached_property
    def data(self) -> T:
        """The new document. Raises `BodyDropped` or `DecodeError`, although the write was applied."""
        if self._document is None:
            raise BodyDropped(
                f"the write to {self.id!r} succeeded, but returned no document: it was a repeat whose stored document "
                "is gone, the token may not read, or `returning` was false",
                etag=self.etag,
            )
        document = self._document.value if isinstance(self._document, Unparsed) else self._document
        return self._codec.decode(document, self.id, "applied")


@dataclass(frozen=True)
class Page(Generic[T]):
    """One page. It can be short or empty even if another follows."""

    items: list[T]
    next_page_token: str | None
    total_size: int | None = None
    plan: Json | None = None


@dataclass(frozen=True)
class Deletion:
    """What `delete_in_steps` has changed."""

    deleted: int
    """The documents deleted in all collections, including the one that was named."""
    unset: int
    """The links removed from documents: by `unset`, or to cut a long chain or cycle that is being deleted."""


@dataclass(frozen=True)
class Size:
    """The stored bytes of a collection or a partition, and its quota."""

    bytes: int
    max_bytes: int | None


@dataclass(frozen=True)
class Change(_Keyed, Generic[T]):
    """An event of a change feed. Documents are decoded on access, so one that does not fit stops no feed."""

    kind: str
    """`created`, `replaced`, `merged`, `deleted`, `expired`, `current`, or `complete`, whose `id` is empty."""
    collection: str
    event_id: str
    """The same in every delivery."""
    sequence: str
    """Orders the changes of one id."""
    etag: str
    """The new version; empty after a removal."""
    time: datetime | None
    event: Json = field(repr=False)
    """The whole CloudEvent."""
    _codec: Codec[T] = field(repr=False, compare=False)

    @property
    def restored(self) -> bool:
        """Whether a restore in place made the change."""
        return self.event.get("restored") is True

    @cached_property
    def document(self) -> T | None:
        """The document after the change, if there is one and it was recorded."""
        return self._image("document")

    @cached_property
    def previous(self) -> T | None:
        """The document before the change, if there was one and it was recorded."""
        return self._image("previous")

    def _image(self, name: str) -> T | None:
        image = (self.event.get("data") or {}).get(name)
        return None if image is None else self._codec.decode(image, self.id)


@dataclass(frozen=True)
class Job(Change[T]):
    """An event that a worker has leased."""

    ack_id: str = field(repr=False)
    attempt: int
    """Counts from 1."""


def change_fields(event: Json, codec: Codec[Any]) -> dict[str, Any]:
    kind = event["type"].rpartition(".")[2]
    return {
        "id": expect(str, event.get("partitionkey", "")),
        "sort": event.get("sortkey"),
        "kind": kind,
        "collection": event["source"].partition("/collections/")[2],
        "event_id": event["id"],
        "sequence": event.get("sequence", ""),
        "etag": event.get("etag", ""),
        "time": read_time(event.get("time")),
        "event": event,
        "_codec": codec,
    }


def read_document(item: Json) -> Document[Json]:
    id, data, etag = expect(str, item["id"]), expect(dict, item["document"]), read_etag(item["etag"])
    return Document(id, item.get("sort"), data, etag, expanded=expect(dict, item.get("expanded", {})))


def typed(document: Document[Json], codec: Codec[T]) -> Document[T]:
    data: Any = codec.decode(document.data, document.id)
    if data is document.data:
        return cast("Document[T]", document)
    return Document(
        document.id, document.sort, data, document.etag, document.expires, document.refresh, document.expanded
    )
