"""Store: all tables of the replicated state. Only the state machine changes it."""

from collections.abc import Iterable
from typing import Any

from raftstate.state.acl_tables import Bootstraps, Policies, Roles, Tokens
from raftstate.state.catalog_tables import Checks, Nodes, Services
from raftstate.state.changes import Changes, Floors, WatchKey, folded
from raftstate.state.global_changes import GlobalChanges
from raftstate.state.intention_tables import Intentions
from raftstate.state.kv_tables import Entries, LockDelays, Sessions, Tombstones, TreeTombstones
from raftstate.state.recent import RecentChanges
from raftstate.state.request_table import Requests
from raftstate.state.result import ReadResult
from raftstate.state.setting_tables import (
    Autopilot,
    CAConfigs,
    CARoots,
    ConfigEntries,
    LinkedRevocations,
    Revocations,
    SealedKeys,
)
from raftstate.state.table import Table, UndoLog


class Store:
    """The tables, and the index and time of the last command that was applied."""

    def __init__(self, family_tables: Iterable[type[Table[Any, Any]]]) -> None:
        """``family_tables``: the tables that are private to one group of commands; see `raftstate.state.families`."""
        self.index = 0
        """Index of the last command applied."""
        self.offset = 0
        """How far the state's indexes are ahead of the log's, after a restore or a migration with higher ones."""
        self.clock_us = 0
        """Log time: the latest proposal time, in microseconds since the epoch. It may step back."""
        self.undo_log: UndoLog = []
        self.recent = RecentChanges()
        self.global_changes = GlobalChanges()
        self.nodes = Nodes(self.undo_log, self.recent)
        self.services = Services(self.undo_log, self.recent)
        self.checks = Checks(self.undo_log, self.recent)
        self.intentions = Intentions(self.undo_log)
        self.autopilot = Autopilot(self.undo_log)
        self.ca_config = CAConfigs(self.undo_log)
        self.ca_roots = CARoots(self.undo_log)
        self.sealed_keys = SealedKeys(self.undo_log)
        self.revocations = Revocations(self.undo_log, self.recent)
        self.linked_revocations = LinkedRevocations(self.undo_log, self.recent)
        self.kv = Entries(self.undo_log)
        self.kv_tombstones = Tombstones(self.undo_log)
        self.kv_tree_tombstones = TreeTombstones(self.undo_log)
        self.sessions = Sessions(self.undo_log)
        self.lock_delays = LockDelays(self.undo_log)
        self.config_entries = ConfigEntries(self.undo_log)
        self.tokens = Tokens(self.undo_log)
        self.acl_policies = Policies(self.undo_log)
        self.acl_roles = Roles(self.undo_log)
        self.acl_bootstrap = Bootstraps(self.undo_log)
        self._family_tables: dict[type, Any] = {kind: kind(self.undo_log) for kind in family_tables}
        self.requests = Requests(self.undo_log)
        self.changes = Changes(self.undo_log)
        self.floors = Floors(self.undo_log)

    def tables(self) -> list[Table[Any, Any]]:
        """Return every table, in the order of a snapshot."""
        tables: list[Table[Any, Any]] = []
        for value in vars(self).values():
            tables += [value] if isinstance(value, Table) else value.values() if value is self._family_tables else ()
        return tables

    def of[T: Table[Any, Any]](self, kind: type[T]) -> T:
        """Return one of the ``family_tables`` by its class."""
        table: T = self._family_tables[kind]
        return table

    def result(self, value: Any, *watch: WatchKey) -> ReadResult:
        """Return a result whose index is the last change to the watch keys. Not for KV watch keys."""
        watch = tuple(map(folded, watch))
        return ReadResult(self.index_of(watch), value, watch)

    def index_of(self, watch: Iterable[WatchKey]) -> int:
        """Return the index of the last change to these folded watch keys, at least 1."""
        index = 1
        rows = self.changes.rows
        spellings = self.changes.spellings
        for key in watch:
            change_index = rows.get(key)
            change_index = self.floors.rows.get(key[0], 0) if change_index is None else abs(change_index)
            if spellings and key in spellings:
                change_index = max(change_index, *map(self.changed_at, spellings[key]))
            if change_index > index:
                index = change_index
        return index

    def changed_at(self, key: WatchKey) -> int:
        """Return the index of a watch key's last change, or 0 if it never changed. Not for KV watch keys."""
        index = self.changes.rows.get(key)
        return self.floors.rows.get(key[0], 0) if index is None else abs(index)

    def kv_changed_at(self, key: str) -> int:
        """Return the index at which a KV key was last set or deleted."""
        entry = self.kv.rows.get(key)
        if entry is not None:
            return entry.modify_index
        return self.kv_tombstones.rows.get(key) or self._kv_floor_above(key)

    def kv_floor(self, prefix: str) -> int:
        """Return the last index at which a key with this prefix may have been deleted without its own tombstone."""
        return max(self._kv_floor_above(prefix), self.kv_tree_tombstones.newest_under(prefix))

    def _kv_floor_above(self, key: str) -> int:
        return max(self.floors.rows.get("kv", 0), self.kv_tree_tombstones.newest_above(key))
