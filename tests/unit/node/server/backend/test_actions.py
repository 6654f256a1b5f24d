"""What servers record about automatic actions, and report to ``lictor status``."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from node.backend.interface import Applied
from node.backend.protocol.action_rpcs import ActionKind, ReportCriticalService, ReportReplacedNode
from node.backend.protocol.key_rpcs import RecordBackup
from node.server.backend import actions as module
from node.server.backend.actions import ATTEMPTS_MAX, KEPT_MAX, REPORTED_S, RETRY_S, Actions
from node.server.keys.backups import Backups
from tests.support.api.local_backend import LocalBackend
from tests.support.timing.virtual_time import in_virtual_time


@pytest.fixture
async def backend():
    return LocalBackend()


@pytest.fixture
def actions(backend):
    return Actions(lambda: backend.machine.store, backend.apply)


async def test_a_replaced_node_has_lost_data_only_if_instances_are_missing_at_the_same_address(actions):
    for count, has_same_address in ((0, True), (1, False), (1, True)):
        await actions.replaced_node(ReportReplacedNode(count, has_same_address, by="web-1"))
    recorded = actions.latest(ActionKind.REPLACE_NODE)
    assert [action.lost_data for action in recorded] == [False, False, True]
    assert [", and removed 1 of" in action.text for action in recorded] == [False, True, True]


async def test_only_the_latest_actions_of_a_kind_are_kept(actions):
    for number in range(KEPT_MAX + 1):
        await actions.critical_service(ReportCriticalService("api", by=str(number)))
    recorded = actions.latest(ActionKind.DEREGISTER_SERVICE)
    assert [int(action.subject) for action in recorded] == list(range(1, KEPT_MAX + 1))
    assert not any(action.lost_data for action in recorded)


async def test_the_report_has_the_last_day_and_remembers_this_clusters_bootstrap(actions, monkeypatch):
    await actions.record(ActionKind.BOOTSTRAP, "a new cluster", "ours")
    (action,) = actions.latest(ActionKind.BOOTSTRAP)
    for age_s, recent in ((REPORTED_S - 1, (action,)), (REPORTED_S + 1, ()), (-REPORTED_S - 1, ())):
        monkeypatch.setattr(module, "time", SimpleNamespace(time=lambda age_s=age_s: action.time + age_s))
        report = actions.report("ours", {"b", "a"})
        assert (report.recent, report.held_nodes, report.began_empty) == (recent, ("a", "b"), True)
    assert not actions.report("restored", ()).began_empty


@in_virtual_time
async def test_a_record_that_keeps_conflicting_is_given_up_with_a_warning(caplog):
    store = LocalBackend().machine.store
    start = time.monotonic()
    actions = Actions(lambda: store, lambda command: asyncio.sleep(0, Applied(1, False)))
    await actions.record(ActionKind.REPAIR, "a server was repaired")
    assert time.monotonic() - start == pytest.approx(ATTEMPTS_MAX * RETRY_S, abs=0.01)
    assert "will not show that a server was repaired" in caplog.text


async def test_a_backup_is_an_action_only_if_it_has_met_old_backups(backend, actions):
    backups = Backups(lambda: backend.machine.store, backend.apply, actions, uses_encrypt=False, is_key_derived=bool)
    for removed, foreign in ((0, 0), (2, 0), (0, 3)):
        await backups.record(RecordBackup(node="s1", removed=removed, foreign=foreign))
    assert [action.text for action in actions.latest(ActionKind.PRUNE_BACKUPS)] == [
        "the backup job on s1 deleted 2 of this cluster's old backups",
        "the backup job on s1 deleted 0 of this cluster's old backups, and kept 3 that may be from another cluster",
    ]
