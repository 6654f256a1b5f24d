"""Store: all tables of the replicated state. Only the state machine changes it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeVar, cast

from raftstate.state.acl_tables import Bootstraps, Policies, Roles, Tokens
from raftstate.state.answer import Answer
from raftstate.state.catalog_tables import Checks, Nodes, Services
from raftstate.state.changes import Changes, Floors, WatchKey
from raftstate.state.intention_tables import Intentions
from raftstate.state.kv_tables import Entries, LockDelays, Sessions, Tombstones
from raftstate.state.recent import RecentInstances
from raftstate.state.request_table import Requests
from raftstate.state.setting_tables import Autopilot, CAConfigs, CARoots, ConfigEntries, Revocations, SealedKeys
from raftstate.state.table import Journal, Table

T = TypeVar("T", bound=Table[Any, Any])


class Store:
    """The tables, and the index and time of the last command that was applied."""

    def __init__(self, own: Iterable[type[Table[Any, Any]]]) -> None:
        """``own``: the tables that only their family uses; see `raftstate.state.families`."""
        self.index = 0
        """Index of the last command applied."""
        self.offset = 0
        """How far the state's indexes are ahead of the log's, after a backup with higher indexes was restored."""
        self.clock_us = 0
        """Log time: the latest proposal time seen, microseconds since the epoch. Never goes back."""
        self.journal: Journal = []
        self.recent = RecentInstances()
        self.nodes = Nodes(self.journal, self.recent)
        self.services = Services(self.journal, self.recent)
        self.checks = Checks(self.journal, self.recent)
        self.intentions = Intentions(self.journal)
        self.autopilot = Autopilot(self.journal)
        self.ca_config = CAConfigs(self.journal)
        self.ca_roots = CARoots(self.journal)
        self.sealed_keys = SealedKeys(self.journal)
        self.revocations = Revocations(self.journal)
        self.kv = Entries(self.journal)
        self.kv_tombstones = Tombstones(self.journal)
        self.sessions = Sessions(self.journal)
        self.lock_delays = LockDelays(self.journal)
        self.config_entries = ConfigEntries(self.journal)
        self.tokens = Tokens(self.journal)
        self.acl_policies = Policies(self.journal)
        self.acl_roles = Roles(self.journal)
        self.acl_bootstrap = Bootstraps(self.journal)
        self._own = {kind: kind(self.journal) for kind in own}
        self.requests = Requests(self.journal)
        self.changes = Changes(self.journal)
        self.floors = Floors(self.journal)

    def tables(self) -> list[Table[Any, Any]]:
        """Return every table, in the order of a snapshot."""
        found: list[Table[Any, Any]] = []
        for value in vars(self).values():
            found += [value] if isinstance(value, Table) else value.values() if value is self._own else ()
        return found

    def of(self, kind: type[T]) -> T:
        """Return a table that only its family uses."""
        return cast(T, self._own[kind])

    def answer(self, value: Any, *watch: WatchKey) -> Answer:
        """Return a result whose index is the last change to the watch keys. Not for the ``kv`` families."""
        return Answer(self.index_of(watch), value, watch)

    def index_of(self, watch: Iterable[WatchKey]) -> int:
        """Return the index of the last change to the watch keys, at least 1."""
        index = 1
        rows = self.changes.rows
        for key in watch:
            changed = rows.get(key)
            changed = self.floors.rows.get(key[0], 0) if changed is None else abs(changed)
            if changed > index:
                index = changed
        return index

    def changed_at(self, key: WatchKey) -> int:
        """Return the index of a watch key's last change, or 0 if it never changed. Not for the ``kv`` families."""
        index = self.changes.rows.get(key)
        return self.floors.rows.get(key[0], 0) if index is None else abs(index)

    def kv_changed_at(self, key: str) -> int:
        """Return the index at which a KV key was last set or deleted."""
        entry = self.kv.rows.get(key)
        if entry is not None:
            return entry.modify_index
        return self.kv_tombstones.rows.get(key) or self.floors.rows.get("kv", 0)
