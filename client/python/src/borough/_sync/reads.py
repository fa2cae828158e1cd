"""Reads by key on threads, each as its own request. `_async/reads.py` has the same function, and combines them."""

from __future__ import annotations

from .._cache import Name
from .._call import Request
from .._json import Json
from .._results import Document
from .sender import Sender


def get_by_key(sender: Sender, request: Request[Document[Json]], name: Name, deadline: float) -> Document[Json] | None:
    return sender.run(sender.call(request, deadline))
