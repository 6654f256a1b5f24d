"""A watcher learns exactly what has changed since its position, or that this is no longer known."""

from raftstate.state.catalog_queries import changed_rows
from raftstate.state.machine import StateMachine
from raftstate.state.recent import HISTORY_MAX, RecentChanges, RecentKeys


def test_changes_are_known_back_to_the_limit():
    recent = RecentKeys()
    keys = [("node", str(number)) for number in range(HISTORY_MAX + 1)]
    for key in keys:
        recent.record(key)
    assert recent.since(len(keys)) == set()
    assert recent.since(len(keys) - 1) == {keys[-1]}
    assert recent.since(1) == set(keys[1:])
    assert recent.since(0) is None


def test_a_position_is_valid_only_in_its_own_store():
    store = StateMachine().store
    assert changed_rows(store, "catalog.nodes", {}, store.recent.mark()).rows == {}
    assert changed_rows(store, "catalog.nodes", {}, RecentChanges().mark()) is None
