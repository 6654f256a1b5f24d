"""Base classes and validation helpers for the schemas of configuration entries."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from typing import Any, ClassVar

import msgspec
from msgspec import inspect

from raftstate.model.values.durations import parse_duration_s
from raftstate.model.wire import Wire

ITEMS_MAX = 512
"""The maximum number of routes, splits, subsets or failover targets in one entry."""
Duration = str | int | float
Problems = Iterator[tuple[str, str]]
"""(field path, error message)"""
UnsupportedFields = Mapping[str, tuple[str, tuple[str, ...]]]
"""Maps a field to the reason why it is unsupported, and to the values that are accepted anyway.

Those values either have no effect or are implemented.
"""


class BadEntry(ValueError):
    """An entry is invalid. ``field`` is the path of the invalid field."""

    def __init__(self, kind: str, name: str, field: str, text: str) -> None:
        self.field = field
        self.text = text
        self.problem = f"{field}: {text}" if field else text
        """The message without the entry's kind and name."""
        super().__init__(f"{kind} {name!r}: {self.problem}")


class Schema(Wire, frozen=True):
    """The schema of an entry, or of an object nested in one, with its validation.

    Field paths are relative to the object, and an empty path means the whole object.
    """

    unsupported_fields: ClassVar[UnsupportedFields] = {}
    """Unsupported fields, which are rejected only in user input.

    Values that have no effect are accepted, because clients send whole entries.
    """

    required_fields: ClassVar[tuple[str, ...]] = ()
    """String fields that must not be empty."""

    allows_negative_durations: ClassVar[bool] = False

    def problems(self) -> Problems:
        """Yield the errors that replicas also check for. This must accept everything that an older release did."""
        return iter(())

    def input_problems(self) -> Problems:
        """Yield the errors that apply only to user input, such as expressions that do not compile."""
        return iter(())


class NamespacedSchema(Schema, frozen=True):
    """A schema with ``Namespace`` and ``Partition``, of which only the default values are accepted."""

    namespace: str = ""
    partition: str = ""

    accepts_all_namespaces: ClassVar[bool] = False
    """Whether ``Namespace`` may also be the wildcard, which matches the one namespace."""


class Entry(NamespacedSchema, frozen=True):
    """The schema of a whole entry."""

    meta: dict[str, str] | None = None


class StatusEntry(Entry, frozen=True):
    """An entry that is returned with its status."""

    status: dict[str, Any] | None = None
    """Accepted and discarded, for clients that write back what they read. The status is computed on each read."""


type_info_of: Callable[[Any], inspect.Type] = cache(inspect.type_info)
"""Returns a schema's msgspec type information, for `raftstate.entries.spelling`."""


def convert_entry[T](value: Any, schema: type[T], kind: str, name: str) -> T:
    """Convert a value to the type of its schema. Raises :class:`BadEntry`, which names the field."""
    try:
        return msgspec.convert(value, schema)
    except msgspec.ValidationError as error:
        text, _, where = str(error).partition(" - at `$.")
        raise BadEntry(kind, name, where.rstrip("`"), text) from error


def duplicate_indexes(values: Iterable[Any]) -> Iterator[int]:
    """Yield the indexes of duplicate values."""
    seen = set()
    for position, value in enumerate(values):
        if value in seen:
            yield position
        seen.add(value)


def count_problems(items: Any, field: str) -> Problems:
    """Reject too many items."""
    if items is not None and len(items) > ITEMS_MAX:
        yield field, f"has {len(items)} items; the maximum is {ITEMS_MAX}"


def duration_problems(value: Duration, field: str, *, allows_negative: bool = False) -> Problems:
    """Reject anything but a duration of up to a year."""
    try:
        seconds = parse_duration_s(value)
    except ValueError as error:
        yield field, str(error)
        return
    if allows_negative and seconds < 0:
        return
    if not 0 <= seconds <= 86_400 * 366:
        yield field, f"{value!r} must be between 0 and a year"
