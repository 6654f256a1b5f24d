"""Request IDs that name an *operation*: the writes of one command, which ``lictor undo`` reverts together. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import count

PREFIX = "operation:"
_REQUEST_ID = re.compile(PREFIX + r"([0-9a-f]{32}):([0-9]{1,9})(?:#.*)?")


def request_ids(operation: str, *, is_series: bool) -> Iterator[str]:
    """Yield the request IDs of an operation. A single write has the number 0, and a series is numbered from 1."""
    return (f"{PREFIX}{operation}:{number}" for number in count(int(is_series)))


def parse_operation(request_id: str) -> tuple[str, int]:
    """Return a write's operation and its number in it; no operation for any other request ID."""
    found = _REQUEST_ID.fullmatch(request_id)
    return (found[1], int(found[2])) if found else ("", 0)
