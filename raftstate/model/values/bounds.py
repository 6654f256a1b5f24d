"""Limits on the nesting and the integers of decoded input, in every format. Pure.

Within them, later code can recurse over a value, and convert its numbers to floats. An integer beyond 64 bits is
valid where it becomes a float or text, so only the code that stores one rejects it.
"""

import sys
from typing import Any

DEPTH_MAX = 128
NUMBER_MAX = int(sys.float_info.max)
TOO_DEEP = f"it is nested too deeply: the limit is {DEPTH_MAX} levels"
TOO_LARGE = "a number is too large: put it in quotes if it is text"


def bounds_problem(value: Any) -> str:
    """Return the limit that a value exceeds, or ``""``."""
    level = [value]
    for _ in range(DEPTH_MAX + 1):
        if any(type(item) is int and abs(item) > NUMBER_MAX for item in level):
            return TOO_LARGE
        # YAML's aliases can repeat a container exponentially often.
        containers = {id(item): item for item in level if isinstance(item, dict | list)}
        if not containers:
            return ""
        level = [item for outer in containers.values() for item in _items(outer)]
    return TOO_DEEP


def _items(container: Any) -> Any:
    return container.values() if isinstance(container, dict) else container
