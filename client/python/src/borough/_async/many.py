"""Updates or deletes all documents that a query finds, page by page.

A batch writes a page at the versions that the query saw. An `if` could not replace that: it keeps case where an index
ignores it, and a batch's delete has none. Only a document that has changed since is tested with `if`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from .. import _errors as errors
from .. import _requests as requests
from .._errors import BoroughError
from .._json import Json
from .._ops import Op
from .._results import Document
from .._wire import Duration, Key
from .pages import AsyncQuery
from .sender import Sender

PAGE_SIZE = 50
"""A request may update 60 MiB in one shard, and a document may have 1 MiB."""


@dataclass
class Many:
    sender: Sender
    op: Op
    """The write, without its key."""
    condition: str | None
    timeout: Duration | None
    count: int = 0
    """The documents that have certainly been changed."""

    async def run(self, query: AsyncQuery[Json]) -> int:
        seen: set[Key] = set()
        try:
            async for page in query.pages():
                found = [document for document in page.items if document.key not in seen]
                if self.op.action == "update":
                    # It can move a document ahead in the index, where a later page finds it again.
                    seen.update(document.key for document in found)
                await self._write(found)
        except BoroughError as cause:
            error = errors.unknown(cause, None) if self.count and cause.outcome == "not-applied" else cause
            # No key covers the whole call.
            error.count, error.idempotency_key = self.count, None
            if error.outcome == "unknown":
                error.retryable = False
            raise error from error.__cause__
        return self.count

    async def _write(self, found: Sequence[Document[Json]]) -> None:
        ops, deadline = [self._on(document, document.etag) for document in found], self._deadline()
        try:
            results: Sequence[Any] = await self.sender.batch_write(ops, deadline, None)
        except errors.BatchError as error:
            results = error.results
        failed = [pair for pair in zip(found, results, strict=True) if isinstance(pair[1], BoroughError)]
        self.count += sum(not isinstance(result, BoroughError) and not result.skipped for result in results)
        # An unknown outcome comes first, so that no other error hides it.
        for document, failure in sorted(failed, key=lambda pair: pair[1].outcome != "unknown"):
            if isinstance(failure, errors.PreconditionFailed):
                self.count += await self._write_if_matching(document)
            elif not isinstance(failure, errors.DocumentNotFound):
                raise failure

    async def _write_if_matching(self, document: Document[Json]) -> bool:
        try:
            request = requests.transact([self._on(document, "*", self.condition)])
            await self.sender.write(request, self._deadline(), None)
        except errors.PreconditionFailed:
            return False
        return True

    def _on(self, document: Document[Json], etag: str, condition: str | None = None) -> Op:
        options = self.op._options | {"ifMatch": etag, "if": condition}
        return replace(self.op, id=document.id, sort=document.sort, _options=options)

    def _deadline(self) -> float:
        return self.sender.settings.deadline(self.timeout)
