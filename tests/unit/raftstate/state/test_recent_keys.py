"""A watcher learns exactly what has changed since its position, or that this is no longer known."""

from raftstate.model.rows.catalog import Check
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


def test_a_view_of_all_checks_reads_only_the_one_that_changed():
    store = StateMachine().store
    for number in range(50):
        store.checks.put(("n", f"c{number}"), Check("n", f"c{number}", "up", status="passing"))
    mark = store.recent.mark()
    failed = Check("n", "c7", "up", status="critical")
    store.checks.put(("n", "c7"), failed)
    for state, row in (("any", failed), ("critical", failed), ("passing", None)):
        assert changed_rows(store, "health.state", {"state": state}, mark).rows == {("n", "c7"): row}
