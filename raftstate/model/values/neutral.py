"""Zero values, which clients compiled from Consul's types send even for fields that Lictor does not know. Pure."""

from collections.abc import Iterable
from typing import Any


def is_neutral(value: Any) -> bool:
    """Whether a value has no effect: absent, empty, false, zero, ``default``, or made of such values."""
    if isinstance(value, dict):
        return all(map(is_neutral, value.values()))
    if isinstance(value, list | tuple):
        return not value
    return not value or value in ("default", "0s")


def can_ignore(key: str, value: Any, known: Iterable[str]) -> bool:
    """Whether an unknown field has a neutral value, and is not a misspelling of one of the ``known`` lowercase names.

    A known field's zero value may differ from its absence: an index of 0 makes a write conditional.
    """
    return is_neutral(value) and not any(_is_one_typo_apart(key, name) for name in known)


def _is_one_typo_apart(first: str, second: str) -> bool:
    """Whether one character is added, missing, replaced, or swapped with the next."""
    start = 0
    while start < len(first) and first[start] == second[start : start + 1]:
        start += 1
    left = first[start:]
    right = second[start:]
    is_swapped = left[:2] == right[:2][::-1] and left[2:] == right[2:]
    return is_swapped or left[1:] in (right, right[1:]) or left == right[1:]
