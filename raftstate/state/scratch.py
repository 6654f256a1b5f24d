"""A store built from query results, on which a batch can be tried without affecting the cluster. Pure."""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from raftstate.entries.checks import body_fields
from raftstate.model.levels import LEVEL
from raftstate.model.rows import new_defaults
from raftstate.model.rows.acl import Policy
from raftstate.model.rows.catalog import Node
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.state import commands as c
from raftstate.state import kv, levels
from raftstate.state.entry_jwt import EntryJwt, EntryJwts
from raftstate.state.families import family_tables
from raftstate.state.setting_tables import ConfigEntry
from raftstate.state.step import Step
from raftstate.state.store import Store

Entries = Iterable[Mapping[str, Any]]


def scratch_store(
    datacenter: str,
    entries: Entries,
    intentions: Iterable[Intention],
    intention_entries: Entries,
    policies: Mapping[str, str],
    *,
    ignores_case: bool = False,
) -> Store:
    """Return a store at this release's feature level.

    ``intention_entries`` supply the entries' own fields, and ``policies`` maps IDs to names.
    """
    store = Store(family_tables())
    store.index = 1
    step = Step(store, store.index, "")
    kv.kv_set(step, c.KVSet(levels.KEY, b"%d" % LEVEL))
    if ignores_case:
        kv.kv_set(step, c.KVSet(new_defaults.KEY, new_defaults.NAMES_IGNORE_CASE.name.encode()))
    step.put(store.nodes, Node("scratch", "", datacenter=datacenter))
    for entry in entries:
        step.put(store.config_entries, ConfigEntry(entry["Kind"], entry["Name"], body_fields(entry)))
    for intention in intentions:
        step.put(store.intentions, intention)
    for entry in intention_entries:
        jwt = msgspec.convert(entry.get("JWT"), JwtRequirement | None)
        store.of(EntryJwts).put(entry["Name"], EntryJwt(entry["Name"], jwt, dict(entry.get("Meta") or {})))
    for id, name in policies.items():
        step.put(store.acl_policies, Policy(id, name))
    store.undo_log.clear()
    return store
