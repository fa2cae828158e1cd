"""Applies the difference between two versions of a model to the stored document, which has more than the model shows.

Pydantic writes both versions. Where they agree, the stored value stays, with its digits and spelling. Fields that the
model ignores or excludes stay with their object, also if that moves.
"""

from __future__ import annotations

import copy
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterator
from typing import Any

from pydantic import BaseModel

from .._json import Json, dumps
from .._paths import MISSING, Path, refusal, value_at, with_value
from .schema import Field
from .writing import Object, Unordered, differences, objects

UNMATCHED_KEYS = "the model's keys cannot be matched with the stored ones, so values would be lost; use `patch`"


class _Marked(set[str]):
    """A `model_fields_set` with a mark. `model_copy` copies it, which tells a changed copy from a new model."""

    mark: object


class Old:
    """A part of the model before the change, with what is stored for it. Either can be `MISSING`.

    `origins` collects the objects, by their identity and by their mark.
    """

    def __init__(self, dumped: Any, stored: Any, origins: dict[object, Old]) -> None:
        self.dumped, self.stored = dumped, stored
        self.members: dict[str, Old] = {}
        self.items: list[Old] = []
        self.hidden: list[str] = []
        """The stored fields that the model does not write."""
        self.moved: list[tuple[Field, Path]] = []
        """The fields that are stored under another name than the model writes."""
        self.respelled: dict[str, str] = {}
        """The stored spelling of a mapping's keys, by the one that the model writes, such as "1" by "1.0"."""
        self.is_opaque = False
        """It is a mapping whose keys cannot be matched with the stored ones, so it is kept or replaced whole."""
        self.excluded: list[tuple[Field, Path, Any]] = []
        self.in_order = False
        """It is an array with the stored elements, in their order."""
        if isinstance(dumped, dict) and isinstance(stored, dict):
            self._match_members(origins)
        elif isinstance(dumped, list) and isinstance(stored, list):
            self._match_items(origins)

    def _match_members(self, origins: dict[object, Old]) -> None:
        dumped, stored = self.dumped, self.stored
        for field in dumped.fields if isinstance(dumped, Object) else ():
            if (source := field.source(stored)) is None:
                continue
            if field.excluded:
                self.excluded.append((field, source, _snapshot(getattr(dumped.value, field.name, MISSING))))
            elif source != (field.written,) and field.written in dumped:
                self.moved.append((field, source))
        sources = {field.written: source for field, source in self.moved}
        if isinstance(dumped, Object) and (ours := [n for n in dumped if n in dumped.data_keys and n not in stored]):
            theirs = [name for name in stored if name not in dumped]
            if (order := _order([dumped[name] for name in ours], [stored[name] for name in theirs])) is not None:
                self.respelled = {name: theirs[position] for name, position in zip(ours, order, strict=True)}
            self.is_opaque = order is None and bool(theirs)
        sources |= {name: (source,) for name, source in self.respelled.items()}
        for name, member in dumped.items():
            self.members[name] = Old(member, value_at(stored, sources.get(name, (name,))), origins)
        used = set(sources.values())
        self.hidden = [name for name in stored if name not in dumped and (name,) not in used]
        if isinstance(dumped, Object):
            origins[id(dumped.value)] = self
            if isinstance(dumped.value, BaseModel):
                marked = _Marked(dumped.value.model_fields_set)
                marked.mark = object()
                object.__setattr__(dumped.value, "__pydantic_fields_set__", marked)
                origins[marked.mark] = self

    def _match_items(self, origins: dict[object, Old]) -> None:
        dumped, stored = self.dumped, self.stored
        if not any(isinstance(item, (dict, list)) for item in dumped) and dumps(dumped) == dumps(stored, exact=True):
            # It has nothing that the model would not write again.
            return
        if (order := _order(dumped, stored)) is not None:
            self.in_order = order == list(range(len(stored)))
            self.items = [Old(item, stored[position], origins) for item, position in zip(dumped, order, strict=True)]
        else:
            self.hidden = sorted(_names(stored) - _names(dumped))


_NOTHING = Old(MISSING, MISSING, {})


class Merge:
    """Makes the new document. It takes stored values at the places `allowed`, or with `None`, wherever it can."""

    def __init__(self, origins: dict[object, Old], new: Any, allowed: Collection[Path] | None) -> None:
        self._origins, self._allowed = origins, allowed
        self._survivors = {self._origin(part) for part in objects(new)}
        self.taken: list[Path] = []
        self.unread_entries: list[Path] = []
        """The stored entries that the model does not show, of the mappings that are changed rather than replaced."""

    def _takes(self, path: Path) -> bool:
        if takes := self._allowed is None or path in self._allowed:
            self.taken.append(path)
        return takes

    def _origin(self, new: Any) -> Old | None:
        """The object that this one is, or is a copy of."""
        if not isinstance(new, Object):
            return None
        mark = getattr(getattr(new.value, "model_fields_set", None), "mark", None)
        return self._origins.get(id(new.value)) or self._origins.get(mark)

    def _value(self, old: Old | None, new: Any, path: Path) -> Any:
        """`old` is what was in the place of `new`."""
        if isinstance(new, dict):
            is_replaced = old in self._survivors or (old and _class(old.dumped) is not _class(new))
            old = self._origin(new) or (None if is_replaced else old)
        if old is None or old.stored is MISSING:
            old = _NOTHING
        if isinstance(new, dict) and isinstance(old.dumped, dict) and isinstance(old.stored, dict):
            if not old.is_opaque:
                return self.object(old, new, path)
            _refuse_unmatched_keys(old, new, path)
        if not old.in_order and _same(old.dumped, new):
            return old.stored if not _same(old.stored, new) and self._takes(path) else new
        if isinstance(new, dict):
            return {name: self._value(None, member, (*path, name)) for name, member in new.items()}
        if isinstance(new, list):
            return self._array(old, new, path)
        return new

    def object(self, old: Old, new: Json, path: Path) -> Json:
        self._refuse_changes_of_excluded(old, new, path)
        if isinstance(old.dumped, Object) and not old.dumped.data_keys.isdisjoint(new):
            self.unread_entries += [(*path, name) for name in old.hidden if name not in new]
        members = {name: self._value(old.members.get(name), member, (*path, name)) for name, member in new.items()}
        needed = {source[0] for _, source, _ in old.excluded} | {source[0] for _, source in old.moved}
        for name, spelling in old.respelled.items():
            if name in members and spelling not in members and self._takes((*path, spelling)):
                members[spelling] = members.pop(name)
        result, respelled = {}, set(old.respelled.values())
        for name, stored in old.stored.items():
            if name in members:
                result[name] = members[name]
            elif name not in old.dumped and name not in respelled and (name in needed or self._takes((*path, name))):
                result[name] = stored
        result |= members
        for field, source in old.moved:
            name, before = field.written, old.members[field.written]
            is_changed = not _same(before.dumped, new.get(name, MISSING))
            if len(source) == 1 and (name not in new or not field.misnamed):
                # The model reads both names. The other one must not keep an outdated value, or count as an extra field.
                if source[0] not in new and (is_changed or not self._takes((*path, source[0]))):
                    result.pop(str(source[0]), None)
                continue
            if name == source[0]:
                result[name] = old.stored[name]
            elif name not in old.stored:
                result.pop(name, None)
            if is_changed and name in new:
                result = with_value(result, source, members[name])
        return result

    def _refuse_changes_of_excluded(self, old: Old, new: Json, path: Path) -> None:
        if not isinstance(new, Object):
            return
        for field, source, before in old.excluded:
            after = getattr(new.value, field.name, before)
            # A model that was rebuilt from `model_dump` has the default instead, which is no change.
            if isinstance(new.value, BaseModel):
                is_given = field.name in new.value.model_fields_set
            else:
                is_given = new.value is old.dumped.value or after != _default(field)
            if before is not MISSING and is_given and after != before:
                raise refusal((*path, *source), "the model excludes this field, so change it with `patch`")

    def _array(self, old: Old, new: list[Any], path: Path) -> list[Any]:
        free: defaultdict[bytes, deque[Old]] = defaultdict(deque)
        for item in old.items:
            if item not in self._survivors:
                free[dumps(item.dumped)].append(item)
        matches = [self._origin(item) for item in new]
        for position, item in enumerate(new):
            if matches[position] is None and (equal := free.get(dumps(item))):
                matches[position] = equal.popleft()
        gone = {item: list(self._hidden(item)) for equal in free.values() for item in equal}
        unmatched = (item for match, item in zip(matches, new, strict=True) if match is None)
        added = {_identity(item) for item in unmatched if isinstance(item, (dict, list))}
        # What looks like a rebuilt element is refused, because a wrong guess would give its fields to another.
        lost = [name for item, hidden in gone.items() if hidden and _identity(item.dumped) in added for name in hidden]
        if old.hidden and isinstance(old.dumped, list) and added.intersection(map(_identity, old.dumped)):
            lost += old.hidden
        if lost:
            reason = f"an element's stored field {lost[0]!r} would be lost; change elements in place or with model_copy"
            raise refusal(path, reason)
        for position, item in enumerate(old.items[: len(new)]):
            if matches[position] is None and item in gone and not gone[item]:
                matches[position] = item
        return [self._value(match, item, (*path, n)) for n, (match, item) in enumerate(zip(matches, new, strict=True))]

    def _hidden(self, old: Old) -> Iterator[str]:
        if old not in self._survivors:
            yield from old.hidden
            for part in (*old.members.values(), *old.items):
                yield from self._hidden(part)


def _refuse_unmatched_keys(old: Old, new: Json, path: Path) -> None:
    """Such a mapping can be kept, or replaced by one with other keys."""
    if not old.dumped.data_keys.isdisjoint(new) and not _same(old.dumped, new):
        raise refusal(path, UNMATCHED_KEYS)


def _order(dumped: list[Any], stored: list[Any]) -> list[int] | None:
    """The stored position of each element, if that is known. A set or a validator may have moved or removed some."""
    if len(dumped) != len(stored):
        return None

    def column(items: list[Any], path: Path) -> list[bytes]:
        return [b"" if (value := value_at(item, path)) is MISSING else dumps(value) for item in items]

    # Only the fields that pydantic writes as they are stored can identify an element.
    paths: list[Path] = [(name,) for name in sorted(_names(dumped))] or [()]
    columns = [(column(dumped, path), column(stored, path)) for path in paths]
    columns = [(ours, theirs) for ours, theirs in columns if Counter(ours) == Counter(theirs)]
    if not columns and isinstance(dumped, Unordered):
        return None
    positions: defaultdict[tuple[bytes, ...], deque[int]] = defaultdict(deque)
    for position in range(len(stored)):
        positions[tuple(theirs[position] for _, theirs in columns)].append(position)
    try:
        return [positions[tuple(ours[n] for ours, _ in columns)].popleft() for n in range(len(dumped))]
    except IndexError:
        return list(range(len(stored)))


def _identity(element: Any) -> bytes:
    """What tells an object from the others in its list: its `id`, or else its first required field that is no tag."""
    if not isinstance(element, dict):
        return b""
    fields = element.fields if isinstance(element, Object) else []
    required = [field.written for field in fields if field.node["type"] not in ("default", "literal")]
    values = (element.get(name) for name in ("id", *required, *element))
    return dumps(next((value for value in values if value is not None), None))


def _names(items: list[Any]) -> set[str]:
    return {name for item in items if isinstance(item, dict) for name in item}


def _class(dumped: Any) -> type | None:
    if not isinstance(dumped, Object) or not dumped.fields:
        return None
    return getattr(dumped.value, "__pydantic_generic_metadata__", {}).get("origin") or type(dumped.value)


def _same(one: Any, other: Any) -> bool:
    return one == other if isinstance(one, str) else next(differences(one, other), None) is None


def _snapshot(value: Any) -> Any:
    """A copy that shows later changes in place, or `MISSING` if the value cannot be compared."""
    try:
        copied = copy.deepcopy(value)
        return copied if copied == value else MISSING
    except (TypeError, ValueError):
        return MISSING


def _default(field: Field) -> Any:
    factory = None if field.node.get("default_factory_takes_data") else field.node.get("default_factory")
    return factory() if factory else field.node.get("default", MISSING)
