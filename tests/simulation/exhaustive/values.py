"""Turns mutable objects into hashable values and back, so that equal states are recognized."""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from types import CellType, CodeType, FunctionType
from typing import Any

import msgspec

NOW = 1e6
"""What every clock shows."""
PAST = NOW - 2.0
"""Longer ago than any election timeout or lease, but recent enough for stall notices to count."""
FUTURE = NOW + 0.1
_TIME_MIN = NOW / 2
"""Smaller floats are durations."""
_SCALARS = frozenset((int, str, bytes, bool, type(None)))


class _Recipe(tuple[Any, ...]):
    """The value of a mutable object: a function that builds it, that function's first argument, and its parts."""

    __slots__ = ()


class Freezer:
    """The `shared` objects are referred to, and not copied."""

    def __init__(self, shared: Iterable[object]) -> None:
        self._shared = {id(item) for item in shared}
        self._globals: dict[CodeType, dict[str, Any]] = {}

    def freeze(self, item: Any, *, aged: bool) -> Any:
        """Return the value of an object, whose iterators are used up. If `aged`, all its times have passed."""
        kind = type(item)
        if kind is float:
            return _rounded_time(item, aged=aged)
        if id(item) in self._shared or (isinstance(item, msgspec.Struct) and kind.__struct_config__.frozen):
            return item
        build, argument, parts = self._take_apart(item)
        values = [part if type(part) in _SCALARS else self.freeze(part, aged=aged) for part in parts]
        if kind is tuple and _Recipe not in map(type, values):
            return tuple(values)
        return _Recipe((build, argument, *values))

    def _take_apart(self, item: Any) -> tuple[Callable[..., Any], Any, Iterable[Any]]:
        kind = type(item)
        if kind in (list, tuple, deque, set):
            return _collection, kind, sorted(item) if kind is set else item
        if kind in (dict, defaultdict):
            keys = tuple(sorted(item))
            return _mapping if kind is dict else _lists_by_key, keys, map(item.get, keys)
        if kind is FunctionType:
            self._globals[item.__code__] = item.__globals__
            return self._function, item.__code__, [cell.cell_contents for cell in item.__closure__ or ()]
        if isinstance(item, msgspec.Struct):
            return _struct, kind, msgspec.structs.astuple(item)
        if isinstance(item, Iterator):
            return _collection, iter, item
        return _instance, kind, [vars(item)]

    def _function(self, code: CodeType, cells: list[Any]) -> FunctionType:
        return FunctionType(code, self._globals[code], closure=tuple(map(CellType, cells)))


def thaw(value: Any) -> Any:
    """Return a new object from the value of a mutable one."""
    return value[0](value[1], [thaw(part) if type(part) is _Recipe else part for part in value[2:]])


def _rounded_time(time: float, *, aged: bool) -> float:
    if 0 <= time < _TIME_MIN:
        return time
    if aged or time < NOW:
        return PAST
    return NOW if time == NOW else FUTURE


def _collection(kind: Any, parts: list[Any]) -> Any:
    return kind(parts)


def _mapping(keys: tuple[Any, ...], parts: list[Any]) -> dict[Any, Any]:
    return dict(zip(keys, parts, strict=True))


def _lists_by_key(keys: tuple[Any, ...], parts: list[Any]) -> defaultdict[Any, Any]:
    return defaultdict(list, _mapping(keys, parts))


def _struct(kind: Any, parts: list[Any]) -> Any:
    return kind(*parts)


def _instance(kind: Any, parts: list[Any]) -> Any:
    item = object.__new__(kind)
    vars(item).update(parts[0])
    return item
