"""Reads that depend on the cluster's new defaults (`raftstate.model.rows.new_defaults`)."""

from node.backend.interface import Reads
from raftstate.entries.affected import Entries
from raftstate.entries.any_case import AnyCaseEntries
from raftstate.model.rows.new_defaults import NAMES_IGNORE_CASE, NewDefault


async def has_default(backend: Reads, default: NewDefault) -> bool:
    """Whether a new default is in effect."""
    return default.name in (await backend.query("config.new_defaults", {}, mode="stale")).raw


async def as_looked_up(backend: Reads, entries: Entries) -> Entries:
    """Return entries in which a lookup finds what it does on the servers."""
    return AnyCaseEntries(entries) if entries and await has_default(backend, NAMES_IGNORE_CASE) else entries
