"""The cluster's feature level, and the level that a command needs. See `raftstate.model.levels`."""

from typing import Any

from raftstate.entries import KINDS, BadEntry, check_entry
from raftstate.entries.checks import body_fields, read_entry
from raftstate.entries.schema import type_info_of
from raftstate.model.level_rules import Rules, rules_at
from raftstate.model.levels import (
    LEVEL,
    NO_LEVEL,
    OLDEST_LEVEL,
    RequiredLevel,
    level_required_by_keys,
    level_required_by_value,
)
from raftstate.model.rows import new_defaults
from raftstate.model.rows.kv import INTERNAL_PREFIX
from raftstate.state.commands import Batch, SetConfigEntry
from raftstate.state.store import Store

KEY = INTERNAL_PREFIX + "level"
HOLD_KEY = f"{INTERNAL_PREFIX}level-hold/{LEVEL}"
"""The seconds for which `LEVEL` is still held back, so that an upgrade can be rolled back. A new cluster has 0."""


def level_of(store: Store) -> int:
    """Return the cluster's level. It is 0 while any server may predate feature levels."""
    row = store.kv.rows.get(KEY)
    return int(row.value) if row is not None and row.value is not None and row.value.isdigit() else 0


def rules_of(store: Store) -> Rules:
    """Return the rules of the cluster's level."""
    return rules_at(level_of(store))


def has_default(store: Store, default: new_defaults.NewDefault) -> bool:
    """Whether a new default is in effect."""
    row = store.kv.rows.get(new_defaults.KEY)
    return row is not None and default.name.encode() in (row.value or b"").split()


def remaining_hold_s(store: Store) -> int | None:
    """Return the value of `HOLD_KEY`; None until all servers have been seen to support `LEVEL`."""
    row = store.kv.rows.get(HOLD_KEY)
    return int(row.value) if row is not None and row.value is not None and row.value.isdigit() else None


def keep_level(restored: Store, replaced: Store) -> None:
    """Keep the current level when an older backup is restored, since the servers still support it."""
    if level_of(restored) < level_of(replaced):
        restored.kv.put(KEY, replaced.kv.rows[KEY])
        restored.kv_tombstones.remove(KEY)
        restored.undo_log.clear()


def required_level(command: Any) -> RequiredLevel:
    """Return the level that a command needs; `NO_LEVEL` if every supported server can apply it."""
    needed = level_required_by_value(command)
    changes = [change.command for change in command.changes] if isinstance(command, Batch) else [command]
    for change in changes:
        if isinstance(change, SetConfigEntry):
            needed = max(needed, _entry_level(change))
    return needed if needed.level > OLDEST_LEVEL else NO_LEVEL


def _entry_level(command: SetConfigEntry) -> RequiredLevel:
    kind, name = command.kind, command.name
    if kind not in KINDS:
        return NO_LEVEL  # the state machine rejects it, like any other invalid entry
    kind_level = RequiredLevel(KINDS[kind].level, f"the kind {kind}") if KINDS[kind].level else NO_LEVEL
    try:
        entry = check_entry(kind, name, body_fields(command.entry))
    except BadEntry:
        return kind_level
    by_value, by_key = (
        level_required_by_value(read_entry(kind, name, entry)),
        level_required_by_keys(entry, type_info_of(KINDS[kind].schema)),
    )
    requirement = by_key if by_key.level > by_value.level else by_value
    return (
        RequiredLevel(requirement.level, f"{requirement.feature} of {kind}")
        if requirement.level > kind_level.level
        else kind_level
    )
