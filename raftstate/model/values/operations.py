"""Request IDs that name an *operation*: the writes of one command, which ``lictor undo`` reverts together. Pure."""

import re
from collections.abc import Iterator
from itertools import count

PREFIX = "operation:"
IMPORT_PREFIX = "import:"
"""Begins the request IDs of a migration or an import, whose writes are the starting point of the history."""
_UNDO_MARK = b"undo".hex()
UNDO_PREFIX = PREFIX + _UNDO_MARK
"""Begins the request IDs of an undo, whose writes are no conflict for the undo of an earlier write."""
BOOTSTRAP_PREFIX = "bootstrap/"
"""Begins the request IDs of the entries in a server's configuration. No HTTP client can choose such an ID."""
_POINT_DIGITS = 14
_REQUEST_ID = re.compile(PREFIX + r"([0-9a-f]{32}):([0-9]{1,9})(?:#.*)?")


def request_ids(operation: str, *, is_series: bool) -> Iterator[str]:
    """Yield the request IDs of an operation. A single write has the number 0, and a series is numbered from 1."""
    return (f"{PREFIX}{operation}:{number}" for number in count(int(is_series)))


def undo_operation(point: int, random: str) -> str:
    """Return the operation of an undo that reverts writes after the index ``point``. ``random``: 10 hex digits.

    The point is a part of the operation, so that servers of every release record it.
    """
    return f"{_UNDO_MARK}{point:0{_POINT_DIGITS}x}{random}"


def point_of_undo(operation: str) -> int | None:
    """Return the point of `undo_operation`; None for any other operation."""
    return int(operation.removeprefix(_UNDO_MARK)[:_POINT_DIGITS], 16) if operation.startswith(_UNDO_MARK) else None


def parse_operation(request_id: str) -> tuple[str, int]:
    """Return a write's operation and its number in it; no operation for any other request ID."""
    found = _REQUEST_ID.fullmatch(request_id)
    return (found[1], int(found[2])) if found else ("", 0)
