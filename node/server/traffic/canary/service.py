"""What the replicated state holds about one service, and the commands that change its rollout. Pure."""

from functools import cached_property
from typing import Any

import msgspec

from node.server.traffic.canary.entries import Entry, resolver_for, splitter_for, subset_of
from raftstate.entries.compiler import RESOLVER, SPLITTER
from raftstate.model.rows.canary import BY_EDIT, Canary
from raftstate.model.rows.catalog import CRITICAL, PASSING, InstanceHealth
from raftstate.model.values.filter import compile_filter
from raftstate.state import commands as c
from raftstate.state.canaries import Canaries
from raftstate.state.families import run_query
from raftstate.state.store import Store
from raftstate.state.stored_names import find_entry


class Service:
    """A view of the store. Do not keep it across an ``await``."""

    def __init__(self, store: Store, name: str) -> None:
        self.store = store
        self.name = name
        self.canary = store.of(Canaries).rows.get(name)

    def entry(self, kind: str) -> Entry:
        """Return the service's entry of a kind; empty if it has none."""
        row = find_entry(self.store, kind, self.name)
        return {} if row is None else row.entry

    def _index_of(self, kind: str) -> int:
        row = find_entry(self.store, kind, self.name)
        return 0 if row is None else row.modify_index

    def edited_entry(self, canary: Canary) -> str:
        """Return the kind of an entry that has changed since an active rollout wrote it."""
        edited = (kind for kind in (SPLITTER, RESOLVER) if not 0 < self._index_of(kind) <= canary.entries_index)
        return next(edited, "")

    @cached_property
    def _sidecars(self) -> list[tuple[InstanceHealth, Any]]:
        rows = run_query(self.store, "health.connect", {"service": self.name}).value
        return [(row, msgspec.to_builtins(row)) for row in rows]

    def instances(self, expression: str) -> list[InstanceHealth]:
        """Return the sidecars that a subset's filter selects. Raises BadFilter."""
        if not expression:
            return [row for row, _ in self._sidecars]
        matches = compile_filter(expression)
        return [row for row, fields in self._sidecars if matches(fields)]

    def count_healthy(self, expression: str) -> int:
        """Return how many of these can take calls."""
        statuses = [row.status() for row in self.instances(expression)]
        if subset_of(self.entry(RESOLVER)).get("OnlyPassing"):
            return statuses.count(PASSING)
        return len(statuses) - statuses.count(CRITICAL)

    def command_for(self, canary: Canary) -> c.SetCanary:
        """Return the command that stores a rollout, with its entries if more than its progress has changed."""
        if canary.paused_by == BY_EDIT or (self.canary is not None and _stage(canary) == _stage(self.canary)):
            return c.SetCanary(canary)
        entries = {RESOLVER: resolver_for(canary, self.entry(RESOLVER)), SPLITTER: splitter_for(canary)}
        return c.SetCanary(canary, self.batch_for(entries))

    def batch_for(self, entries: dict[str, Entry]) -> c.Batch:
        """Return a batch that writes entries by kind, and deletes the empty ones. It fails after any other write."""
        changes = []
        for kind, entry in entries.items():
            stored = find_entry(self.store, kind, self.name)
            name = self.name if stored is None else stored.name
            command = c.SetConfigEntry(kind, name, entry) if entry else c.DeleteConfigEntry(kind, name)
            changes.append(c.BatchChange(command, self._index_of(kind)))
        return c.Batch(tuple(changes))


def _stage(canary: Canary) -> tuple[object, ...]:
    return canary.id, canary.state, canary.step
