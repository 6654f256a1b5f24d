"""The changed defaults that apply to this cluster. See `raftstate.model.rows.new_defaults`."""

from __future__ import annotations

from raftstate.model.rows.new_defaults import KEY, choices
from raftstate.state import kv
from raftstate.state.commands import KVSet
from raftstate.state.config_entries import StoredEntries
from raftstate.state.result import ReadResult
from raftstate.state.step import Step
from raftstate.state.store import Store


def record_choices(step: Step) -> None:
    """Record the choices in a ``mesh`` entry that a command has written, so that they outlast the entry."""
    if ("config", "mesh", "mesh") not in step.marks:
        return
    if chosen := choices(StoredEntries(step.store).lookup("mesh", "mesh")):
        names = sorted(name for name in {*in_effect(step.store).value, *chosen} if chosen.get(name, True))
        kv.kv_set(step, KVSet(KEY, " ".join(names).encode()))


def in_effect(store: Store) -> ReadResult:
    """The names of the new defaults that are in effect."""
    recorded = kv.get(store, KEY)
    text = recorded.value.value if recorded.value is not None else None
    return ReadResult(recorded.index, (text or b"").decode(errors="replace").split(), recorded.watch)
