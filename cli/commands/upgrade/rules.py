"""What a rule of ``lictor upgrade -dry-run`` is: a function that finds the objects which one change affects."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from cli.commands.upgrade.inventory import Inventory


class Affected(NamedTuple):
    """An object that behaves differently after the upgrade."""

    kind: str
    name: str
    change: str
    remedy: str = ""


Rule = Callable[[Inventory], Iterable[Affected]]


def values(value: Any, path: str) -> Iterator[Any]:
    """Yield the values at a path of keys, such as ``Rules.Filters.CORS``. It continues in each item of a list."""
    key, _, rest = path.partition(".")
    if isinstance(value, list):
        for item in value:
            yield from values(item, path)
    elif not path:
        yield value
    elif isinstance(value, Mapping) and value.get(key) is not None:
        yield from values(value[key], rest)
