"""Equality of rows with free-form fields, in which `==` would miss a change between 1 and true, or 0 and false."""

from typing import Any

import msgspec


def is_identical(first: Any, second: Any) -> bool:
    """Like ``==``, but a Boolean never equals a number."""
    return bool(first == second) and _booleans_agree(first, second)


def _booleans_agree(first: Any, second: Any) -> bool:
    """Whether two equal values have their Booleans in the same places."""
    pending = [(first, second)]
    while pending:
        left, right = pending.pop()
        if left is right or isinstance(left, str):
            continue
        if isinstance(left, msgspec.Struct):
            pending += zip(msgspec.structs.astuple(left), msgspec.structs.astuple(right), strict=True)
        elif isinstance(left, dict):
            pending += ((value, right[key]) for key, value in left.items())
        elif isinstance(left, list | tuple):
            pending += zip(left, right, strict=True)
        elif isinstance(left, bool) or isinstance(right, bool):
            return False
    return True
