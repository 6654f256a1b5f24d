"""The leader's job decides on what agents report and the catalog shows, and stops when it should."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from node.backend.protocol.canary_rpcs import Action, ChangeCanary, NewCanary, ResetCanary, StartCanary
from node.backend.protocol.reports import AgentTraffic, Report
from node.errors import Refused
from node.server.traffic.canary.service import Service
from raftstate.model.proxy.breakdown import BY_SUBSET, BreakdownRow, Outcomes
from raftstate.model.rows.canary import Canary
from raftstate.model.rows.catalog import CRITICAL, PASSING, WARNING, Check, Node, ServiceInstance, ServiceProxy
from raftstate.model.rows.replication import Primary, ReplicationState
from raftstate.model.wire import to_msgpack
from raftstate.state import commands as c
from raftstate.state import refusal
from tests.support.api.local_backend import LocalBackend
from tests.support.timing.virtual_time import in_virtual_time, loop_clock
from tests.support.traffic.canary import HTTP, outcomes

STEP_S = 30
GOOD = {"stable": outcomes(200), "canary": outcomes(200)}
BAD = {"stable": outcomes(200), "canary": outcomes(200, 100)}


class Agent:
    """Reports its total calls whenever its server asks for them."""

    def __init__(self, backend: LocalBackend, name: str) -> None:
        self._backend = backend
        self._name = name
        self._totals: dict[tuple[str, str], Outcomes] = {}
        self.calls = {"shop": GOOD}
        """What it adds to each report, by service and subset."""
        self.is_reachable = True

    async def run(self) -> None:
        while True:
            for service, subsets in self.calls.items():
                for subset, added in subsets.items():
                    self._totals[service, subset] = added.plus(self._totals.get((service, subset), Outcomes()))
            rows = (BreakdownRow(service, BY_SUBSET, name, total) for (service, name), total in self._totals.items())
            report = Report(to_msgpack(AgentTraffic(since=1.0, subset_totals=tuple(rows))), node=self._name)
            await (self._backend.mesh.report(report) if self.is_reachable else asyncio.sleep(2))


class Rollout:
    """``shop`` goes from v1 to v2. Two agents call it."""

    def __init__(self) -> None:
        self.backend = LocalBackend()
        self.near = Agent(self.backend, "near")
        self.far = Agent(self.backend, "far")
        self.is_leader = True

    @property
    def service(self) -> Service:
        return Service(self.backend.machine.store, "shop")

    @property
    def canary(self) -> Canary:
        assert self.service.canary is not None
        return self.service.canary

    @property
    def routed_weight(self) -> float:
        """The canary's share in the entry that proxies follow."""
        splits = self.service.entry("service-splitter").get("Splits", ())
        return sum(split.get("Weight", 0) for split in splits if split["ServiceSubset"] == "canary")

    async def write(self, command: c.Command) -> None:
        (await self.backend.apply(command)).unwrap()

    async def deploy(self, version: str, status: str = PASSING) -> None:
        fields = {"kind": "connect-proxy", "port": 21000, "proxy": ServiceProxy("shop"), "meta": {"version": version}}
        sidecar = ServiceInstance(version, version, "shop-sidecar-proxy", **fields)
        check = Check(version, "ready", status=status, service_id=version)
        await self.write(c.CatalogRegister(Node(version, "127.0.0.1"), sidecar, (check,)))

    async def start(self, version: str, every_s: int = STEP_S) -> None:
        request = NewCanary(f"version={version}", (50, 75), f"{every_s}s")
        await self.backend.canaries.start(StartCanary("shop", request, request_id=version))

    async def change(self, action: Action) -> None:
        await self.backend.canaries.change(ChangeCanary("shop", action))

    async def until(self, state: str, within_s: int = 300) -> None:
        for _ in range(within_s):
            if self.canary.state == state:
                return
            await asyncio.sleep(1)
        pytest.fail(f"not {state}: {self.canary}")


@asynccontextmanager
async def running(every_s: int = STEP_S) -> AsyncIterator[Rollout]:
    """Yield a rollout at the start of its first step."""
    rollout = Rollout()
    backend = rollout.backend
    await rollout.write(c.SetConfigEntry("service-defaults", "shop", HTTP))
    await rollout.deploy("v1")
    await rollout.deploy("v2")
    jobs = (backend.canaries.run(backend.watches, lambda: rollout.is_leader), rollout.near.run(), rollout.far.run())
    tasks = list(map(asyncio.create_task, jobs))
    await rollout.start("v2", every_s)
    await rollout.until("running")
    yield rollout
    for task in tasks:
        assert task.cancel(), task.exception()
    await backend.close()


@in_virtual_time
async def test_each_step_takes_its_time_and_changes_the_split() -> None:
    async with running() as rollout:
        await asyncio.sleep(STEP_S - 3)
        assert rollout.routed_weight == 50
        seen = set()
        while rollout.canary.is_active and len(seen) < 300:
            seen.add((loop_clock().now, rollout.routed_weight))
            await asyncio.sleep(1)
        assert sum(weight == 75 for _, weight in seen) >= STEP_S - 1
        assert (rollout.canary.state, rollout.routed_weight) == ("promoted", 0)


@in_virtual_time
async def test_a_step_waits_for_a_silent_caller_until_it_reports_again() -> None:
    async with running() as rollout:
        rollout.far.is_reachable = False
        await asyncio.sleep(4 * STEP_S)
        assert (rollout.canary.state, rollout.routed_weight) == ("running", 50)
        rollout.far.is_reachable = True
        await rollout.until("promoted")


@in_virtual_time
async def test_the_errors_of_a_silent_caller_count_once_it_reports_again() -> None:
    async with running() as rollout:
        rollout.far.is_reachable = False
        rollout.far.calls = {"shop": BAD}
        await asyncio.sleep(2 * STEP_S)
        rollout.far.is_reachable = True
        await rollout.until("rolled-back")
        assert rollout.routed_weight == 0


@in_virtual_time
async def test_an_action_for_a_replaced_rollout_is_refused() -> None:
    async with running() as rollout:
        replaced = rollout.canary.id
        await rollout.change("abort")
        await rollout.deploy("v3")
        await rollout.start("v3")
        with pytest.raises(Refused, match="replaced by one to version=v3"):
            await rollout.backend.canaries.change(ChangeCanary("shop", "promote", replaced))
        assert rollout.canary.is_active
        await rollout.backend.canaries.change(ChangeCanary("shop", "promote", rollout.canary.id))
        assert rollout.canary.state == "promoted"


@in_virtual_time
async def test_the_calls_to_another_service_do_not_count() -> None:
    async with running() as rollout:
        rollout.far.calls = {"shop": GOOD, "cart": BAD}
        await rollout.until("promoted")


@in_virtual_time
async def test_the_next_rollout_does_not_inherit_the_errors_of_the_last() -> None:
    async with running() as rollout:
        rollout.far.calls = {"shop": BAD}
        await rollout.until("rolled-back")
        await asyncio.sleep(STEP_S)
        rollout.far.calls = {"shop": GOOD}
        await rollout.deploy("v3")
        await rollout.start("v3")
        await rollout.until("promoted")


@in_virtual_time
async def test_a_canary_is_rolled_back_only_if_its_instances_stay_down() -> None:
    async with running(every_s=3600) as rollout:
        for status in (CRITICAL, PASSING) * 8:
            await rollout.deploy("v2", status)
            await asyncio.sleep(4)
        assert rollout.canary.state == "running"
        await rollout.deploy("v2", CRITICAL)
        await rollout.until("rolled-back")


@in_virtual_time
async def test_a_pause_for_the_stable_version_ends_when_it_recovers() -> None:
    async with running() as rollout:
        await rollout.deploy("v1", CRITICAL)
        await rollout.until("paused")
        await asyncio.sleep(2 * STEP_S)
        assert (rollout.canary.paused_by, rollout.routed_weight) == ("outage", 50)
        await rollout.deploy("v1", WARNING)
        await rollout.until("running")
        await asyncio.sleep(STEP_S - 3)
        assert rollout.routed_weight == 50, "the step starts again"
        await rollout.until("promoted")


@in_virtual_time
async def test_an_operators_pause_holds_until_it_is_resumed() -> None:
    async with running() as rollout:
        await rollout.change("pause")
        await asyncio.sleep(3 * STEP_S)
        assert (rollout.canary.paused_by, rollout.routed_weight) == ("operator", 50)
        await rollout.change("resume")
        await asyncio.sleep(STEP_S - 3)
        assert (rollout.canary.paused_by, rollout.routed_weight) == ("", 50)
        await rollout.until("promoted")


@in_virtual_time
async def test_a_deposed_leader_writes_nothing_and_takes_a_new_baseline_when_it_returns() -> None:
    async with running() as rollout:
        rollout.is_leader = False
        index = rollout.backend.machine.store.index
        rollout.far.calls = {"shop": BAD}  # another leader has judged these
        await asyncio.sleep(STEP_S)
        rollout.far.calls = {"shop": GOOD}
        await asyncio.sleep(STEP_S)
        assert rollout.backend.machine.store.index == index
        rollout.is_leader = True
        await rollout.until("promoted")


@in_virtual_time
async def test_the_time_in_which_the_leader_is_stalled_does_not_count() -> None:
    async with running(every_s=600) as rollout:
        await asyncio.sleep(STEP_S + 0.5)
        loop_clock().sleep(3600)
        await asyncio.sleep(STEP_S)
        assert rollout.routed_weight == 50


@pytest.mark.parametrize("kind", ["service-splitter", "service-resolver"])
@in_virtual_time
async def test_a_deleted_entry_pauses_the_rollout_and_stays_deleted(kind: str) -> None:
    async with running() as rollout:
        await rollout.write(c.DeleteConfigEntry("service-splitter", "shop"))
        await rollout.write(c.DeleteConfigEntry(kind, "shop"))
        rollout.far.calls = {"shop": BAD}
        await asyncio.sleep(2 * STEP_S)
        assert (rollout.canary.paused_by, rollout.service.entry(kind)) == ("edit", {})


@pytest.mark.parametrize(("ending", "text"), [("abort", "already rolled back"), ("promote", "already promoted")])
@in_virtual_time
async def test_an_ended_rollout_stays_ended(ending: Action, text: str) -> None:
    async with running() as rollout:
        with pytest.raises(Refused, match="still rolling out"):
            await rollout.backend.canaries.reset(ResetCanary("shop"))
        await rollout.change(ending)
        index = rollout.backend.machine.store.index
        await rollout.change(ending)
        for action in ("pause", "resume", "promote") if ending == "abort" else ("pause", "resume"):
            with pytest.raises(Refused, match=text):
                await rollout.change(action)
        await asyncio.sleep(STEP_S)
        assert rollout.backend.machine.store.index == index
        await rollout.write(c.DeregisterNode("v2"))
        assert [await rollout.backend.canaries.reset(ResetCanary("shop")) for _ in range(2)] == [True, False]


@in_virtual_time
async def test_a_datacenter_that_has_become_a_secondary_leaves_the_rollout_alone() -> None:
    async with running() as rollout:
        await rollout.write(c.SetReplicationState(ReplicationState(Primary("dc2"), is_secondary=True)))
        index = rollout.backend.machine.store.index
        with pytest.raises(Refused, match="use -datacenter dc2"):
            await rollout.change("abort")
        await asyncio.sleep(STEP_S)
        assert rollout.backend.machine.store.index == index


async def test_the_first_entries_must_be_within_the_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(*entries: object) -> None:
        raise refusal.Refused(refusal.TOO_LARGE, "too large")

    monkeypatch.setattr("tests.support.api.local_backend.require_within_limits", reject)
    rollout = Rollout()
    await rollout.write(c.SetConfigEntry("service-defaults", "shop", HTTP))
    await rollout.deploy("v1")
    with pytest.raises(Refused, match="too large"):
        await rollout.start("v2")
    assert rollout.service.canary is None
