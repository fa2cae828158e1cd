# Generated from _async/many.py by scripts/generate.py. Do not edit.
"""Updates or deletes all documents that a query finds, page by page.

A batch writes a page at the versions that the query saw. If a document has changed since, the page is read again,
because a write's `if` does not test exactly as a query does.

A deletion that its referrers prevent is postponed, because they may be among the matches.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import quote

from .. import _errors as errors
from .. import _requests as requests
from .._codec import PLAIN
from .._errors import BoroughError
from .._filters import path
from .._json import Json
from .._ops import Op
from .._results import Document
from .._wire import Duration, Key
from .pages import Query
from .sender import Sender

PAGE_SIZE = 50
"""A request may update 60 MiB in one shard, and a document may have 1 MiB."""
_DUE_TO_REFERRERS = ("still-referenced", "cascade-too-large", "write-too-costly")


def _preferring(query: Query[Json], prefer: str) -> Query[Json]:
    return Query(replace(query._paging, headers={"prefer": prefer}), query._members, PLAIN)


def _repeated(query: Query[Json]) -> Query[Json]:
    """The query for documents that it has found before. Those that showed its filter to be right may be gone by now."""
    return _preferring(query, "any-order")


def _merged_paths(patch: Json, condition: str, *parents: str) -> Iterator[str]:
    """The paths that a merge patch changes. It may be too large for a header, so only names in `condition` count."""
    for name, value in patch.items():
        if name in condition or json.dumps(name)[1:-1] in condition:
            is_nested = isinstance(value, dict) and value
            yield from _merged_paths(value, condition, *parents, name) if is_nested else [path(*parents, name)]


@dataclass
class Many:
    sender: Sender
    op: Op
    """The write, without its key."""
    condition: str | None
    timeout: Duration | None
    count: int = 0
    """The documents that have certainly been changed."""
    done: set[Key] = field(default_factory=set)
    """The updated ones, which a later page can find again."""
    outdated: set[Key] = field(default_factory=set)
    """The documents that others changed first, and that have not been written since."""
    postponed: list[Document[Json]] = field(default_factory=list)
    refusal: BoroughError | None = None
    """Why the first of them could not be deleted."""

    def run(self, query: Query[Json], *, strict: bool) -> int:
        changes = "&".join(quote(own, safe="") for own in self._changed_paths())
        effect = "deletion" if self.op.action == "delete" else f"changes={changes}"
        query = _preferring(query, "any-order" if strict is False else f"any-order, handling=strict, {effect}")
        try:
            token = self._finish_page(query, None, only_outdated=False)
            while token is not None:
                token = self._finish_page(query, token, only_outdated=False)
            self._finish_rest(_repeated(query))
        except BoroughError as cause:
            place = "" if cause.stopped_at is None else f" at {cause.stopped_at!r}"
            message = f"{cause}; stopped{place} after changing {self.count} documents"
            error = errors.unknown(cause, None) if self.count and cause.outcome == "not-applied" else cause
            # No key covers the whole call.
            error.args, error.count, error.idempotency_key = (message,), self.count, None
            if error.outcome == "unknown":
                error.retryable = False
            raise error from error.__cause__
        return self.count

    def _changed_paths(self) -> Iterator[str]:
        for member, text in self.op._members.items():
            if member == "merge":
                yield from _merged_paths(json.loads(text, parse_int=str), self.condition or "")
            elif member in ("set", "add", "append", "addToSet", "remove"):
                yield from json.loads(text, parse_int=str)

    def _finish_rest(self, query: Query[Json]) -> None:
        """Writes the outdated and the postponed documents, in rounds."""
        count_before = 0
        while True:
            # This finds the documents that others have moved to an earlier page.
            token = None
            while self.outdated and (token := self._finish_page(query, token, only_outdated=True)):
                pass
            self.outdated.clear()
            if self.refusal is None:
                return
            if self.count == count_before:
                raise self.refusal
            # Backwards, one round is enough if parents came before their children.
            left = self.postponed[::-1]
            count_before, self.postponed, self.refusal = self.count, [], None
            for start in range(0, len(left), PAGE_SIZE):
                self._write(left[start : start + PAGE_SIZE], is_if_safe=False, only_outdated=False)

    def _finish_page(self, query: Query[Json], token: str | None, *, only_outdated: bool) -> str | None:
        """Writes a page until nothing in it is outdated, and returns the token of the next."""
        first = page = query.page(token, explain=True)
        deadline = self._deadline()
        while conflict := self._write(page.items, not (page.plan or {}).get("stricterThanIf"), only_outdated):
            if time.monotonic() >= deadline:
                raise conflict
            page, only_outdated = _repeated(query).page(token, explain=True), True
        return first.next_page_token

    def _write(
        self, items: Sequence[Document[Json]], is_if_safe: bool, only_outdated: bool
    ) -> BoroughError | None:
        """Returns the error of one of the documents that were outdated, if any."""
        found = {
            document.key: document
            for document in items
            if document.key not in self.done and (not only_outdated or document.key in self.outdated)
        }
        ops = [self._on(document, document.etag) for document in found.values()]
        try:
            results: Sequence[Any] = self.sender.batch_write(ops, self._deadline(), None, self._deadline)
        except errors.BatchError as error:
            results = error.results
        failed: list[tuple[Key, BoroughError]] = []
        for key, result in zip(found, results, strict=True):
            if isinstance(result, BoroughError):
                failed.append((key, result))
            elif not result.skipped:
                self._note_written(key)
        conflict = None
        # An unknown outcome comes first, so that no other error hides it.
        for key, failure in sorted(failed, key=lambda pair: pair[1].outcome != "unknown"):
            # Only an `if` can catch a document that keeps changing.
            uses_if = isinstance(failure, errors.PreconditionFailed) and is_if_safe and key in self.outdated
            left = self._write_if_matching(found[key]) if uses_if else failure
            if left is None or isinstance(left, errors.DocumentNotFound):
                continue
            left.stopped_at = failure.stopped_at = key
            if self.op.action == "delete" and left.type in _DUE_TO_REFERRERS and left.outcome == "not-applied":
                self.outdated.discard(key)
                self.postponed.append(found[key])
                self.refusal = self.refusal or left
                continue
            if not isinstance(left, errors.PreconditionFailed):
                raise left
            self.outdated.add(key)
            # Not the error of the `if`, which can be false where the query matches.
            conflict = conflict or failure
        return conflict

    def _write_if_matching(self, document: Document[Json]) -> BoroughError | None:
        try:
            request = requests.transact([self._on(document, "*", self.condition)])
            self.sender.write(request, self._deadline(), None)
        except BoroughError as error:
            return error
        self._note_written(document.key)
        return None

    def _note_written(self, key: Key) -> None:
        self.count += 1
        self.outdated.discard(key)
        if self.op.action == "update":
            self.done.add(key)

    def _on(self, document: Document[Json], etag: str, condition: str | None = None) -> Op:
        options = self.op._options | {"ifMatch": etag, "if": condition}
        return replace(self.op, id=document.id, sort=document.sort, _options=options)

    def _deadline(self) -> float:
        return self.sender.settings.deadline(self.timeout)
