"""Splits a plan that is too large for one transaction into several, in an order that is safe to interrupt. No I/O."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import IntEnum, auto
from typing import Any

from node.api.desired_state.plan import Change, batch_body, removes_jwt
from node.api.desired_state.rows import INTENTION, KEY, POLICY, ROLE
from raftstate.entries import INTENTIONS
from raftstate.entries.gateway_routes import ROUTE_KINDS
from raftstate.entries.kinds.proxy_defaults import PROXY_DEFAULTS

# The usual size limits of one transaction.
BATCH_BYTES_MAX = 256 * 1024
BATCH_ROWS_MAX = 1000

RELATED_BYTES_MAX = 448 * 1024
"""The limit for configuration entries with their related intentions, below ``limits.command_bytes_max``."""
WILDCARD = "*"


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
    OTHER_DELETIONS = auto()


def split_batches(changes: Sequence[Change]) -> list[list[Change]]:
    """Split changes into transactions; a single one if they fit."""
    if len(changes) <= BATCH_ROWS_MAX and _size(changes) <= BATCH_BYTES_MAX:
        return [list(changes)] if changes else []
    related = _related(changes)
    together = set(map(id, related)) if _size(related) <= RELATED_BYTES_MAX else set()

    def stage_of(change: Change) -> _Stage:
        return _Stage.RELATED if id(change) in together else _stage(change)

    batches: list[list[Change]] = []
    for stage, group in itertools.groupby(sorted(changes, key=stage_of), key=stage_of):
        rows = list(group)
        batches += [rows] if stage in (_Stage.ENTRIES, _Stage.RELATED) else _packed(rows)
    return batches


def separates_related(changes: Sequence[Change]) -> bool:
    """Whether `split_batches` must write configuration entries apart from intentions that depend on them."""
    related = _related(changes)
    return _size(related) > RELATED_BYTES_MAX and not all(map(_is_entry, related))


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
            values += [item for key, item in value.items() if key not in ("Action", "Description", "Meta")]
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
