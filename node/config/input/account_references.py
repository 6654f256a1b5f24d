"""Finds the places where files and configuration entries may name a Kubernetes service account. Pure."""

from collections.abc import Callable, Mapping
from typing import Any

from raftstate.entries import INTENTIONS

Translate = Callable[[str], str]
ENTRY_KINDS = (INTENTIONS, "service-defaults")
"""The kinds of entry whose name may be an account."""


def translate_entry(entry: Any, translate: Translate) -> Any:
    """Return an entry that is not validated yet, with its name and its local sources translated."""
    if not isinstance(entry, Mapping) or _field(entry, "kind") not in ENTRY_KINDS:
        return entry

    def source(item: Any) -> Any:
        is_local = isinstance(item, Mapping) and not _field(item, "peer")
        return _with_names(item, ("name",), translate) if is_local else item

    return _with_items(_with_names(entry, ("name",), translate), "sources", source)


def translate_document(document: Mapping[str, Any], translate: Translate) -> Any:
    """Like `translate_entry`, for a document of ``lictor apply``."""
    document = _with_items(
        document, "intentions", lambda item: _with_names(item, ("source", "destination"), translate)
    )
    document = _with_items(document, "configentries", lambda item: translate_entry(item, translate))
    return translate_entry(document, translate)


def _normalized(key: object) -> str:
    return str(key).lower().replace("_", "")


def _field(item: Mapping[str, Any], name: str) -> Any:
    return next((value for key, value in item.items() if _normalized(key) == name), None)


def _with_names(item: Any, fields: tuple[str, ...], translate: Translate) -> Any:
    if not isinstance(item, Mapping):
        return item
    names = {key: value for key, value in item.items() if _normalized(key) in fields and isinstance(value, str)}
    return {**item, **{key: translate(name) for key, name in names.items() if "/" in name}}


def _with_items(item: Mapping[str, Any], field: str, change: Callable[[Any], Any]) -> dict[str, Any]:
    """In HCL, a single block may stand for a list."""
    result = dict(item)
    for key, value in item.items():
        if _normalized(key) == field:
            result[key] = list(map(change, value)) if isinstance(value, list) else change(value)
    return result
