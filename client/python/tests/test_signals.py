"""An exception from a signal's handler, wherever the interpreter can run one."""

import gc
import itertools
import sys
import threading
from collections.abc import Callable
from typing import Literal

import pytest

from borough.testing import Cluster


class Limit(BaseException):
    pass


def is_interrupted(call: Callable[[], object], point: int) -> bool:
    """Handlers run when a function begins, and after a built-in one has returned."""
    points = itertools.count()

    def interrupt(frame: object, event: str, argument: object) -> None:
        if event in ("call", "c_return") and next(points) == point:
            raise Limit

    try:
        sys.setprofile(interrupt)
        call()
    except Limit:
        pass
    finally:
        sys.setprofile(None)
    return next(points) > point


# An interruption can leave a socket to the garbage collector, or happen in a finalizer.
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("transport", ["socket", "httpx"])
def test_no_interruption_keeps_a_lock_or_a_slot(
    cluster: Cluster, id: str, transport: Literal["socket", "httpx"]
) -> None:
    passed = threading.Event()

    def interrupt_everywhere() -> None:
        with cluster.client(timeout=30, max_connections=1, transport=transport) as db:
            docs = db.collection("docs")
            docs.put(id, {})
            for point in itertools.count():
                if not is_interrupted(lambda: docs.get(id), point):
                    break
                assert docs.get(id) is not None
        gc.collect()
        passed.set()

    thread = threading.Thread(target=interrupt_everywhere, daemon=True)
    thread.start()
    thread.join(300)
    assert passed.is_set()
