"""Finds the node or entry that is stored under another spelling of a name.

An exact match always wins, so rows that differ only in case stay separate. Agents always use their exact names.
"""

from collections.abc import Callable
from typing import Any

from raftstate.model.rows.new_defaults import NAMES_IGNORE_CASE
from raftstate.model.values.name_case import name_key
from raftstate.state import commands as c
from raftstate.state.changes import WatchKey
from raftstate.state.command_nodes import nodes_in, with_nodes
from raftstate.state.levels import has_default, rules_of
from raftstate.state.setting_tables import ConfigEntry
from raftstate.state.store import Store

NEW_DEFAULTS_KEY = ("config", "mesh", "mesh")
"""The watch key of the entry that turns new defaults on and off."""


def ignores_case(store: Store) -> bool:
    """Whether writes and configuration entries ignore the case of names."""
    return has_default(store, NAMES_IGNORE_CASE) and rules_of(store).can_ignore_case


def find_entry(
    store: Store, kind: str, name: str, watch: Callable[[WatchKey], object] = lambda key: None
) -> ConfigEntry | None:
    """Return the entry that applies to a name. ``watch`` gets each key on which that depends."""
    watch(("config", kind, name))
    table = store.config_entries
    if (row := table.rows.get((kind, name))) is not None:
        return row
    if (row := table.rows.get(table.spellings.find_entry((kind, name)))) is None:
        return None
    watch(NEW_DEFAULTS_KEY)
    return row if ignores_case(store) else None


def with_stored_nodes(store: Store, command: Any) -> Any:
    """Return a command with its nodes spelled as they are stored before it runs."""
    unknown = [name for name in nodes_in(command) if name not in store.nodes.rows]
    if not (unknown and ignores_case(store)):
        return command
    created = _created_by(command)
    spellings = {}
    for name in unknown:
        stored = store.nodes.spellings.find(name)
        spellings[name] = stored if stored != name else created.get(name_key(name), name)
    return with_nodes(command, spellings)


def _created_by(command: Any) -> dict[str, str]:
    """Return the first spelling of each node that a command may create, by its key."""
    if isinstance(command, c.Txn):
        nodes = [op.node for op in command.ops if isinstance(op, c.TxnNode) and op.verb in ("set", "cas")]
    else:
        nodes = [command.node] if isinstance(command, c.CatalogRegister) else []
    return {name_key(row.node): row.node for row in reversed(nodes)}
