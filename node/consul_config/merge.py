"""Merging of Consul's configuration files into one configuration. Pure.

Source: Consul's ``agent/config/merge.go``: the later value wins, lists are concatenated, and tables are merged.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from node.consul_config.keys import KEYS, TABLES
from raftstate.model.input_warnings import warn

_LISTS = frozenset(name for name, key in KEYS.items() if key.kind in ("texts", "tables"))


def merge(files: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Merge the contents of several files, in order."""
    merged: dict[str, Any] = {}
    for content in files:
        merged = _merged(merged, content, "")
    return merged


def _merged(first: Mapping[str, Any], second: Mapping[str, Any], at: str) -> dict[str, Any]:
    found = dict(first)
    spellings: dict[str, str] = {}
    for written, value in second.items():
        name = _canonical_key(written, at)
        path = f"{at}{name}"
        if value is None:
            continue
        if spellings.setdefault(name, written) != written:
            warn(f"{path} is given twice, as {spellings[name]} and as {written}; they are merged as if in two files")
        old = found.get(name)
        if path not in _LISTS and isinstance(value, list) and len(value) == 1:
            value = value[0]  # an HCL block in its JSON form
        if path in TABLES and isinstance(value, Mapping):
            found[name] = _merged(old if isinstance(old, Mapping) else {}, value, f"{path}.")
        elif path in _LISTS:
            found[name] = [*_as_list(old), *_as_list(value)]
        elif isinstance(old, Mapping) and isinstance(value, Mapping):
            found[name] = {**old, **value}
        else:
            found[name] = value
    return found


def _canonical_key(name: str, at: str) -> str:
    """Return a key's canonical spelling; Consul's keys are case-insensitive."""
    lower = name.lower()
    return lower if f"{at}{lower}" in KEYS or f"{at}{lower}" in TABLES else name


def _as_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return list(value) if isinstance(value, list) else [value]
