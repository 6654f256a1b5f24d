"""Finds the objects that were changed in this cluster since an import wrote them, according to its history."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import quote

from node.api.client.client import ApiClient
from node.api.client.errors import ApiError
from node.api.desired_state.plan import Change
from node.api.desired_state.rows import INTENTION, KEY, Row
from node.backend.protocol import history_rpcs as h
from node.migration.importing.rows import METHOD, NODE, QUERY, RULE, TOKEN, Skipped
from raftstate.state.global_objects import LOCAL_KINDS

if TYPE_CHECKING:
    from node.api.client.results import HistoryListing

OBJECTS_PER_READ = 64
URL_CHARS_MAX = 4000
_NO_HISTORY = 501
_HISTORY_KINDS = {METHOD: h.AUTH_METHOD, NODE: h.NODE, QUERY: h.QUERY, RULE: h.BINDING_RULE}
_LOCAL_KINDS = LOCAL_KINDS | {KEY, METHOD, NODE, QUERY, RULE}
_ADVICE = "so it is kept. To import Consul's version, add -overwrite"
_CHANGED = f"it was changed or deleted here since the last import, {_ADVICE}"
_UNKNOWN = f"the history no longer shows whether it was changed here since the last import, {_ADVICE}"


class _Write(NamedTuple):
    """One change of an object in the history."""

    action: str
    node: str
    is_import: bool


class _Past(NamedTuple):
    """An object's changes, the newest first."""

    writes: list[_Write]
    is_complete: bool


def local_changes(api: ApiClient, changes: Sequence[Change], primary: str) -> Iterator[Skipped]:
    """Yield the changes of an import that would undo a later write to this cluster. Raises UserFacingError.

    ``primary``: the datacenter from which this one replicates, if any. Only its history has the earlier writes of
    global objects, and tells which were an import's.
    """
    yield from _judge(api, [change for change in changes if not (primary and _is_global(change.row))])
    if global_changes := [change for change in changes if primary and _is_global(change.row)]:
        try:
            yield from _judge(api.copy_with(datacenter=primary), global_changes)
        except ApiError as error:
            reason = (
                f"the history of the primary datacenter {primary} cannot be read ({error}). Import again with a "
                "global token while it is reachable, or add -overwrite"
            )
            yield from (Skipped(item.row.kind, item.row.name, reason, failed=True) for item in global_changes)


def _is_global(row: Row) -> bool:
    return row.kind not in _LOCAL_KINDS and not (row.kind == TOKEN and row.fields.get("Local"))


def _judge(api: ApiClient, changes: Sequence[Change]) -> Iterator[Skipped]:
    objects = [list(_objects_of(change)) for change in changes]
    pasts = _read_pasts(api, {name for names in objects for name in names})
    for change, names in zip(changes, objects, strict=True):
        reasons = (_reason(change, name, pasts[name]) for name in names)
        if reason := next(filter(None, reasons), ""):
            yield Skipped(change.row.kind, change.row.name, reason, failed=True)


def _objects_of(change: Change) -> Iterator[str]:
    """Yield the history's names for what a change writes."""
    row = change.before or change.row
    name = row.id if row.kind == RULE else row.name
    if row.kind == INTENTION:
        name = name.replace(" => ", "/")
    if name:
        yield f"{_HISTORY_KINDS.get(row.kind, row.kind)}/{name}"
    if row.kind == NODE and change.before and change.after:
        before, after = (side.fields.get("Services", {}) for side in (change.before, change.after))
        for id in before.keys() | after.keys():
            if before.get(id) != after.get(id):
                yield f"{h.SERVICE}/{(before.get(id) or after[id])['Service']}"


def _reason(change: Change, name: str, past: _Past) -> str:
    """Return why an object must be kept; empty if the import may write it."""
    is_instance = name.startswith(f"{h.SERVICE}/")
    writes = [write for write in past.writes if not is_instance or write.node == change.row.name]
    if not writes:
        is_stored = change.before is not None and change.before.index > 1  # built-in objects have no history
        return _UNKNOWN if is_stored and not (past.is_complete or is_instance) else ""
    if writes[0].is_import:
        return ""
    if any(write.is_import for write in writes):
        return _CHANGED
    if is_instance:  # it was added here, to a node that the import would rewrite
        return _CHANGED
    return "" if past.is_complete or writes[-1].action in h.CREATIONS else _UNKNOWN  # it was never imported


def _read_pasts(api: ApiClient, objects: set[str]) -> dict[str, _Past]:
    by_kind: dict[str, list[str]] = {}
    for name in sorted(objects):
        by_kind.setdefault(name.partition("/")[0], []).append(name)
    pasts: dict[str, _Past] = {}
    for kind, names in by_kind.items():
        newest = api.history.entries({"kind": kind, "limit": "1", "brief": "true"}).find(absent=(_NO_HISTORY,))
        if newest is None or not newest["Entries"]:  # as before the first import, however large it is
            pasts |= dict.fromkeys(names, _Past([], newest is None or not newest["Gaps"]))
            continue
        for group in _groups(names):
            pasts |= _read_group(api, group)
    return pasts


def _groups(names: Iterable[str]) -> Iterator[list[str]]:
    """Yield as many names as fit into a request."""
    group: list[str] = []
    chars = 0
    for name in names:
        if group and (len(group) == OBJECTS_PER_READ or chars + len(quote(name, safe="")) > URL_CHARS_MAX):
            yield group
            group = []
            chars = 0
        group.append(name)
        chars += len(quote(name, safe=""))
    yield group


def _read_group(api: ApiClient, names: list[str]) -> dict[str, _Past]:
    """Read the changes of some objects. If the listing is truncated, read each half."""
    params = [("limit", str(h.ENTRIES_MAX)), ("brief", "true"), *(("object", name) for name in names)]
    listing = api.history.entries(params).fetch()
    is_truncated = listing["More"] or any(entry["Omitted"] for entry in listing["Entries"])
    if is_truncated and len(names) > 1:
        middle = len(names) // 2
        return _read_group(api, names[:middle]) | _read_group(api, names[middle:])
    writes = _writes_by_object(listing)
    return {name: _Past(writes.get(name, []), not (is_truncated or listing["Gaps"])) for name in names}


def _writes_by_object(listing: HistoryListing) -> dict[str, list[_Write]]:
    writes: dict[str, list[_Write]] = {}
    for entry in listing["Entries"]:
        for change in entry["Changes"]:
            write = _Write(change["Action"], change["Node"], entry.get("Imported", True))  # 0.13.0 does not tell
            writes.setdefault(change["Object"], []).append(write)
    return writes
