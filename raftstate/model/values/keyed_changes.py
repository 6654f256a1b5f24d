"""Differences between two dictionaries. Pure.

Most values are the same object in both, and those are skipped without running any Python bytecode.
"""

from collections.abc import Mapping
from itertools import compress
from operator import is_not


def changed_items[K, V](before: Mapping[K, V], after: Mapping[K, V]) -> dict[K, V | None]:
    """Return the items that are new or different, and None for each key that is gone."""
    if before is after:
        return {}
    replaced_keys = compress(after, map(is_not, map(before.get, after), after.values(), strict=True))
    changes: dict[K, V | None] = {key: after[key] for key in replaced_keys if before.get(key) != after[key]}
    return changes | dict.fromkeys(before.keys() - after.keys())


def with_items[K, V](before: dict[K, V], changes: Mapping[K, V | None]) -> dict[K, V]:
    """Return a copy of a dictionary with the changes applied, or the dictionary itself if there are none."""
    if not changes:
        return before
    after = before.copy()
    for key, value in changes.items():
        if value is None:
            after.pop(key, None)
        else:
            after[key] = value
    return after
