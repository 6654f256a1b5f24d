"""Lock delays: after a session has ended, its keys cannot be locked for a while.

The times in the log cannot measure that. An entry may commit long after it was proposed, and leaders' clocks differ.
So a delay lasts until the leader ends it with `EndLockDelays`; see `node.server.duties.lock_delays`.
"""

from collections.abc import Iterable
from typing import override

import msgspec

from raftstate.state.commands import EndLockDelays
from raftstate.state.levels import rules_of
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.table import Group, Table, UndoLog

WATCH = ("delayed-keys",)
"""The watch key that each new delay wakes."""

Delay = tuple[int, int]
"""The index at which a delay began, and its length in nanoseconds."""


class DelayedKey(msgspec.Struct, frozen=True, array_like=True):
    """A key that cannot be locked yet."""

    key: str
    delay: Delay


class DelayedKeys(Table[str, DelayedKey]):
    """The keys that are in a lock delay."""

    name = "delayed-keys"
    row_type = DelayedKey
    keyed_by = "key"
    since_level = 7

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.by_delay: dict[Delay, dict[str, DelayedKey]] = {}

    @override
    def groups(self, row: DelayedKey) -> Iterable[Group[str, DelayedKey]]:
        return [(self.by_delay, row.delay)]


def begin(step: Step, keys: Iterable[str], length_ns: int) -> None:
    """Begin a lock delay on these keys."""
    store = step.store
    if not rules_of(store).leader_times_lock_delays:
        for key in keys:
            store.lock_delays.put(key, store.clock_us + length_ns // 1000)
        return
    for key in keys:
        store.of(DelayedKeys).put(key, DelayedKey(key, (step.index, length_ns)))
        step.touched.add(WATCH)


def end(step: Step, command: EndLockDelays) -> bool:
    """End lock delays. Those that have already ended are ignored."""
    table = step.store.of(DelayedKeys)
    for delay in command.delays:
        for key in sorted(table.by_delay.get(delay, ())):
            table.remove(key)
    return True


def admits_lock(store: Store, key: str) -> bool:
    """Whether a key is in no lock delay. It removes one in log time that is over."""
    if key in store.of(DelayedKeys).rows:
        return False
    if store.clock_us < store.lock_delays.rows.get(key, store.clock_us):
        return False
    store.lock_delays.remove(key)
    return True


def drop_expired(store: Store) -> None:
    """Remove the delays in log time that are over."""
    delays = store.lock_delays
    for key in [key for key, until in delays.rows.items() if until <= store.clock_us]:
        delays.remove(key)
