"""Splits a plan that is too large for one transaction into several, in an order that is safe to interrupt. No I/O."""

import itertools
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import IntEnum, auto
from typing import Any

from node.api.desired_state.plan import Change, batch_body, removes_jwt
from node.api.desired_state.rows import INTENTION, KEY, POLICY, ROLE, Row
from raftstate.entries import INTENTIONS
from raftstate.entries.gateway_routes import ROUTE_KINDS
from raftstate.entries.kinds.proxy_defaults import PROXY_DEFAULTS
from raftstate.model.rows.intention import ALLOW, DENY

# The usual size limits of one transaction.
BATCH_BYTES_MAX = 256 * 1024
BATCH_ROWS_MAX = 1000

RELATED_BYTES_MAX = 448 * 1024
"""The limit for configuration entries with their related intentions, below ``limits.command_bytes_max``."""
WILDCARD = "*"
_PLAIN_FIELDS = ("Action", "Description", "Meta")
_CLOSED_KINDS = (
    "service-defaults", PROXY_DEFAULTS.name, "jwt-provider", "service-resolver", "service-router", "service-splitter",
    "mesh", "inline-certificate", "file-system-certificate", "acme-certificate", "request-limits", "request-tests",
)  # fmt: skip
"""A new entry of these kinds, unlike a gateway's route or an export, brings a service no new callers."""
_ENTRANCE_KINDS = ("api-gateway", "ingress-gateway", "terminating-gateway", "exported-services")
"""A new entry of these kinds only adds calls, so it can be written after the intentions."""


class _Stage(IntEnum):
    """The order of the transactions. Intentions never allow a call that both the old state and the files deny."""

    ACLS = auto()
    ENTRIES = auto()
    DENY_WRITES = auto()
    ALLOW_WRITES = auto()
    RELATED = auto()
    """Configuration entries with their related intentions. It replaces `ENTRIES` if it fits into one transaction."""
    OTHER_WRITES = auto()
    ALLOW_DELETIONS = auto()
    DENY_DELETIONS = auto()
    INTENTIONS_ENTRIES = auto()
    """Their ``JWT`` and ``Meta``. A later transaction that deleted an entry's last source would remove them again."""
    ENTRANCES = auto()
    """See `_entrances`."""
    OTHER_DELETIONS = auto()


def split_batches(changes: Sequence[Change]) -> list[list[Change]]:
    """Split changes into transactions; a single one if they fit."""
    if len(changes) <= BATCH_ROWS_MAX and _size(changes) <= BATCH_BYTES_MAX:
        return [list(changes)] if changes else []
    related = _related(changes)
    inseparable = _inseparable(related)
    stages = {}
    if _fits(inseparable):
        stages = {id(change): _Stage.OTHER_WRITES for change in related if _stage(change) is _Stage.ALLOW_WRITES}
        stages |= dict.fromkeys(map(id, _entrances(related)), _Stage.ENTRANCES)
        stages |= dict.fromkeys(map(id, inseparable), _Stage.RELATED)

    def stage_of(change: Change) -> _Stage:
        return stages.get(id(change)) or _stage(change)

    batches: list[list[Change]] = []
    for stage, group in itertools.groupby(sorted(changes, key=stage_of), key=stage_of):
        rows = list(group)
        batches += [rows] if stage in (_Stage.ENTRIES, _Stage.RELATED, _Stage.ENTRANCES) else _packed(rows)
    return batches


def separates_related(changes: Sequence[Change]) -> bool:
    """Whether `split_batches` must write configuration entries apart from intentions that depend on them."""
    return not _fits(_inseparable(_related(changes)))


def _fits(together: Sequence[Change]) -> bool:
    """Whether changes can be one transaction. Entries alone always are, since they refer to each other."""
    return _size(together) <= RELATED_BYTES_MAX or all(map(_is_entry, together))


def _inseparable(related: list[Change]) -> list[Change]:
    """Return the related changes that go into one transaction: all if they fit, or else those that need to."""
    if _size(related) <= RELATED_BYTES_MAX:
        return related
    written_last = set(map(id, _entrances(related)))
    related = [change for change in related if id(change) not in written_last]
    entries = filter(_is_entry, related)
    keeps_callers = all(change.before is None and change.row.kind in _CLOSED_KINDS for change in entries)
    return [change for change in related if not _is_separable(change, keeps_callers=keeps_callers)]


def _entrances(related: Sequence[Change]) -> list[Change]:
    """Return the new gateways with their routes, and the new exports, if the plan's other entries open nothing."""
    entries = list(filter(_is_entry, related))
    if any(change.before is not None for change in entries):
        return []
    gateways = {change.row.name for change in entries if change.row.kind == "api-gateway"}

    def is_entrance(row: Row) -> bool:
        parents = {parent.get("Name") for parent in row.fields.get("Parents") or ()}
        return row.kind in _ENTRANCE_KINDS or (bool(parents) and parents <= gateways)

    opening = [change for change in entries if change.row.kind not in _CLOSED_KINDS]
    return opening if all(is_entrance(change.row) for change in opening) else []


def _is_separable(change: Change, *, keeps_callers: bool) -> bool:
    """Whether a change opens no access if it is written apart from the entries, in the stage of its action.

    A plain denial can go first. A plain allow and the deletion of a denial can go afterwards. So can any new
    intention, if the entries neither remove a check nor bring new callers.
    """
    if change.row.kind != INTENTION:
        return False
    before = _plain_action(change.before)
    after = _plain_action(change.after)
    if after == DENY:
        return True
    if change.before is None:
        return after == ALLOW or keeps_callers
    return before == DENY if change.after is None else bool(before) and after == ALLOW


def _plain_action(intention: Row | None) -> str:
    """Return the action of an intention that applies to all calls alike; empty for any other."""
    if intention is None or not intention.fields.keys() <= set(_PLAIN_FIELDS):
        return ""
    return str(intention.fields.get("Action", ""))


def _related(changes: Sequence[Change]) -> list[Change]:
    """Return the changes of configuration entries, and of the intentions that they may affect.

    An intention is affected if it shares a name with a changed entry: its source, its destination or a JWT provider.
    Intentions override each other, so all changes for the same destination are included.
    """
    entries = list(filter(_is_entry, changes))
    if not entries:
        return []
    names = {WILDCARD, *(text for change in entries for text in (change.row.name, *_field_texts(change)))}
    changes_protocols = any(change.row.kind == PROXY_DEFAULTS.name for change in entries)

    def is_affected(change: Change) -> bool:
        rows = [row for row in (change.before, change.after) if row is not None]
        if changes_protocols and any("Permissions" in row.fields or "JWT" in row.fields for row in rows):
            return True
        sides = change.row.name.split(" => ")
        services = (side.partition(":")[0] for side in sides)
        return not names.isdisjoint((*sides, *services, *_field_texts(change)))

    destinations = {_destination(change) for change in changes if _destination(change) and is_affected(change)}
    return [change for change in changes if _is_entry(change) or _destination(change) in destinations]


def _is_entry(change: Change) -> bool:
    return change.row.kind not in (INTENTION, INTENTIONS, KEY, POLICY, ROLE)


def _destination(change: Change) -> str:
    """Return the service that an intention or a top-level JWT protects; empty for other rows."""
    if change.row.kind not in (INTENTION, INTENTIONS):
        return ""
    return change.row.name.rpartition(" => ")[2].partition(":")[0]


def _field_texts(change: Change) -> Iterator[str]:
    values: list[Any] = [row.fields for row in (change.before, change.after) if row is not None]
    for value in values:
        if isinstance(value, str):
            yield value
        elif isinstance(value, Mapping):
            values += [item for key, item in value.items() if key not in _PLAIN_FIELDS]
        elif isinstance(value, list | tuple):
            values += value


def _stage(change: Change) -> _Stage:
    row = change.row
    is_deletion = change.after is None
    if row.kind == INTENTION:
        denies = row.fields.get("Action") == "deny"
        if is_deletion:
            return _Stage.DENY_DELETIONS if denies else _Stage.ALLOW_DELETIONS
        return _Stage.DENY_WRITES if denies else _Stage.ALLOW_WRITES
    if row.kind == INTENTIONS:
        return _Stage.ENTRIES if removes_jwt(change) else _Stage.INTENTIONS_ENTRIES
    if is_deletion and row.kind not in ROUTE_KINDS:  # a route must not outlive its listener's access checks
        return _Stage.OTHER_DELETIONS
    return {POLICY: _Stage.ACLS, ROLE: _Stage.ACLS, KEY: _Stage.OTHER_WRITES}.get(row.kind, _Stage.ENTRIES)


def _packed(changes: Iterable[Change]) -> list[list[Change]]:
    """Fill transactions up to their limits. Configuration entries refer to each other, so they stay together."""
    batches: list[list[Change]] = []
    free_bytes = 0
    for change in changes:
        size = _size([change])
        follows_entry = bool(batches) and _is_entry(change) and _is_entry(batches[-1][-1])
        if not follows_entry and (size > free_bytes or len(batches[-1]) >= BATCH_ROWS_MAX):
            batches.append([])
            free_bytes = BATCH_BYTES_MAX
        batches[-1].append(change)
        free_bytes -= size
    return batches


def _size(changes: Iterable[Change]) -> int:
    return len(json.dumps(batch_body(changes)))
