"""The state machine during a live migration: one owner, and an atomic handover."""

import pytest

from raftstate.model.rows.catalog import CRITICAL, PASSING, SERF_HEALTH, Check, Node
from raftstate.model.rows.kv import KVEntry, Session
from raftstate.model.rows.migration import (
    CONSUL_HEALTH,
    COPY_OF_META,
    ConsulServers,
    Handover,
    Phase,
    Stage,
    WholeNode,
    copy_name,
)
from raftstate.state import commands as c
from raftstate.state.families import run_query
from raftstate.state.machine import StateMachine
from raftstate.state.migration import awaited_servers
from raftstate.state.migration_tables import (
    CompletedHandovers,
    OwnedByConsul,
    handover_in_progress,
    job_of,
    migration_of,
)
from tests.support.state.log import Log

START = c.StartMigration(ConsulServers(("http://consul.example:8500",)))
LOCK = KVEntry(1, "lock", 0, b"a", "s1", create_index=800, modify_index=900)


def agent(name: str, status: str = PASSING) -> c.CatalogRegister:
    return c.CatalogRegister(Node(name, "10.0.0.1", name), checks=(Check(name, SERF_HEALTH, status=status),))


def loaded() -> Log:
    log = Log()
    for command in (START, agent("n1"), agent("n2")):
        log.do(command)
    for phase in (Phase.RUNNING, Phase.DRAINING, Phase.FROZEN):
        log.do(c.SetMigrationPhase(phase, "first"))
    log.do(c.StageHandover("first", 1000, (LOCK,), sessions=(Session("s1", "n1"), Session("s2", "n2"))))
    log.do(c.SetMigrationPhase(Phase.LOADED, "first"))
    return log


@pytest.mark.parametrize(
    "command",
    [
        c.KVSet("a"),
        c.KVDeleteTree(""),
        c.Txn((c.TxnKV("get", "lock"),)),
        c.Batch((c.BatchChange(c.KVSet("a")),)),
        c.SessionCreate(Session("s3", "n1")),
        c.SessionRenew("s1"),
        c.Revoke("service", "web"),
    ],
)
def test_lictor_is_no_second_owner(command: c.Command) -> None:
    log = loaded()
    assert log.refused(command)[0] == "conflict"
    log.do(c.EndMigration("first"))
    log.do(command)


def test_a_key_of_consul_does_not_appear_to_be_missing() -> None:
    with pytest.raises(OwnedByConsul):
        run_query(loaded().machine.store, "kv.get", {"key": "a"})


def test_it_does_not_start_over_existing_keys() -> None:
    log = Log()
    log.do(c.KVSet("a"))
    assert log.refused(START)[0] == "conflict"


@pytest.mark.parametrize(("last_phase", "awaited"), [(Phase.LOADED, ("n1",)), (Phase.ABORTING, ())])
def test_the_copy_of_a_shared_server_outlasts_only_a_handover(last_phase: Phase, awaited: tuple[str, ...]) -> None:
    log = loaded()
    log.do(c.DelegateMigration(b"sealed"))
    for name, meta in ((copy_name("n1"), {COPY_OF_META: "n1"}), (copy_name("n2"), {})):
        copy = WholeNode(Node(name, "10.0.0.1", meta=meta), checks=(Check(name, CONSUL_HEALTH, status=PASSING),))
        log.do(c.MirrorNode(name, copy, 1))
    if last_phase is Phase.ABORTING:
        log.do(c.SetMigrationPhase(Phase.ABORTING, "first"))
    log.do(c.EndMigration("first"))
    assert awaited_servers(log.machine.store, ("n1", "n2")) == awaited
    assert bool(log.machine.store.of(CompletedHandovers).rows) is (last_phase is Phase.LOADED)
    assert set(log.machine.store.nodes.rows) == {"n1", "n2", *map(copy_name, awaited)}


def test_locks_and_indexes_survive_the_handover_and_a_restart() -> None:
    log = loaded()
    restarted = StateMachine()
    with log.machine.snapshot() as snapshot:
        restarted.restore(list(snapshot))
    log.machine = restarted
    log.do(c.EndMigration("first"))
    assert run_query(restarted.store, "kv.get", {"key": "lock"}).value == LOCK
    assert run_query(restarted.store, "kv.get", {"key": "deleted"}).index > 1000
    assert log.do(c.KVLock("lock", b"", "s2")) is False


def test_a_holder_that_failed_during_the_handover_loses_its_lock_after_the_delay() -> None:
    log = loaded()
    log.do(agent("n1", CRITICAL))
    log.do(c.EndMigration("first"))
    assert log.do(c.KVLock("lock", b"", "s2")) is False
    log.do(c.EndLockDelays(((log.machine.store.index - 1, 15_000_000_000),)))
    assert log.do(c.KVLock("lock", b"", "s2")) is True


def test_a_cancelled_handover_cannot_finish() -> None:
    log = loaded()
    log.do(c.SetMigrationPhase(Phase.RUNNING, "second"))
    assert "lock" not in log.machine.store.kv.rows
    for command in (c.EndMigration("first"), c.StageHandover("first", 0, (LOCK,)), c.EndMigration("second")):
        assert log.refused(command)[0] == "conflict"


def waiting_for_command() -> Log:
    log = Log()
    request = c.RequestHandover(Handover("first", START.consul.urls, 60.0))
    for command in (START, agent("n1"), c.DelegateMigration(b"sealed"), request):
        log.do(command)
    log.do(c.AdvanceHandover("first", Stage.REQUESTED, Stage.LOADING))
    for phase in (Phase.DRAINING, Phase.FROZEN):
        log.do(c.SetMigrationPhase(phase, "first"))
    log.do(c.StageHandover("first", 1000, (LOCK,), sessions=(Session("s1", "n1"),)))
    log.do(c.SetMigrationPhase(Phase.LOADED, "first"))
    log.do(c.AdvanceHandover("first", Stage.LOADING, Stage.LOADED, 1000))
    return log


CANCEL = c.AdvanceHandover("first", Stage.LOADED, Stage.CANCELLED)
STOP = c.AdvanceHandover("first", Stage.LOADED, Stage.STOPPING)


def test_consul_is_not_stopped_after_the_leader_has_cancelled() -> None:
    log = waiting_for_command()
    log.do(CANCEL)
    store = log.machine.store
    assert (migration_of(store).phase, handover_in_progress(store)) == (Phase.RUNNING, None)
    assert "lock" not in store.kv.rows
    for command in (STOP, c.EndMigration("first"), c.EndMigration(""), c.SetMigrationPhase(Phase.DRAINING, "first")):
        assert log.refused(command)[0] == "conflict"


def test_a_late_cancellation_keeps_the_data_of_a_stopping_consul() -> None:
    log = waiting_for_command()
    log.do(STOP)
    assert log.refused(CANCEL)[0] == "conflict"
    log.do(c.DelegateMigration(b"other credentials"))
    assert handover_in_progress(log.machine.store).snapshot_index == 1000
    log.do(c.EndMigration("first"))
    assert log.ask("kv.get", key="lock").value == LOCK
    assert job_of(log.machine.store) is None


def test_a_previous_leader_cannot_cancel_the_next_attempt() -> None:
    log = waiting_for_command()
    log.do(c.RequestHandover(Handover("second", START.consul.urls, 60.0)))
    assert "lock" not in log.machine.store.kv.rows
    assert log.refused(c.AdvanceHandover("first", Stage.REQUESTED, Stage.CANCELLED))[0] == "conflict"


@pytest.mark.parametrize("restored_at", [None, 1], ids=["raft snapshot", "backup"])
def test_a_backup_does_not_restore_the_leaders_job(restored_at: int | None) -> None:
    machine = Log().machine
    restorer = machine.restorer()
    with waiting_for_command().machine.snapshot() as snapshot:
        for chunk in snapshot:
            restorer.feed(chunk)
    restorer.finish(restored_at)
    assert (job_of(machine.store) is None) == (restored_at is not None)


def test_a_live_agent_wins_over_a_copy() -> None:
    log = Log()
    copy = c.MirrorNode("n1", WholeNode(Node("n1", "10.0.0.1"), checks=(Check("n1", CONSUL_HEALTH),)))
    for command in (START, copy, agent("n1")):
        log.do(command)
    assert log.do(copy) is log.do(c.MirrorNode("n1")) is False
    assert list(log.machine.store.checks.rows) == [("n1", SERF_HEALTH)]
    log.do(agent("n1", CRITICAL))
    assert log.do(copy) is True
    assert list(log.machine.store.checks.rows) == [("n1", CONSUL_HEALTH)]
