"""Cuts a forked process off from the connections of its parent.

Two processes on one socket would read each other's responses. Not using it is too little: an inherited event loop still
reads from it, closing it there also ends the parent's subscription to its events, and any copy keeps it open.
"""

from __future__ import annotations

import os
import socket
import weakref
from typing import Any


class Lineage:
    """Knows the process that made a connection, and the connection's current socket."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._socket: Any = None
        _lineages.add(self)

    def opened(self, stream: Any) -> None:
        self._socket = stream
        # The fork may have happened while another task was connecting.
        self._disown()

    def _disown(self) -> None:
        if self._pid != os.getpid() and self._socket is not None:
            descriptor, self._socket = self._socket.fileno(), None
            if descriptor >= 0:
                # Its owner will close the descriptor, which until then must not come to name another file.
                with socket.socket() as unconnected:
                    os.dup2(unconnected.fileno(), descriptor, inheritable=False)


_lineages: weakref.WeakSet[Lineage] = weakref.WeakSet()


def disown_inherited() -> None:
    """Pools call it too, because a server such as uWSGI can fork without running Python's hooks."""
    for lineage in list(_lineages):
        lineage._disown()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=disown_inherited)
