"""Limits on the nesting and the integers of decoded input, in every format. Pure.

Within them, later code can recurse over a value, convert its numbers to floats, and store it.
"""

from __future__ import annotations

from typing import Any

DEPTH_MAX = 128
INTEGERS = range(-(1 << 63), 1 << 64)
"""Those that MessagePack can store."""
TOO_DEEP = f"it is nested too deeply: the limit is {DEPTH_MAX} levels"
TOO_LARGE = "a number is too large for 64 bits: put it in quotes if it is text"


def bounds_problem(value: Any) -> str:
    """Return the limit that a value exceeds, or ``""``."""
    level = [value]
    for _ in range(DEPTH_MAX + 1):
        if any(type(item) is int and item not in INTEGERS for item in level):
            return TOO_LARGE
        # YAML's aliases can repeat a container exponentially often.
        containers = {id(item): item for item in level if isinstance(item, dict | list)}
        if not containers:
            return ""
        level = [item for outer in containers.values() for item in _items(outer)]
    return TOO_DEEP


def _items(container: Any) -> Any:
    return container.values() if isinstance(container, dict) else container
