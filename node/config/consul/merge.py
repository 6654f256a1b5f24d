"""Merging of Consul's configuration files into one configuration. Pure.

Source: Consul's ``agent/config/merge.go``: the later value wins, lists are concatenated, and tables are merged.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from node.config.consul.keys import KEYS, OPEN_TABLES, TABLES
from raftstate.model.values.input_warnings import warn

_LISTS = frozenset(name for name, key in KEYS.items() if key.kind in ("list", "tables"))


def merge(files: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Merge the contents of several files, in order."""
    merged: dict[str, Any] = {}
    for content in files:
        merged = _merged(merged, content, "")
        if content.get("acl_datacenter"):  # as in Consul, this enables ACLs, and only a later file can disable them
            merged = _merged(merged, {"acl": {"enabled": True}}, "")
    return merged


def _merged(first: Mapping[str, Any], second: Mapping[str, Any], prefix: str) -> dict[str, Any]:
    result = dict(first)
    spellings: dict[str, str] = {}
    for spelling, value in second.items():
        name = _canonical_key(spelling, prefix)
        path = f"{prefix}{name}"
        if _is_unset(path, value):
            continue
        if spellings.setdefault(name, spelling) != spelling:
            warn(f"{path} is given twice, as {spellings[name]} and as {spelling}; they are merged as if in two files")
        old = result.get(name)
        if path not in _LISTS and isinstance(value, list) and len(value) == 1:
            value = value[0]  # an HCL block in its JSON form
        if path in TABLES and isinstance(value, Mapping):
            result[name] = _merged(old if isinstance(old, Mapping) else {}, value, f"{path}.")
        elif path in _LISTS:
            result[name] = [*_as_list(old), *_without_blanks(path, _as_list(value))]
        elif isinstance(old, Mapping) and isinstance(value, Mapping):
            result[name] = {**old, **value}
        else:
            result[name] = value
    return result


def _is_unset(path: str, value: Any) -> bool:
    """Whether a value is what a template renders for an unset variable. An empty string still overrides a string."""
    kind = KEYS[path].kind if path in KEYS else ""
    if value == []:
        return path in TABLES or kind in ("map", "any")
    if value == "":
        return kind == "duration" or (kind in ("int", "number", "bool") and path.rpartition(".")[0] in OPEN_TABLES)
    return value is None


def _without_blanks(path: str, items: list[Any]) -> list[Any]:
    """Drop the blank strings of a list, unless they restrict access: in Consul, an empty prefix blocks every path."""
    if KEYS[path].handling == "unsupported":
        return items
    return [item for item in items if not isinstance(item, str) or item.strip()]


def _canonical_key(name: str, prefix: str) -> str:
    """Return a key's canonical spelling; Consul's keys are case-insensitive, and the CA's may be in CamelCase."""
    lower = name.lower()
    if prefix[:-1] in OPEN_TABLES:
        known = (key.removeprefix(prefix) for key in KEYS if key.startswith(prefix))
        return next((key for key in known if key.replace("_", "") == lower.replace("_", "")), name)
    return lower if f"{prefix}{lower}" in KEYS or f"{prefix}{lower}" in TABLES else name


def _as_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return list(value) if isinstance(value, list) else [value]
