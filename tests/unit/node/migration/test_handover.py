"""After a handover Lictor has exactly Consul's last data, and after a cancelled one it has none."""

import asyncio
import json
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from node import waiting
from node.api.client.errors import Rejected
from node.backend.protocol.migration_rpcs import MirrorReport, Part
from node.backend.state_reads.store_reads import outcome
from node.migration import clusters, handover, leader_handover
from node.migration.conclusion import EXIT_WAIT_S, REFUSING_S
from node.migration.errors import MigrationError
from node.migration.mirror.settings import all_settings_paths
from node.migration.snapshot import ConsulSnapshot
from node.server.migration import handover_deadlines as deadlines
from raftstate.model.rows.kv import KVEntry, Session
from raftstate.model.rows.migration import Handover, Phase, Stage
from raftstate.state import commands as c
from raftstate.state.lock_delays import DelayedKeys
from raftstate.state.migration_tables import job_of, migration_of
from tests.support.timing.virtual_time import STARTED_AT, VirtualClock, in_virtual_time
from tests.unit.node.migration.support_clusters import URLS, FakeConsul, FakeLictor, agent_row

INDEX = 1000
TIMEOUT_S = 40.0


def entry(key: str, value: bytes = b"1", lock_index: int = 0, **fields: Any) -> KVEntry:
    return KVEntry(lock_index, key, 0, value, create_index=10, modify_index=20, **fields)


class Scene:
    """A handover that was requested. By default, the command stops Consul as soon as the data is loaded."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.consul = FakeConsul()
        self.lictor = FakeLictor()
        self.keys = {key: entry(key) for key in ("kept", "changed", "deleted")}
        self.sessions: list[Session] = []
        self.tombstones: list[str] = []
        self.after: dict[Phase | Stage, Callable[[], object]] = {}
        """What happens once the leader has reached a phase or a stage."""
        self.when_loaded = self.stop_consul
        self.lictor.log.node("n1")
        self.lictor.on_write = self._on_write
        self.request("first")

    def request(self, attempt: str) -> None:
        self.attempt = attempt
        self.lictor.log.do(c.RequestHandover(Handover(attempt, URLS, TIMEOUT_S)))

    def advance(self, *stages: Stage) -> None:
        for stage in stages:
            self.lictor.log.do(c.AdvanceHandover(self.attempt, self.handover.stage, stage))

    def stop_consul(self) -> None:
        self.advance(Stage.STOPPING, Stage.STOPPED)
        self.consul.stop()

    def snapshot(self, consul: FakeConsul) -> ConsulSnapshot:
        return ConsulSnapshot(INDEX, dict(self.keys), list(self.sessions), list(self.tombstones))

    def run(self) -> None:
        leader_handover.continue_handover(self.consul, self.lictor)

    @property
    def handover(self) -> Handover:
        return job_of(self.lictor.store).handover

    @property
    def lictors_keys(self) -> dict[str, bytes]:
        return {key: row.value for key, row in self.lictor.store.kv.rows.items() if not key.startswith("_lictor/")}

    def assert_cancelled(self, text: str) -> None:
        assert (self.handover.stage, migration_of(self.lictor.store).phase) == (Stage.CANCELLED, Phase.RUNNING)
        assert text in self.handover.error
        assert self.lictors_keys == {}

    def _on_write(self, command: c.Command) -> None:
        if isinstance(command, c.SetMigrationPhase):
            self.after.pop(command.phase, lambda: None)()
        elif isinstance(command, c.AdvanceHandover) and command.stage is Stage.LOADED:
            self.when_loaded()


@pytest.fixture
def scene(monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    scene = Scene()
    for module in (handover, leader_handover, waiting):
        monkeypatch.setattr(module, "time", scene.clock)
    monkeypatch.setattr(handover, "take_snapshot", scene.snapshot)
    yield scene
    scene.consul.stop()


@pytest.mark.parametrize("batch_bytes", [1, handover.BATCH_BYTES])
def test_the_writes_between_the_two_snapshots_are_handed_over(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, batch_bytes: int
) -> None:
    def write() -> None:
        del scene.keys["deleted"]
        scene.keys |= {"changed": entry("changed", b"2"), "lock": entry("lock", lock_index=1, session="s1")}
        scene.sessions[:] = [Session("s1", "n1")]

    monkeypatch.setattr(handover, "BATCH_BYTES", batch_bytes)
    scene.sessions.append(Session("destroyed", "n1"))
    scene.after[Phase.FROZEN] = write  # the last moment at which Consul may have acknowledged one
    scene.run()
    assert migration_of(scene.lictor.store) is None
    assert scene.lictors_keys == {"kept": b"1", "changed": b"2", "lock": b"1"}
    assert (list(scene.lictor.store.sessions.rows), scene.lictor.store.kv.rows["lock"].session) == (["s1"], "s1")
    assert scene.lictor.store.index > INDEX


def test_the_pause_copies_only_changes_and_waits_for_the_mirror(scene: Scene) -> None:
    scene.after[Phase.DRAINING] = lambda: scene.keys.update(new=entry("new"))
    scene.run()
    written = scene.lictor.written
    start, end = (written.index(c.SetMigrationPhase(phase, "first")) for phase in (Phase.FROZEN, Phase.LOADED))
    assert [row.key for command in written[start:end] for row in getattr(command, "entries", ())] == ["new"]
    assert tuple(Part) in written[start:end]


def test_a_lock_delay_continues_in_lictor(scene: Scene) -> None:
    def put(path: str, operations: Any) -> None:
        errors = [
            {"OpIndex": number, "What": "due to lock delay" if "delayed" in item["KV"]["Key"] else "invalid session"}
            for number, item in enumerate(operations)
        ]
        raise Rejected(json.dumps({"Errors": errors}), 409)

    released = [*(f"free-{number}" for number in range(handover.TXN_OPERATIONS_MAX + 1)), "delayed"]
    scene.keys = {key: entry(key, lock_index=1) for key in released}
    scene.tombstones = ["delayed-and-deleted"]
    scene.consul.put = put
    scene.run()
    assert set(scene.lictor.store.of(DelayedKeys).rows) == {"delayed", "delayed-and-deleted"}


@pytest.mark.parametrize("path", ["/v1/kv/", "/v1/session/list", "/v1/connect/intentions", "/v1/acl/tokens"])
def test_a_write_after_the_snapshot_cancels_and_the_next_attempt_starts_afresh(scene: Scene, path: str) -> None:
    scene.consul.indexes[path] = INDEX + 1
    scene.run()
    scene.assert_cancelled(f"{path} changed")
    scene.consul.indexes[path] = INDEX
    del scene.keys["deleted"]
    scene.request("second")
    scene.run()
    assert scene.lictors_keys.keys() == {"kept", "changed"}


def test_a_write_just_before_consul_stops_cancels(scene: Scene) -> None:
    def write_and_stop() -> None:
        for _ in range(2 + len(all_settings_paths(scene.lictor.status()))):
            scene.consul.watching.acquire()
        scene.consul.indexes["/v1/kv/"] = INDEX + 1
        scene.stop_consul()

    scene.when_loaded = write_and_stop
    scene.run()
    scene.assert_cancelled("/v1/kv/ changed")


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda consul: consul.nodes.update(h1=agent_row("h1")), "still run Consul: h1"),
        (lambda consul: consul.nodes.update({"consul-1": agent_row("consul-1", "consul", "db")}), "service db"),
        (lambda consul: consul.bodies.update({"/v1/session/list": [{"Name": "s", "Node": "consul-1"}]}), "session s"),
    ],
)
def test_what_would_end_with_consul_cancels_before_any_pause(scene: Scene, change: Any, text: str) -> None:
    change(scene.consul)
    scene.after[Phase.DRAINING] = pytest.fail
    scene.run()
    scene.assert_cancelled(text)


def test_a_failed_server_does_not_prevent_a_handover(scene: Scene) -> None:
    scene.consul.nodes["consul-2"] = agent_row("consul-2", "consul", status="critical")
    scene.run()
    assert migration_of(scene.lictor.store) is None


def test_a_consul_that_keeps_running_cancels_after_its_time(scene: Scene) -> None:
    def run_a_slow_command() -> None:
        scene.clock.sleep(500)
        scene.advance(Stage.STOPPING)

    scene.when_loaded = run_a_slow_command
    scene.run()
    scene.assert_cancelled("Consul still runs")
    assert scene.clock.now - STARTED_AT == pytest.approx(500 + TIMEOUT_S + EXIT_WAIT_S, abs=2)


@pytest.mark.parametrize("is_running", [True, False], ids=["it restarts", "it becomes unreachable"])
def test_without_a_confirmation_only_uninterrupted_refusals_count(scene: Scene, is_running: bool) -> None:
    def running() -> list[FakeConsul]:
        is_interrupted = REFUSING_S - 2 < scene.clock.now - STARTED_AT < REFUSING_S + 5
        scene.consul.refuses_connections = not is_interrupted
        return [scene.consul] if is_interrupted and is_running else []

    def kill_the_command() -> None:
        scene.advance(Stage.STOPPING)
        scene.consul.stop()
        scene.consul.running = running

    scene.when_loaded = kill_the_command
    scene.run()
    assert migration_of(scene.lictor.store) is None
    assert scene.clock.now - STARTED_AT == pytest.approx(2 * REFUSING_S + 5, abs=0.5)


class LeaderFailed(Exception):
    pass


def fail_leader() -> None:
    raise LeaderFailed


def test_the_next_leader_cancels_a_handover_that_was_loading(scene: Scene) -> None:
    scene.after[Phase.FROZEN] = fail_leader
    with pytest.raises(LeaderFailed):
        scene.run()
    scene.run()
    scene.assert_cancelled("interrupted")


def test_the_next_leader_finishes_a_handover_that_was_loaded(scene: Scene) -> None:
    scene.when_loaded = fail_leader
    with pytest.raises(LeaderFailed):
        scene.run()
    assert scene.handover.snapshot_index == INDEX
    scene.stop_consul()
    scene.run()
    assert (migration_of(scene.lictor.store), len(scene.lictors_keys)) == (None, 3)


def test_an_abort_waits_for_the_hosts_and_removes_only_their_copies(scene: Scene) -> None:
    copy = {"Node": "h1", "Checks": [{"Node": "h1", "CheckID": "lictor:serfHealth", "Status": "passing"}]}
    scene.consul.nodes |= {"h1": copy, "external": {"Node": "external"}}
    for name in scene.consul.nodes:
        scene.consul.bodies[f"/v1/catalog/node/{name}"] = {"Node": {"ID": "", "ModifyIndex": 7}}
    scene.lictor.hosts = ("h1",)
    with pytest.raises(MigrationError, match="these hosts run Lictor: h1"):
        handover.abort(scene.consul, scene.lictor)
    scene.lictor.hosts = ()
    handover.abort(scene.consul, scene.lictor)
    deletion = {"Node": {"Verb": "delete-cas", "Node": {"Node": "h1", "ModifyIndex": 7}}}
    assert (scene.consul.writes, migration_of(scene.lictor.store)) == ([("/v1/txn", [deletion])], None)


def test_the_mirror_has_copied_a_write_only_after_two_more_rounds_without_errors(scene: Scene) -> None:
    rounds = iter([("", ""), ("a", ""), ("a", ""), ("b", ""), ("c", "failed"), ("d", ""), ("unread", "")])

    def status() -> Any:
        report = MirrorReport("mirror", Part.CATALOG, *next(rounds))
        return SimpleNamespace(report=lambda part: report)

    clusters.StatusSource.wait_for_mirror(SimpleNamespace(status=status), Part.CATALOG)
    assert next(rounds)[0] == "unread"
    rounds = iter([("", ""), ("a", ""), ("b", ""), ("c", ""), ("unread", "")])
    clusters.StatusSource.wait_for_mirror(SimpleNamespace(status=status), Part.CATALOG)
    assert next(rounds)[0] == "unread"


@pytest.mark.parametrize(
    ("stages", "is_paused", "is_leader", "wait_s"),
    [
        ((), False, True, deadlines.START_WAIT_S),
        ((Stage.LOADING,), False, True, None),
        ((Stage.LOADING,), True, True, TIMEOUT_S),
        ((Stage.LOADED,), True, True, deadlines.COMMAND_WAIT_S),
        ((Stage.LOADED,), True, False, None),
        ((Stage.STOPPING,), True, True, None),
        ((Stage.STOPPED,), True, True, None),
    ],
)
@in_virtual_time
async def test_each_stage_has_its_own_deadline(
    scene: Scene, stages: tuple[Stage, ...], is_paused: bool, is_leader: bool, wait_s: float | None
) -> None:
    log = scene.lictor.log
    replica = SimpleNamespace(watches=log.watches, machine=log.machine, is_leader=is_leader)
    job = asyncio.create_task(deadlines.enforce_deadlines(replica, lambda c: asyncio.sleep(0, outcome(log.apply(c)))))
    if stages:
        await asyncio.sleep(deadlines.START_WAIT_S - 1)
        scene.advance(*stages)
    if is_paused:
        log.do(c.SetMigrationPhase(Phase.DRAINING, "first"))
    await asyncio.sleep((wait_s or 200) - 1)
    assert scene.handover.stage is not Stage.CANCELLED
    await asyncio.sleep(3)
    assert (scene.handover.stage is Stage.CANCELLED) == (wait_s is not None)
    assert job.cancel()
