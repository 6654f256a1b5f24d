"""Finds the objects that were changed in this cluster since its first import, according to its history.

An import may write an object only if the history shows that nobody else has. If it cannot tell, the object is kept.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple
from urllib.parse import quote

from node.api.client.client import ApiClient
from node.api.client.errors import ApiError
from node.api.desired_state.plan import Change
from node.api.desired_state.rows import INTENTION, KEY, Row
from node.backend.protocol import history_rpcs as h
from node.migration.importing.rows import HIDDEN, METHOD, NODE, QUERY, RULE, TOKEN, RowKey, Skipped, key_of
from raftstate.state.global_objects import LOCAL_KINDS
lazy from node.api.client.results import HistoryListing

OBJECTS_PER_READ = 64
URL_CHARS_MAX = 4000
_NO_HISTORY = 501
_HISTORY_KINDS = {METHOD: h.AUTH_METHOD, NODE: h.NODE, QUERY: h.QUERY, RULE: h.BINDING_RULE}
_LOCAL_KINDS = LOCAL_KINDS | {KEY, METHOD, NODE, QUERY, RULE}
_ADVICE = "To import Consul's version, add -overwrite"
_CHANGED = f"it was changed or deleted here since the first import, so it is kept. {_ADVICE}"
_UNKNOWN = f"the history no longer shows whether it was changed or deleted here after an earlier import. {_ADVICE}"


class _Start(NamedTuple):
    """Where the local changes begin. See `h.ImportStart`."""

    import_index: int = 0
    unknown_until: int = 0
    """Up to this index, the history does not explain the present state, although it may have no gap."""
    overwritten_index: int = 0


class _Write(NamedTuple):
    """One change of an object in the history."""

    log_index: int
    node: str
    is_import: bool


class _Past(NamedTuple):
    """An object's changes, the newest first."""

    writes: list[_Write]
    missing_until: int
    """Changes up to this index may be missing."""


def mark_first_import(api: ApiClient, primary: str, *, overwrites: bool) -> Iterator[str]:
    """Record in each affected datacenter that it was imported into. Yield a warning where that fails."""
    for client in (api, api.copy_with(datacenter=primary)) if primary else (api,):
        try:
            client.history.mark_import_start(overwrites=overwrites)
        except ApiError as error:
            yield (
                f"this import cannot be recorded ({error}). If it is the first one, a later import may overwrite "
                "what you change in Lictor meanwhile. To record it, import with a token that has operator:write, "
                "once all servers run this release"
            )


def local_changes(
    api: ApiClient, changes: Sequence[Change], primary: str, is_new: Callable[[RowKey], bool]
) -> Iterator[Skipped]:
    """Yield the changes of an import that may undo a write to this cluster. Raises UserFacingError.

    ``primary``: the datacenter from which this one replicates, if any. Only its history has the earlier writes of
    global objects, and tells which were an import's.
    ``is_new``: whether an object is known to have been created in the old cluster since the earlier imports.
    """
    yield from _judge(api, [change for change in changes if not (primary and _is_global(change.row))], is_new)
    if global_changes := [change for change in changes if primary and _is_global(change.row)]:
        try:
            yield from _judge(api.copy_with(datacenter=primary), global_changes, is_new)
        except ApiError as error:
            reason = (
                f"the history of the primary datacenter {primary} cannot be read ({error}). Import again with a "
                "global token while it is reachable, or add -overwrite"
            )
            yield from (Skipped(item.row.kind, item.row.name, reason, failed=True) for item in global_changes)


def _is_global(row: Row) -> bool:
    return row.kind not in _LOCAL_KINDS and not (row.kind == TOKEN and row.fields.get("Local"))


def _judge(api: ApiClient, changes: Sequence[Change], is_new: Callable[[RowKey], bool]) -> Iterator[Skipped]:
    if not changes:
        return
    local_start, global_start = _read_starts(api)
    objects = [list(_objects_of(change)) for change in changes]
    pasts = _read_pasts(api, {name for names in objects for name in names})
    for change, names in zip(changes, objects, strict=True):
        row = change.row
        start = global_start if _is_global(row) else local_start
        reasons = {_reason(change, name, pasts[name], start) for name in names}
        replaces_nothing = change.before is None and is_new(key_of(row))
        if _CHANGED in reasons:
            yield Skipped(row.kind, row.name, _CHANGED, failed=True)
        elif _UNKNOWN in reasons and not replaces_nothing:
            yield Skipped(row.kind, row.name, _UNKNOWN, failed=True)


def _read_starts(api: ApiClient) -> tuple[_Start, _Start]:
    """Return where the local changes begin, for a datacenter's own objects and for the global ones."""
    found = api.history.import_start().find(absent=(_NO_HISTORY,))
    if found is None:
        return _Start(), _Start()
    start = _Start(found["Index"], found["RestoredIndex"], found["OverwrittenIndex"])
    if found["WasPromoted"]:  # the history of the former primary is missing here
        return start, _Start(0, max(start.unknown_until, 1), start.overwritten_index)
    return start, start


def _objects_of(change: Change) -> Iterator[str]:
    """Yield the history's names for what a change writes."""
    row = change.before or change.row
    name = row.id if row.kind == RULE else row.name
    if row.kind == INTENTION:
        name = name.replace(" => ", "/")
    if name:
        yield f"{_HISTORY_KINDS.get(row.kind, row.kind)}/{name}"
    if row.kind == TOKEN and row.id == row.fields.get("SecretID"):  # the history hides such an ID
        yield f"{h.TOKEN}/{HIDDEN}"
    if row.kind == NODE and change.before and change.after:
        before, after = (side.fields.get("Services", {}) for side in (change.before, change.after))
        for id in before.keys() | after.keys():
            if before.get(id) != after.get(id):
                yield f"{h.SERVICE}/{(before.get(id) or after[id])['Service']}"


def _reason(change: Change, name: str, past: _Past, start: _Start) -> str:
    """Return why an object must be kept; empty if the import may write it."""
    is_instance = name.startswith(f"{h.SERVICE}/")
    known_after = max(past.missing_until, start.unknown_until)
    last = next((write for write in past.writes if not is_instance or write.node == change.row.name), None)
    if last is not None and last.is_import and last.log_index >= known_after:
        return ""
    # An instance counts even if it is older than the first import, which would remove it from its node.
    if last is not None and not last.is_import and (last.log_index > start.import_index or is_instance):
        return _CHANGED
    if known_after <= start.overwritten_index and _was_overwritten(change):
        return ""
    return "" if known_after <= start.import_index else _UNKNOWN


def _was_overwritten(change: Change) -> bool:
    """Whether an import with ``-overwrite`` has left no local change in an object.

    It leaves alone what only this cluster has. The old cluster may have got an object of that name since.
    """
    if change.before is None:
        return True
    return change.after is not None and bool(change.after.id) and change.after.id == change.before.id


def _read_pasts(api: ApiClient, objects: set[str]) -> dict[str, _Past]:
    by_kind: dict[str, list[str]] = {}
    for name in sorted(objects):
        by_kind.setdefault(name.partition("/")[0], []).append(name)
    pasts: dict[str, _Past] = {}
    for kind, names in by_kind.items():
        newest = api.history.entries({"kind": kind, "limit": "1", "brief": "true"}).find(absent=(_NO_HISTORY,))
        if newest is None or not newest["Entries"]:  # as before the first import, however large it is
            pasts |= dict.fromkeys(names, _Past([], _missing_until(newest) if newest else 0))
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
    truncated = [entry["Index"] for entry in listing["Entries"] if entry["Omitted"]]
    if listing["More"]:
        truncated.append(listing["Entries"][-1]["Index"])
    if truncated and len(names) > 1:
        middle = len(names) // 2
        return _read_group(api, names[:middle]) | _read_group(api, names[middle:])
    writes = _writes_by_object(listing)
    missing_until = max([_missing_until(listing), *truncated])
    return {name: _Past(writes.get(name, []), missing_until) for name in names}


def _missing_until(listing: HistoryListing) -> int:
    """Return the index at which the last gap ends."""
    return max((gap["LastIndex"] for gap in listing["Gaps"]), default=0)


def _writes_by_object(listing: HistoryListing) -> dict[str, list[_Write]]:
    writes: dict[str, list[_Write]] = {}
    for entry in listing["Entries"]:
        for change in entry["Changes"]:
            write = _Write(entry["Index"], change["Node"], entry["Imported"])
            writes.setdefault(change["Object"], []).append(write)
    return writes
