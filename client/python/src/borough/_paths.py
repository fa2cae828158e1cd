"""Paths to the parts of a document, and the error that names one."""

from __future__ import annotations

import json
import re
from typing import Any

from ._errors import InvalidRequest

Path = tuple[str | int, ...]
MISSING: Any = object()
_STEP = re.compile(r'\[("(?:[^"\\]|\\.)*"|[0-9]*)\]|([^.\[]+)')


def steps(text: str) -> Path:
    """The steps of a field path, with position 0 for every element. The cluster refuses one that is malformed."""
    try:
        return tuple(name or json.loads(inside or "0") for inside, name in _STEP.findall(text))
    except ValueError:
        return ()


def refusal(path: Path, reason: str) -> InvalidRequest:
    """Spells the path as the cluster does, such as `items[0].price`."""
    text = "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in path).removeprefix(".")
    # A name may have half a surrogate pair, which no log could print.
    field = text.encode(errors="backslashreplace").decode()
    return InvalidRequest(f"{field}: {reason}" if field else reason, field=field or None)


def value_at(value: Any, path: Path) -> Any:
    """Returns `MISSING` if there is none."""
    for step in path:
        if isinstance(value, dict):
            value = value.get(step, MISSING)
        elif isinstance(value, list) and isinstance(step, int) and -len(value) <= step < len(value):
            value = value[step]
        else:
            return MISSING
    return value


def with_value(whole: Any, path: Path, value: Any) -> Any:
    """Returns a copy that has `value` at `path`, and makes the objects that are missing on the way."""
    if not path:
        return value
    step = path[0]
    part = value_at(whole, (step,))
    fits = isinstance(whole, dict) or part is not MISSING
    changed = whole.copy() if fits else {}
    changed[step] = with_value(part, path[1:], value)
    return changed
